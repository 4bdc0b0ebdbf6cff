"""Uses Nezha as a program for etcd does, with the client etcd3gw from PyPI, which calls the JSON gateway.

Concurrent workers increment one counter with compare-and-swap: no increment may be lost. Keys of a lease must exist until the
lease expires, and be deleted soon after. A watch must deliver past and new events, and a lock must have one owner at a time.
"""

import concurrent.futures
import itertools
import threading
import time

import etcd3gw
import pytest

from e2e.support import TIMEOUT

pytestmark = pytest.mark.ci

WORKERS, INCREMENTS = 8, 50
# Seconds until a lease expires, and until its keys must then be deleted.
TTL, DELAY = 2, 10


@pytest.fixture
def connect(nezha):
    return lambda: etcd3gw.client("127.0.0.1", nezha.client_ports[0], timeout=10)


def increment(client):
    """Adds 1 to the counter. Returns how often another worker was faster."""
    conflicts = 0
    while True:
        [value] = client.get("counter")
        if client.replace("counter", value, str(int(value) + 1)):
            return conflicts
        conflicts += 1


def test_count(connect):
    """Increments the counter with all workers at the same time."""
    connect().put("counter", "0")

    def work(_):
        client = connect()
        return sum(increment(client) for _ in range(INCREMENTS))

    with concurrent.futures.ThreadPoolExecutor(WORKERS) as workers:
        conflicts = sum(workers.map(work, range(WORKERS)))
    [value] = connect().get("counter")
    assert int(value) == WORKERS * INCREMENTS and conflicts > 0


def test_expire(connect):
    """Renews one of two leases until the other one expires."""
    client = connect()
    began = time.monotonic()
    renewed, abandoned = client.lease(TTL), client.lease(TTL)
    client.put("renewed", "1", renewed)
    client.put("abandoned", "1", abandoned)
    while client.get("abandoned") and time.monotonic() < began + TTL + DELAY:
        renewed.refresh()
        time.sleep(0.05)
    seconds = time.monotonic() - began
    found = [*client.get("renewed"), *client.get("abandoned")], renewed.keys(), abandoned.ttl()
    assert seconds >= TTL and found == ([b"1"], [b"renewed"], -1)


def test_watch(connect):
    """Watches the key of a lock, from before its first owner on."""
    client = connect()
    first, second = client.lock("job"), client.lock("job")
    start = int(client.status()["header"]["revision"]) + 1
    acquired = [first.acquire(), second.acquire()]
    events, cancel = client.watch(first.key, start_revision=start)
    # The iterator has no timeout.
    timer = threading.Timer(TIMEOUT, cancel)
    timer.start()
    try:
        acquired += [first.release(), second.acquire()]
        owners = [event["kv"].get("value", b"").decode() for event in itertools.islice(events, 3)]
    finally:
        timer.cancel()
        cancel()
    assert acquired == [True, False, True, True] and owners == [first.uuid, "", second.uuid]
