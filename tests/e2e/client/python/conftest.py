"""The cluster that tests without faults share, and a client of it."""

import pytest

import nezha
from e2e.client.python.support import PATIENCE, Members
from e2e.servers import started


@pytest.fixture(scope="package")
def cluster():
    with started(Members, 3) as members:
        yield members


@pytest.fixture
def kv(cluster):
    """A client of the shared cluster, which has no keys."""
    with nezha.Client(cluster.endpoints(), timeout=PATIENCE) as client:
        client.delete_range(start=b"\0")
        yield client
