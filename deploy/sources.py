#!/usr/bin/env python3
"""Splits the workspace into the inputs of the two steps of deploy/Dockerfile that compile.

Usage: sources.py FOLDER

Docker repeats a step only if the content of its input has changed:

FOLDER/dependencies  the manifests, and an empty source file for each library, program and build script
FOLDER/programs      the sources of kvd and kvctl, without tests and documents
"""

import json
import pathlib
import re
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[1]
# Paths inside a crate. The client's documentation includes its first example.
NOT_COMPILED = re.compile(r"(^|/)(tests/|testdata/|tests\.rs$|examples/(?!hello\.rs)|\.)|\.(md|py)$")
EMPTY_LIBRARY = b"//! Empty.\n"
EMPTY_PROGRAM = EMPTY_LIBRARY + b"fn main() {}\n"
EMPTY_SOURCES = {"lib": EMPTY_LIBRARY, "cdylib": EMPTY_LIBRARY, "bin": EMPTY_PROGRAM, "custom-build": EMPTY_PROGRAM}


def workspace():
    """Returns the crates of the workspace by their folders."""
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=ROOT))
    return {pathlib.Path(crate["manifest_path"]).parent: crate for crate in metadata["packages"]}


def dependencies(crates):
    """Yields the path and the content of each file of a workspace that has the same dependencies, but no code."""
    for path in [ROOT / "Cargo.lock", *(folder / "Cargo.toml" for folder in [ROOT, *crates])]:
        yield path, path.read_bytes()
    for crate in crates.values():
        for target in crate["targets"]:
            if content := EMPTY_SOURCES.get(target["kind"][0]):
                yield pathlib.Path(target["src_path"]), content


def programs(crates):
    """Yields the path and the content of each source file of kvd and kvctl."""
    folders = [folder for folder, crate in crates.items() if crate["name"] in ("nezha", "kvctl")]
    for folder in folders:
        edges = [edge for edge in crates[folder]["dependencies"] if "path" in edge and edge["kind"] != "dev"]
        folders.extend({pathlib.Path(edge["path"]) for edge in edges}.difference(folders))
        for path in folder.rglob("*"):
            # The folder of a crate may contain other crates.
            owner = next(parent for parent in path.parents if parent in crates)
            if owner == folder and path.is_file() and not NOT_COMPILED.search(str(path.relative_to(folder))):
                yield path, path.read_bytes()


def main(output):
    crates = workspace()
    for step, files in {"dependencies": dependencies(crates), "programs": programs(crates)}.items():
        for path, content in files:
            copy = output / step / path.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(content)


if __name__ == "__main__":
    sys.exit(main(pathlib.Path(sys.argv[1])) if len(sys.argv) == 2 else __doc__)
