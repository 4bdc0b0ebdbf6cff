"""Times Nezha's Python client beside redis-py and psycopg. `make bench SUITE=python` runs it.

Usage: compare.py BIN_DIR

The stores take turns, and each figure is the median of its turns.
"""

import asyncio
import contextlib
import itertools
import os
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import clusters
from stores import AsyncCalls, Calls, Nezha, Postgresql, Store, Valkey

SIZES = {100: "100 B", 1 << 20: "1 MiB"}
KEYS = [b"key/%d" % number for number in range(64)]
TURNS, TURN_SECONDS = 7, 0.5


class Case(NamedTuple):
    operation: str
    size: int
    callers: int
    # "thread" or "asyncio task".
    caller: str

    def __str__(self) -> str:
        return f"{self.operation} of {SIZES[self.size]}, {self.callers} {self.caller}{'s' * (self.callers > 1)}"


CASES = [
    *(Case(operation, 100, callers, caller) for caller in ("thread", "asyncio task") for callers in (1, 16) for operation in ("Get", "Put")),
    *(Case(operation, 1 << 20, 1, "thread") for operation in ("Get", "Put")),
]


class Turn:
    """Hands out keys until its time is over, and counts them."""

    def __init__(self) -> None:
        self.counter = itertools.count()
        self.wall, self.cpu = time.perf_counter(), time.process_time()

    def __iter__(self) -> Iterator[bytes]:
        while time.perf_counter() < self.wall + TURN_SECONDS:
            yield KEYS[next(self.counter) % len(KEYS)]

    def cost(self) -> tuple[float, float]:
        """Returns the microseconds of CPU time and of wall time per call."""
        calls = next(self.counter)
        return 1e6 * (time.process_time() - self.cpu) / calls, 1e6 * (time.perf_counter() - self.wall) / calls


def with_threads(store: Store, case: Case, value: bytes) -> tuple[float, float]:
    def repeat(calls: Calls) -> None:
        for key in turn:
            if case.operation == "Put":
                calls.put(key, value)
            else:
                assert calls.get(key) == value

    connections = [store.connect_thread() for _ in range(case.callers)]
    for calls in connections:
        calls.get(KEYS[0])
    turn = Turn()
    with ThreadPoolExecutor(case.callers) as threads:
        list(threads.map(repeat, connections))
    return turn.cost()


async def with_tasks(store: Store, case: Case, value: bytes) -> tuple[float, float]:
    async def repeat(calls: AsyncCalls) -> None:
        for key in turn:
            if case.operation == "Put":
                await calls.put(key, value)
            else:
                assert await calls.get(key) == value

    async with contextlib.AsyncExitStack() as stack:
        connections = [await store.connect_task() for _ in range(case.callers)]
        for calls in connections:
            stack.push_async_callback(calls.close)
            await calls.get(KEYS[0])
        turn = Turn()
        await asyncio.gather(*map(repeat, connections))
        return turn.cost()


def row(stores: list[Store], case: Case) -> str:
    def measure(store: Store) -> tuple[float, float]:
        return with_threads(store, case, value) if case.caller == "thread" else asyncio.run(with_tasks(store, case, value))

    value = os.urandom(case.size)
    for store in stores:
        calls = store.connect_thread()
        for key in KEYS:
            calls.put(key, value)
    turns = [[measure(store) for store in stores] for _ in range(TURNS)]
    costs = [[statistics.median(figures) for figures in zip(*own)] for own in zip(*turns)]
    ours, *others = (cpu for cpu, _ in costs)
    cells = [f"{cpu:,.0f} / {wall:,.0f}" for cpu, wall in costs]
    return f"| {case} | {' | '.join(cells)} | {min(others) / ours:.1f} |"


def main() -> None:
    kvd = pathlib.Path(sys.argv[1]).resolve() / "kvd"
    with tempfile.TemporaryDirectory(dir=clusters.ROOT / "target") as folder, contextlib.ExitStack() as stack:
        stores = [stack.enter_context(kind(kvd, pathlib.Path(folder, kind.store), node_count=1)) for kind in (Nezha, Valkey, Postgresql)]
        print("| µs per call: client CPU / wall | Nezha | redis-py | psycopg | Nezha's lead in CPU |\n|---|--:|--:|--:|--:|")
        for case in CASES:
            print(row(stores, case), flush=True)


if __name__ == "__main__":
    clusters.run_script(main)
