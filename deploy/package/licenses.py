#!/usr/bin/env python3
"""Writes the licences of Nezha, of Rust's standard library, and of all dependencies of kvd and kvctl into a folder.

Usage: licenses.py [--wheel] FOLDER

With --wheel, it writes those of the Python package's extension module, under the names that its pyproject.toml expects.
"""

import collections
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
LICENSE_FILE = re.compile(r"((un)?licen[sc]e|copying|copyright|notice)(?!.*\.(rs|py|sh)$)", re.IGNORECASE)
INTRODUCTION = """\
kvd and kvctl are built from the following crates, and from the C and C++ code that these bundle.
This file has all their licence files. If a component offers the GPL or AGPL as an alternative,
Nezha uses the other licence: Apache-2.0 for RocksDB, and BSD-3-Clause for zstd.
"""
WHEEL_INTRODUCTION = """\
The module nezha._native is built from the following crates, and from the C code that these bundle.
This file has all their licence files. If a component offers the GPL as an alternative, Nezha uses the other licence.
"""


def output(*words):
    return subprocess.check_output(words, cwd=ROOT, text=True).strip()


def dependencies(names):
    """Returns the external crates that the named ones depend on, without those of tests and build scripts."""
    host = output("rustc", "--print=host-tuple")
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"))
    edges = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    found = [crate["id"] for crate in metadata["packages"] if crate["name"] in names]
    for crate in found:
        for edge in edges[crate]:
            if edge["pkg"] not in found and any(kind["kind"] is None for kind in edge["dep_kinds"]):
                found.append(edge["pkg"])
    return [crate for crate in metadata["packages"] if crate["id"] in found and crate["source"]]


def license_files(crate, standard_texts):
    """Returns the licence files of a crate at any depth, by their labels."""
    folder = pathlib.Path(crate["manifest_path"]).parent
    paths = [pathlib.Path(parent, name) for parent, _, names in os.walk(folder) for name in names if LICENSE_FILE.match(name)]
    files = {str(path.relative_to(folder)): path for path in sorted(paths)}
    if not any(path.parent == folder for path in paths):
        declared = crate["license"] or ""
        texts = [standard_texts / f"{name}.txt" for name in re.split(r" OR |/", declared)]
        text = next((text for text in texts if text.exists()), None)
        if not text:
            sys.exit(f"licenses.py: {folder} has no licence file, and {standard_texts} has no text for '{declared}'")
        files[f"standard text; copyright {', '.join(crate['authors']) or 'the authors of ' + crate['name']}"] = text
    return files


def write_third_party(stem, crates, introduction):
    """Writes one file for the dependencies of the crates, and one for the standard library. Both paths start with `stem`."""
    rust = pathlib.Path(output("rustc", "--print=sysroot"), "share/doc/rust")
    users = collections.defaultdict(list)
    for crate in dependencies(crates):
        for label, path in license_files(crate, rust / "licenses").items():
            text = path.read_text(encoding="utf-8", errors="replace").strip("\n")
            users[text].append(f"{crate['name']} {crate['version']} ({crate['license']}): {label}")
    sections = ["\n".join(["=" * 80, *labels, "-" * 80, text, ""]) for text, labels in users.items()]
    stem.parent.mkdir(parents=True, exist_ok=True)
    pathlib.Path(f"{stem}.txt").write_text("\n".join([introduction, *sections]), encoding="utf-8")
    shutil.copyfile(rust / "COPYRIGHT-library.html", f"{stem}-rust.html")


def main():
    match sys.argv[1:]:
        case ["--wheel", folder]:
            write_third_party(pathlib.Path(folder, "LICENSE-THIRD-PARTY"), ["nezha-python"], WHEEL_INTRODUCTION)
        case [folder] if not folder.startswith("-"):
            write_third_party(pathlib.Path(folder, "THIRD-PARTY"), ["nezha", "kvctl"], INTRODUCTION)
            shutil.copyfile(ROOT / "LICENSE", pathlib.Path(folder, "LICENSE"))
            shutil.copyfile(ROOT / "proto/NOTICE", pathlib.Path(folder, "NOTICE"))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
