"""Kills leaders under concurrent writers, scans and watches, and hands the history to the checker in jepsen/checker/."""

import asyncio
import concurrent.futures
import contextlib
import inspect
import itertools
import json
import multiprocessing
import random
import time

import pytest

import nezha
from clusters import ROOT, wait_for
from e2e.client.python.proxy import Proxied, is_resolve
from e2e.client.python.support import MIB, PATIENCE
from e2e.support import IS_COMPLETE, SEED, run

CHECKER = ROOT / "target/debug/nezha-jepsen"
FORK = multiprocessing.get_context("fork")
# The workers change the even keys. The odd ones hold large values, so that scans have many chunks.
KEYS = [f"key{number:02}" for number in range(24)]
LAST_KEY = "last"
# Few kills fall between a commit and its response, so the test also loses the response to every nth request with a key.
LOSS_INTERVAL = 11
# A loss breaks the scans on its connection too. They can finish because only so many responses are lost between two kills.
LOSSES_PER_ROUND = 6
WRITES_PER_ROUND = 10


def name(value):
    """Each value is a unique name, which zero bytes may follow."""
    return value.partition(b"\0")[0].decode()


def found(row):
    return {"value": name(row.value), "stamp": {"created": row.create_revision, "revision": row.revision, "version": row.version}}


async def result(returned):
    """Returns the result of a call of either client, so that all workers can be coroutines."""
    return await returned if inspect.isawaitable(returned) else returned


async def rows_of(scan):
    if isinstance(scan, nezha.AsyncScan):
        async for row in scan:
            yield row
    else:
        for row in scan:
            yield row


class History:
    """A file in the format of jepsen/checker/src/history/jsonl.rs, to which threads and processes append."""

    def __init__(self, file):
        self.file, self.began = file, time.monotonic_ns()
        file.parent.mkdir(exist_ok=True)
        file.write_text("")
        self.append({"format": "nezha-jepsen-history", "version": 1, "seed": SEED})

    def now(self):
        return time.monotonic_ns() - self.began

    def append(self, line):
        with self.file.open("ab", buffering=0) as file:
            file.write(json.dumps(line).encode() + b"\n")


class Worker:
    """Makes one call at a time, and records it."""

    def __init__(self, number, kv, history):
        self.kv, self.history, self.draw = kv, history, random.Random(SEED + number)
        self.numbers = itertools.count(number * 10**7)
        # In shared memory, because the worker may run in another process.
        self.steps, self.is_stopping = FORK.RawValue("q"), FORK.RawValue("b")

    async def record(self, call, send, answer):
        """Runs one operation, and returns what `answer` makes of its result, unless it failed."""
        invoked = self.history.now()
        try:
            outcome = {"type": "ok", "answer": answer(await result(send()))}
        except nezha.Conflict:
            outcome = {"type": "ok", "answer": {"refused": {}}}
        except nezha.OutcomeUnknown as error:
            outcome = {"type": "unknown", "why": str(error)}
        except nezha.Unavailable as error:
            outcome = {"type": "fail", "why": str(error)}
        self.history.append({"operation": {"process": next(self.numbers), "invoked": invoked, "ended": self.history.now(), "call": call, "outcome": outcome}})
        return outcome.get("answer")

    async def put(self, key, size=0, if_revision=None):
        value = f"v{next(self.numbers)}"
        call = {"f": "write", "key": key, "value": value}
        if if_revision is not None:
            call |= {"f": "cas", "expected": {"revision": if_revision} if if_revision else "absent"}
        return await self.record(
            call, lambda: self.kv.put(key, value.encode() + bytes(size), if_revision=if_revision), lambda revision: {"written": {"revision": revision}}
        )

    async def run(self):
        while not self.is_stopping.value:
            await self.step()
            self.steps.value += 1


class Writer(Worker):
    steps_per_round = WRITES_PER_ROUND

    async def step(self):
        """Reads a key, and then puts, swaps or deletes it."""
        key = self.draw.choice(KEYS[::2])
        response = await self.record({"f": "read", "key": key}, lambda: self.kv.get_row(key), lambda row: {"read": {"found": row and found(row)}})
        revision = response["read"]["found"]["stamp"]["revision"] if response and response["read"]["found"] else 0
        if revision and self.draw.random() < 0.2:
            await self.record(
                {"f": "delete", "key": key, "expected": {"revision": revision}},
                lambda: self.kv.batch_write(delete=[key], if_revisions={key: revision}),
                lambda deleted_at: {"deleted": {"existed": True, "revision": deleted_at}},
            )
        else:
            await self.put(key, if_revision=self.draw.choice([None, revision]))


class Scanner(Worker):
    steps_per_round = 1

    async def step(self):
        async def read_slowly():
            scan, rows = await result(self.kv.scan(reverse=reverse)), []
            async for row in rows_of(scan):
                rows.append({"key": row.key.decode(), **found(row)})
                await asyncio.sleep(0.02)
            return {"rows": rows, "at": scan.revision, "more": False}

        reverse = self.draw.random() < 0.5
        await self.record({"f": "scan", "start": "", "end": "", "reverse": reverse, "limit": 0}, read_slowly, lambda rows: {"rows": rows})


class Watcher(Worker):
    steps_per_round = 0

    async def run(self):
        """Records all changes up to the put of LAST_KEY."""
        invoked, updates = self.history.now(), []
        with contextlib.closing(await result(self.kv.watch(prefix="", start_revision=1))) as watch:
            while not updates or updates[-1]["events"][-1]["key"] != LAST_KEY:
                events = [{"key": each.key.decode(), "revision": each.revision, "put": each.value and found(each)} for each in await result(watch.poll(PATIENCE))]
                updates.append({"received": self.history.now(), "revision": events[-1]["revision"], "events": events})
        self.history.append({"watch": {"invoked": invoked, "endpoint": "", "start": "", "end": "", "start_revision": 1, "prev_kv": False, "updates": updates}})


