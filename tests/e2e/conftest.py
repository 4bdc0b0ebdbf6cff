"""Options and fixtures of all tests."""

import contextlib
import functools
import os
import pathlib
import re
import shutil
import tempfile

import pytest

pytest.register_assert_rewrite("e2e.migration.stores")

from clusters import ROOT
from e2e.servers import Etcd, Nezha, started
from e2e.support import MEMORY, PYTHON, SEED, output, run

# Commands that succeed if the machine has something that is not just a program. Root in a container may lack namespaces.
PROBES = {
    "root": [ROOT / "tests/isolate.sh", "true"],
    "docker": ["sh", "-c", f"docker ps && '{ROOT}/deploy/compose.sh' version && '{ROOT}/deploy/base.sh'"],
    "etcd": [PYTHON, "-c", "from e2e.support import find_etcd; find_etcd()"],
    "plots": [PYTHON, "-c", "import jinja2, matplotlib"],
}


def pytest_addoption(parser):
    parser.addoption("--control", action="store_true", help="test a real etcd instead of Nezha, where a test supports both")


def pytest_report_header():
    return f"replay: NEZHA_SEED={SEED}"


@functools.cache
def machine_has(need):
    if need in PROBES:
        return run(*PROBES[need], check=False).returncode == 0
    return bool(shutil.which(need) or shutil.which(ROOT / need))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    for marker in item.iter_markers("needs"):
        for need in marker.args:
            if not machine_has(need):
                end = pytest.fail if os.environ.get("STRICT") else pytest.skip
                end(f"needs {need}")


@pytest.fixture(scope="session")
def removing_images():
    """Removes the Docker images of the tests at the end."""
    yield
    images = output("docker", "images", "--format", "{{.Repository}}:{{.Tag}}").split()
    own = [tag for tag in images if re.fullmatch(r"nezha:(test|test-next|docs|package-test)(-etcd)?|nezha-machine:latest", tag)]
    run("docker", "rmi", *own, check=False)
    run("docker", "image", "prune", "--force", "--filter", "label=nezha.stage", check=False)


@pytest.fixture(scope="session")
def images(removing_images):
    """Builds the images nezha:test and nezha:test-next."""
    run(ROOT / "tests/e2e/deploy/images.sh", timeout=None)


@pytest.fixture
def start():
    """A function that starts a cluster of a class with a number of nodes. The clusters end with the test."""
    with contextlib.ExitStack() as stack:
        yield lambda kind, node_count=1: stack.enter_context(started(kind, node_count))


@pytest.fixture
def etcd(start):
    return start(Etcd)


@pytest.fixture
def nezha(start):
    return start(Nezha)


@pytest.fixture(scope="session")
def tested(pytestconfig):
    """The class of the tested store."""
    return Etcd if pytestconfig.getoption("control") else Nezha


@pytest.fixture
def scratch():
    """An empty directory, in memory if possible."""
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory:
        yield pathlib.Path(directory)
