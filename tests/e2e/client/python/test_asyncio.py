"""Tests that AsyncClient has the calls of Client, and that canceling them loses nothing."""

import asyncio
import contextlib
import inspect
import math

import pytest

import nezha
from e2e.client.python.support import MIB, PATIENCE

pytestmark = pytest.mark.ci


@pytest.fixture
def run(kv, cluster):
    """Runs a coroutine function with an AsyncClient of the shared cluster."""

    async def with_client(test):
        async with nezha.AsyncClient(cluster.endpoints(), timeout=PATIENCE) as client:
            await test(client)

    return lambda test: asyncio.run(with_client(test))


def test_both_clients_have_the_same_documented_calls():
    def calls(client):
        methods = [(name, method) for name, method in vars(client).items() if not name.startswith("_")]
        assert all(method.__doc__ for _, method in methods)
        return {name: [(each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()] for name, method in methods}

    assert calls(nezha.AsyncClient) == calls(nezha.Client)


def test_each_call(run):
    async def test(kv):
        first = await kv.put("a", "1", ttl=3600)
        await kv.batch_write({"b": "2"}, if_revisions={"a": first})
        await kv.put_many({"c": "3"})
        assert await kv.set_ttl("a", None) and await kv.ttl("a") == math.inf
        assert await kv.get("a") == b"1" and await kv.get_many(["b", "c"]) == [b"2", b"3"]
        assert await kv.batch_get(["a"]) == [await kv.get_row("a")] == [nezha.Row(b"a", b"1", 1, first, first, 1)]
        assert [row.key async for row in await kv.scan(reverse=True)] == [b"c", b"b", b"a"]
        with pytest.raises(nezha.Conflict):
            await kv.put("a", "", if_revision=0)
        async with kv.lease() as lease:
            await kv.put("d", "", lease=lease)
        assert await kv.delete("a") and await kv.delete_range(start="a") == 2

    run(test)


def test_tasks_share_transactions_and_locks(run):
    async def increment(txn):
        txn.put("a", str(int(await txn.get("a") or 0) + 1))

    async def increment_locked(kv):
        async with kv.lock("lock") as lock:
            await kv.batch_write({"b": str(int(await kv.get("b") or 0) + 1)}, if_revisions={lock.key: lock.revision})

    async def test(kv):
        await asyncio.gather(*(kv.transaction(increment) for _ in range(10)), *(increment_locked(kv) for _ in range(10)))
        assert await kv.get_many(["a", "b"]) == [b"10", b"10"]

    run(test)


async def impatiently(iterator):
    """Returns the next item, and cancels each wait for it after a few turns of the event loop."""
    while True:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.0002):
                return await anext(iterator)


def test_canceled_waits_lose_no_event_and_no_row(run):
    keys = [b"%03d" % number for number in range(100)]

    async def write(kv):
        for key in keys:
            await kv.put(key, bytes(MIB // 16))

    async def test(kv):
        async with await kv.watch(prefix="") as watch, asyncio.TaskGroup() as tasks:
            tasks.create_task(write(kv))
            assert [(await impatiently(watch)).key for _ in keys] == keys
        scan = await kv.scan()
        assert [(await impatiently(scan)).key for _ in keys] == keys

    run(test)


def test_a_canceled_waiter_leaves_the_queue_of_a_lock(run):
    async def wait_for_lock(kv):
        async with kv.lock("lock", ttl=PATIENCE):
            pytest.fail("two holders")

    async def test(kv):
        async with kv.lock("lock"), await kv.watch(prefix="lock/") as queue:
            waiter = asyncio.create_task(wait_for_lock(kv))
            assert (await anext(queue)).value == b""
            waiter.cancel()
            assert (await anext(queue)).value is None

    run(test)


def test_closing_the_client_ends_its_watches(run):
    async def test(kv):
        events = asyncio.create_task(anext(await kv.watch("a"), "ended"))
        await kv.put("b", "")
        await kv.close()
        assert await events == "ended"

    run(test)


def test_a_client_outlives_its_event_loop(kv, cluster):
    client = nezha.AsyncClient(cluster.endpoints(), timeout=PATIENCE)
    asyncio.run(client.put("a", "1"))
    assert asyncio.run(client.get("a")) == b"1"
