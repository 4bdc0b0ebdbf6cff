"""Tests the schema and checkpoints.py. The test of docs/using/grpc.md runs the main function of this program."""

import os
import re
import signal
import subprocess

import pytest

from clusters import ROOT
from e2e.servers import Nezha

PYTHON = ROOT / "target/grpc-python/bin/python"
SCHEMA = ROOT / "proto/schema"
FILES = [*SCHEMA.glob("nezha/v1/*.proto"), *SCHEMA.glob("nezha/etcd/*.proto")]


def test_the_reference_is_current():
    generated = subprocess.check_output([PYTHON, ROOT / "proto/reference.py"], text=True)
    is_current = generated == (ROOT / "docs/using/grpc-reference.md").read_text()
    assert is_current, "docs/using/grpc-reference.md is stale: run 'make fix'"


def test_each_file_has_the_options_for_go_and_java():
    for file in FILES:
        options = set(re.findall(r"(?m)^option (\w+)", file.read_text()))
        assert options >= {"go_package", "java_multiple_files", "java_outer_classname", "java_package"}, file


@pytest.fixture
def run_load(start, scratch):
    """A function that runs checkpoints_load.py while it kills leaders, and returns its output."""
    outputs = [f"--python_out={scratch}", f"--grpc_python_out={scratch}"]
    subprocess.check_call([PYTHON, "-m", "grpc_tools.protoc", f"-I{SCHEMA}", *outputs, *FILES])
    env = os.environ | {"PYTHONPATH": f"{scratch}:{ROOT}/proto/client/examples", "GRPC_VERBOSITY": "NONE"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    cluster = start(Nezha, 3)

    def run(mode, kills):
        command = [PYTHON, "-B", ROOT / "tests/e2e/client/checkpoints_load.py", ",".join(cluster.endpoints()), mode]
        with subprocess.Popen(["timeout", "--verbose", "300", *command], env=env, text=True, **pipes) as load:
            for _ in range(kills):
                print(file=load.stdin, flush=True)
                line = load.stdout.readline()
                assert line == "progress\n", line + load.stdout.read()
                leader = cluster.leader()
                cluster.signal(leader, signal.SIGKILL)
                cluster.execute(leader)
                cluster.wait_ready(180)
            return load.communicate("\n")[0]

    return run


def test_puts_take_effect_once_and_watches_resume_while_leaders_are_killed(run_load):
    output = run_load("resolve", kills=3)
    print(output)
    assert "puts took effect once" in output


def test_the_load_detects_plain_retries(run_load):
    assert re.search("AssertionError: .* took effect twice", run_load("plain", kills=0))