@contextlib.contextmanager
def in_threads(workers, threads):
    """Like the next two functions, starts the workers and yields a future for each."""
    yield [threads.submit(asyncio.run, worker.run()) for worker in workers]


@contextlib.contextmanager
def in_forks(workers, threads):
    """The first two workers stay in this process, and are using the clients when the others inherit them."""

    def join(child):
        child.join()
        assert child.exitcode == 0

    with in_threads(workers[:2], threads) as futures, contextlib.ExitStack() as stack:
        wait_for("calls in the parent", lambda: all(worker.steps.value for worker in workers[:2]), interval=0.01)
        children = [FORK.Process(target=lambda worker=worker: asyncio.run(worker.run())) for worker in workers[2:]]
        for child in children:
            child.start()
            stack.callback(child.kill)
        yield futures + [threads.submit(join, child) for child in children]


@contextlib.contextmanager
def in_one_event_loop(workers, threads):
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        running = threads.submit(loop.run_forever)
        try:
            yield [asyncio.run_coroutine_threadsafe(worker.run(), loop) for worker in workers]
        finally:
            loop.call_soon_threadsafe(loop.stop)
            running.result()


class Losses:
    """Loses responses, the first of them to the very first write."""

    def __init__(self, cluster):
        self.requests, self.goal = itertools.count(), LOSSES_PER_ROUND
        self.lost = cluster.lose_responses(lambda request: b"key" in request and not self.are_done() and next(self.requests) % LOSS_INTERVAL == 0)

    def start_round(self):
        self.goal = len(self.lost) + LOSSES_PER_ROUND

    def are_done(self):
        return len(self.lost) >= self.goal


def run_workload(cluster, losses, history, client_class, start_workers, kills):
    """Runs two writers, a scanner and a watcher on each of two clients: one of all members, and one that knows only the first leader."""
    with concurrent.futures.ThreadPoolExecutor(8) as threads, contextlib.ExitStack() as stack:
        clients = [client_class(endpoints, timeout=PATIENCE) for endpoints in (cluster.endpoints(), cluster.endpoint(cluster.leader()))]
        for kv in clients:
            stack.callback(lambda kv=kv: asyncio.run(result(kv.close())))
        main = Worker(0, clients[0], history)
        for key in KEYS[1::2]:
            asyncio.run(main.put(key, MIB))
        jobs = itertools.product([Writer, Writer, Scanner, Watcher], clients)
        workers = [kind(number, kv, history) for number, (kind, kv) in enumerate(jobs, 1)]
        futures = stack.enter_context(start_workers(workers, threads))

        def run_round():
            losses.start_round()
            goals = {worker: worker.steps.value + worker.steps_per_round for worker in workers}

            def is_over():
                return losses.are_done() and all(worker.steps.value >= goal for worker, goal in goals.items())

            wait_for("progress of all workers", lambda: any(future.done() for future in futures) or is_over())

        for _ in range(kills):
            run_round()
            cluster.restart(cluster.leader())
        run_round()
        for worker in workers:
            worker.is_stopping.value = True
        for worker, future in zip(workers, futures):
            if not isinstance(worker, Watcher):
                future.result()
        assert asyncio.run(main.put(LAST_KEY))
        for future in futures:
            future.result()


@pytest.fixture
def cluster(start):
    return start(Proxied, 3)


@pytest.fixture
def check(cluster, request):
    """A function that runs the workload, and returns the checker's report. The history stays in target/test."""
    losses = Losses(cluster)

    def run_and_check(client_class, start_workers, kills):
        history = History(ROOT / f"target/test/{request.node.name}.jsonl")
        run_workload(cluster, losses, history, client_class, start_workers, kills)
        checked = run(CHECKER, "check", "--json", history.file, check=False)
        assert checked.stdout, checked.stderr
        return json.loads(checked.stdout)

    return run_and_check


@pytest.mark.ci
@pytest.mark.parametrize(
    ("client_class", "start_workers"),
    [(nezha.Client, in_threads), (nezha.Client, in_forks), (nezha.AsyncClient, in_one_event_loop)],
    ids=["threads", "forks", "asyncio"],
)
def test_the_history_is_linearizable_while_leaders_are_killed(check, client_class, start_workers):
    report = check(client_class, start_workers, kills=20 if IS_COMPLETE else 1)
    print(report["counts"])
    assert report["verdict"] == "linearizable", report["findings"] or report["undecided"]
    # A client that gave up at each failure would be linearizable too.
    assert report["counts"]["unknown"] == report["counts"]["failed"] == 0
    assert report["counts"]["checked by revision"] and report["counts"]["watch events"]


def test_the_checker_catches_a_client_that_resends_blindly(cluster, check):
    forward = cluster.on_request

    def ask_about_another_write(frame):
        """The members then report that the write has had no effect, so the client sends it again."""
        if is_resolve(frame):
            # The client's id follows the 5 bytes of gRPC's prefix, and 3 of tags and a length.
            frame.data = frame.data[:8] + bytes(byte ^ 0xFF for byte in frame.data[8:16]) + frame.data[16:]
        forward(frame)

    cluster.on_request = ask_about_another_write
    report = check(nezha.Client, in_threads, kills=0)
    assert report["verdict"] == "not linearizable" and report["counts"]["findings of watches"]
