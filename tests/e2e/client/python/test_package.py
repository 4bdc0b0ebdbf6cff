"""Tests that the package is complete, and works wherever a user installs it."""

import collections
import importlib.metadata
import os
import re
import sys
import tomllib
import zipfile

import pytest

import nezha
from clusters import ROOT
from e2e.support import output, run

pytestmark = pytest.mark.ci

GUIDE, README = "docs/using/python.md", "proto/python/README.md"
WHEEL = os.environ["NEZHA_WHEEL"]
TOOLS = ROOT / "target/grpc-python/bin/python"
ROUND_TRIP = """
with nezha.Client(sys.argv[1]) as kv, kv.watch("a") as watch:
    kv.batch_write({"a": "1"}, ttl=60)
    assert next(watch).value == kv.get("a") == next(kv.scan()).value == b"1"
    try:
        kv.put("", "")
    except nezha.Refused as error:
        print(error.reason)
"""


def environment_with(folder, *requirements, **options):
    """Creates a virtual environment that has only these requirements, and returns its Python."""
    run(TOOLS, "-m", "venv", "--without-pip", folder)
    python = folder / "bin/python"
    run(TOOLS, "-m", "pip", "--python", python, "install", "--no-compile", *requirements, cwd=folder, **options)
    return python


def check_round_trip(python, cluster):
    assert output(python, "-I", "-c", f"import sys, nezha{ROUND_TRIP}", cluster.endpoint(0), cwd=python.parent) == "KEY_EMPTY"


def examples(file, endpoint):
    """Returns the Python examples of a document, and the line that lets the later ones continue with the name `kv`."""
    first, *others = re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / file).read_text().replace("127.0.0.1:7379", endpoint))
    return [first, f"kv = nezha.Client('{endpoint}')", *others]


def dependency_tree(*selection):
    """Counts the dependencies of the extension module with their features, if cargo builds this selection of crates."""
    options = ["--locked", "--edges=normal,build", "--no-dedupe", "--prefix=none", "--format={p} [{f}]"]
    trees = output("cargo", "tree", *options, *selection, cwd=ROOT).split("\n\n")
    [tree] = (tree for tree in trees if tree.startswith("nezha-python "))
    # A crate can have other features in build scripts than in the module, so the number of lines matters.
    return collections.Counter(tree.splitlines())


def test_pip_reuses_the_crates_of_make_run():
    """Cargo compiles a crate again if its features differ, and with it all crates that depend on it."""
    # Without these crates, the trees of the other roots are much smaller.
    pruned = [f"--prune={name}" for name in ("nezha", "nezha-server", "nezha-jepsen", "nezha-raft", "nezha-status")]
    missing = dependency_tree("--workspace", *pruned) - dependency_tree("--package=nezha-python")
    assert not missing, "enable these features in proto/python/Cargo.toml:\n" + "\n".join(sorted(missing))


def test_the_package_has_the_version_of_the_workspace():
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
    assert importlib.metadata.version("nezha-client") == nezha.__version__ == workspace["version"]


def test_the_wheel_is_for_the_stable_abi_and_has_types_and_licences():
    assert "-cp311-abi3-" in WHEEL
    with zipfile.ZipFile(WHEEL) as wheel:
        names = {name.rpartition("/")[2] for name in wheel.namelist()}
    assert {"_native.abi3.so", "_native.pyi", "py.typed", "LICENSE", "NOTICE"} <= names
    assert not [name for name in names if name.endswith(".pyc")]


@pytest.mark.usefixtures("kv")
@pytest.mark.parametrize("file, printed", [(GUIDE, "b'models/7' 1048576"), (README, "b'hello'")], ids=["guide", "readme"])
def test_the_examples_of_the_documents_run(cluster, file, printed):
    # The security tests cover the example that needs certificates.
    program = "\n".join(each for each in examples(file, cluster.endpoint(0)) if "Tls" not in each)
    assert printed in output(sys.executable, "-I", "-c", program)


@pytest.mark.needs("target/ci/bin/mypy")
@pytest.mark.parametrize("file", [GUIDE, README], ids=["guide", "readme"])
def test_the_examples_of_the_documents_pass_mypy(file, tmp_path):
    (tmp_path / "examples.py").write_text("\n".join(examples(file, "127.0.0.1:7379")))
    run(ROOT / "target/ci/bin/mypy", "--strict", "--pretty", f"--python-executable={sys.executable}", "examples.py", cwd=tmp_path)


@pytest.mark.usefixtures("kv")
def test_it_needs_neither_other_packages_nor_rust(cluster, tmp_path):
    python = environment_with(tmp_path, WHEEL, variables={"PATH": str(tmp_path)})
    assert output(python, "-I", "-c", "from importlib.metadata import *; print(*(each.name for each in distributions()))") == "nezha-client"
    check_round_trip(python, cluster)


@pytest.mark.usefixtures("kv")
def test_it_works_next_to_an_etcd_client_with_an_old_protobuf(cluster, tmp_path):
    python = environment_with(tmp_path, WHEEL, "etcd3", "protobuf<3.21")
    etcd_get = "print(etcd3.client(*sys.argv[1].split(':')).get('a')[0])"
    for modules in ("etcd3, nezha", "nezha, etcd3"):
        assert output(python, "-I", "-c", f"import sys, {modules}{ROUND_TRIP}{etcd_get}", cluster.endpoint(0)) == "KEY_EMPTY\nb'1'"


@pytest.mark.usefixtures("kv")
def test_it_works_next_to_generated_stubs(cluster, tmp_path):
    """The stubs put etcd's messages into protobuf's global pool, as an etcd client for a current protobuf does."""
    schema = ROOT / "proto/schema"
    run(TOOLS, "-m", "grpc_tools.protoc", f"-I{schema}", f"--python_out={tmp_path}", *schema.glob("nezha/etcd/*.proto"), *schema.glob("nezha/v1/*.proto"))
    program = f"import sys, nezha.etcd.rpc_pb2, nezha.v1.kv_pb2{ROUND_TRIP}"
    assert output(sys.executable, "-c", program, cluster.endpoint(0), cwd=tmp_path) == "KEY_EMPTY"
