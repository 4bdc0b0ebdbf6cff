"""Installs the wheel and the sdist of `make package`, and a git URL, outside the checkout. Together they compile for many minutes."""

import zipfile

import pytest

from clusters import ROOT
from e2e.client.python.test_package import check_round_trip, environment_with
from e2e.support import output, run

pytestmark = [pytest.mark.needs("target/maturin/bin/maturin"), pytest.mark.usefixtures("kv")]

BUILD_TIMEOUT = 3600
# pip shares the directory of wheel.sh, so that the dependencies are compiled only once.
COMPILING = {"timeout": BUILD_TIMEOUT, "variables": {"CARGO_TARGET_DIR": str(ROOT / "target/wheel"), "PIP_NO_CACHE_DIR": "1"}}


@pytest.fixture(scope="module")
def distributions(tmp_path_factory):
    folder = tmp_path_factory.mktemp("distributions")
    run(ROOT / "deploy/package/wheel.sh", folder, timeout=BUILD_TIMEOUT)
    return folder


def test_the_wheel_is_portable_and_has_the_licences_of_its_crates(cluster, distributions, tmp_path):
    [path] = distributions.glob("*-cp311-abi3-manylinux_*.whl")
    with zipfile.ZipFile(path) as wheel:
        licenses = {name.rpartition("/")[2]: wheel.read(name).decode() for name in wheel.namelist() if "/licenses/" in name}
        linking = output("readelf", "--dynamic", wheel.extract("nezha/_native.abi3.so", tmp_path / "unpacked"))
    assert licenses.keys() == {"LICENSE", "NOTICE", "LICENSE-THIRD-PARTY.txt", "LICENSE-THIRD-PARTY-rust.html"}
    for text in ("\npyo3 ", "\ntokio ", "aws-lc/LICENSE"):
        assert text in licenses["LICENSE-THIRD-PARTY.txt"]
    for text in ("RPATH", "RUNPATH", "libpython"):
        assert text not in linking
    check_round_trip(environment_with(tmp_path, path, variables={"PATH": str(tmp_path)}), cluster)


def test_the_sdist_installs(cluster, distributions, tmp_path):
    [sdist] = distributions.glob("*.tar.gz")
    check_round_trip(environment_with(tmp_path, sdist, **COMPILING), cluster)


def test_a_git_url_installs(cluster, tmp_path):
    """pip clones the last commit, without the changes of the working tree."""
    check_round_trip(environment_with(tmp_path, f"git+file://{ROOT}#subdirectory=proto/python", **COMPILING), cluster)
