"""Runs the commands of each guide. See blocks.py."""

import re
import shutil

import pytest

from clusters import ROOT
from e2e.deploy.docker import COMPOSE, EVERYTHING
from e2e.docs.blocks import BACKUP, CLIENT_PORT, DATA_DIR, ENV, GROUPS, IMAGE, ISOLATED, README_CONTAINERS, blocks, run_blocks, text_of
from e2e.support import run

CI, needs = pytest.mark.ci, pytest.mark.needs
KUBERNETES = "target/kubernetes/bin/kubectl"
MARKS = {
    "first_steps": [pytest.mark.quick],
    "readme": [needs("grpcurl", "target/grpc-python/bin/pip")],
    "grpc": [needs("grpcurl", "target/grpc-python/bin/pip", "protoc-gen-go-grpc", "grpc_java_plugin")],
    "local": [CI],
    "containers": [needs("docker")],
    "security": [CI, needs("root")],
    "postgresql": [needs("root", "target/patroni/bin/patroni")],
    "kubernetes": [needs("root", "etcd", KUBERNETES)],
    "pods": [needs("root", "containerd", "iptables", KUBERNETES, "target/seaweedfs/bin/weed")],
}


def clean_up(group):
    if group in ("first_steps", "readme", "grpc", "local"):
        shutil.rmtree(ROOT / DATA_DIR, ignore_errors=True)
    elif group == "containers":
        run(COMPOSE, *EVERYTHING, "down", "--volumes", "--remove-orphans", "--timeout", "5", env=ENV, check=False)
        shutil.rmtree(BACKUP, ignore_errors=True)


@pytest.mark.parametrize("group, file", [pytest.param(group, file, id=file, marks=MARKS[group]) for group in GROUPS for file in GROUPS[group]])
def test_guide(request, group, file):
    if group == "containers":
        request.getfixturevalue("removing_images")
    clean_up(group)
    try:
        # This page needs a running cluster. The others start their own.
        if file == "docs/operating/failures.md":
            run("make", "up", cwd=ROOT, env=ENV)
        elif group == "containers":
            # Without an image, Compose would compile the programs.
            run(ROOT / "deploy/image.sh", IMAGE, env=ENV)
        lines_min = {"README.md": 2, README_CONTAINERS: 3}.get(file, 6)
        assert run_blocks(file, blocks(text_of(file)), ISOLATED.get(file)) >= lines_min, "too few lines of commands"
    finally:
        clean_up(group)


@pytest.mark.quick
def test_documents_do_not_use_the_cluster_of_the_user():
    for part in GROUPS["first_steps"] + GROUPS["local"] + GROUPS["containers"]:
        for _, commands, _ in blocks(text_of(part)):
            assert not re.search(r"local-cluster|127\.0\.0\.1:7379|nezha_", commands)
    assert f'"{ROOT / DATA_DIR}" "{CLIENT_PORT}"' in run("make", "-n", "run", cwd=ROOT, env=ENV).stdout


@pytest.mark.quick
def test_the_option_references_are_current():
    run(ROOT / "deploy/package/options.sh", "check", ROOT / "target/debug")
