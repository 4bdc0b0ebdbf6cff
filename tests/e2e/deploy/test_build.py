"""Checks which changes make deploy/Dockerfile compile again, and that `make up` needs no Linux. Uses no Docker."""

import os
import pathlib
import re
import shutil
import tempfile

import pytest

from clusters import ROOT
from e2e.support import output, run

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def clone(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clone")
    for name in output("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=ROOT).splitlines():
        if (ROOT / name).is_file():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name)
    return folder


def inputs(clone):
    """Returns the files of each step that compiles. Their contents are Docker's cache key."""
    with tempfile.TemporaryDirectory() as folder:
        run(clone / "deploy/sources.py", folder)
        return {
            step.name: {str(path.relative_to(step)): path.read_bytes() for path in step.rglob("*") if path.is_file()}
            for step in pathlib.Path(folder).iterdir()
        }


@pytest.mark.parametrize(
    "patterns, steps",
    [
        ("compose.yaml **/*.md **/tests.rs **/tests/**/*.rs **/testdata/*.hex jepsen/**/*.rs **/*.py", set()),
        ("**/*.rs **/*.proto", {"programs"}),
        ("Cargo.lock", {"dependencies"}),
    ],
)
def test_a_change_affects_only_its_step(clone, patterns, steps):
    before = inputs(clone)
    for pattern in patterns.split():
        for path in clone.glob(pattern):
            path.write_bytes(path.read_bytes() + b"\n")
    assert {step for step, files in inputs(clone).items() if files != before[step]} == steps


def test_the_compiler_finds_all_included_files(clone):
    files = inputs(clone)["programs"]
    for name, content in files.items():
        for included in re.findall(rb'include_(?:str|bytes)!\(\s*"(.*?)"', content.partition(b"mod tests {")[0]):
            assert os.path.normpath(f"{name}/../{included.decode()}") in files, f"deploy/sources.py omits a file of {name}"


def test_the_steps_have_no_other_input():
    text = (ROOT / "deploy/Dockerfile").read_text()
    tools, _sources, build = text.split("\nFROM ")[1:4]
    assert re.findall(r"(?m)^(?:ARG|COPY|ADD) .*|\$BUILD", tools + build)[:6] == [
        "ARG PROFILE=release",
        "COPY deploy/setup/cxx.sh /usr/local/bin/",
        "COPY --from=sources /inputs/dependencies .",
        "$BUILD",
        "COPY --from=sources /inputs/programs .",
        "$BUILD",
    ]


def test_make_up_and_down_on_a_mac(tmp_path):
    """The path has only tools that a Mac also has, and a Docker that prints its arguments."""
    for name in ("make", "dirname", "sed", "head", "mkdir", "paste"):
        (tmp_path / name).symlink_to(shutil.which(name))
    for name, command in {"uname": "echo Darwin", "docker": 'echo "$@"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{command}\n")
        (tmp_path / name).chmod(0o755)
    mac = {"cwd": ROOT, "env": {"PATH": str(tmp_path), "NEZHA_BACKUP": str(tmp_path / "backup")}}
    printed = output("make", "up", "down", **mac)
    for command in ("PROFILE=release", "up --detach n1 n2 n3", "run -T --rm", "up --detach backup", "down --remove-orphans"):
        assert command in printed
    assert "`make run` needs Linux" in run("make", "run", check=False, **mac).stderr
