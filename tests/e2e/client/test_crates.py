"""Packages the crates that can be published, and checks that each archive has all files that its build reads."""

import json
import pathlib
import re
import subprocess
import tarfile
import tempfile

import pytest

from clusters import ROOT
from e2e.support import IS_COMPLETE

pytestmark = pytest.mark.ci

# The crates, and the files that each one needs besides its code, README and licence.
CRATES = {"nezha-api": ["NOTICE", "build.rs"], "nezha-client": [], "nezha-transport": []}


def cargo(*words):
    return subprocess.check_output(["cargo", *words, "--locked"], cwd=ROOT)


def check(package, target):
    folder, stem = pathlib.Path(package["manifest_path"]).parent, f"{package['name']}-{package['version']}"
    with tarfile.open(f"{target}/package/{stem}.crate") as archive:
        packed = {folder / each.name.removeprefix(f"{stem}/"): archive.extractfile(each).read() for each in archive}
    code = [*folder.glob("src/**/*.rs"), *folder.glob("examples/*.rs"), *folder.glob("schema/**/*.proto")]
    needed = code + [folder / name for name in ("README.md", "LICENSE", *CRATES[package["name"]])]
    for file in code:
        included = re.findall(r'(?:include\w*!\(\s*|#\[path = )"(\S+\.\w+)"', file.read_text())
        needed += [(file.parent / name).resolve() for name in included]
    missing = [str(file) for file in needed if packed.get(file) != file.read_bytes()]
    assert not missing, f"{stem}.crate lacks {missing}"
    print(f"{stem}.crate has all {len(set(needed))} files that it needs")


def test_the_archives_are_complete():
    """`make test-all` also compiles the archives."""
    packages = json.loads(cargo("metadata", "--format-version=1", "--no-deps"))["packages"]
    public = {package["name"]: package for package in packages if package["publish"] != []}
    assert public.keys() == CRATES.keys(), f"only {list(CRATES)} may lack `publish = false`, found {list(public)}"
    # In a used directory, cargo could compile nezha-client with an older archive of nezha-transport.
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as target:
        selection = [f"--target-dir={target}", *(f"--package={name}" for name in CRATES)]
        cargo("package", "--allow-dirty", *selection, *([] if IS_COMPLETE else ["--no-verify"]))
        for package in public.values():
            check(package, target)
