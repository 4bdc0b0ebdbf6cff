"""Options and fixtures of all tests."""

import contextlib
import os
import pathlib
import random
import tempfile

import pytest

pytest.register_assert_rewrite("e2e.migration.stores")

from e2e.servers import Etcd, Nezha, started
from e2e.support import MEMORY, SEED, report_left_out


def pytest_addoption(parser):
    parser.addoption("--pick", type=int, metavar="N", help="run only N of the long tests, which NEZHA_SEED draws")
    parser.addoption("--seconds", type=int, metavar="N", help="run only as many checks of Kubernetes as fit into N seconds")
    parser.addoption("--control", action="store_true", help="test a real etcd instead of Nezha, where a test supports both")


def pytest_configure(config):
    config.addinivalue_line("markers", "drawn: a long test, which --pick and NEZHA_SHARD can omit")
    config.addinivalue_line("markers", "check(seconds, mandatory, needs): a check of Kubernetes; see kubernetes/checks/conftest.py")


def pytest_report_header():
    return f"replay: NEZHA_SEED={SEED}"


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Selects the drawn tests, and runs them in random order, at the position of the first one."""
    if drawn := [item for item in items if item.get_closest_marker("drawn")]:
        # `make test-all` divides them between its jobs.
        shard, shards = map(int, os.environ.get("NEZHA_SHARD", "0/1").split("/"))
        first, own = items.index(drawn[0]), drawn[shard::shards]
        random.Random(SEED).shuffle(own)
        picked = own[: config.getoption("pick")]
        report_left_out(own[len(picked) :])
        items[first:] = picked + [item for item in items[first:] if item not in drawn]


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
