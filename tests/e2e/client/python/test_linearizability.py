"""Kills leaders under concurrent writers, scans and watches, and hands the history to the checker in jepsen/checker/."""

import concurrent.futures
import itertools
import json
import random
import threading
import time

import pytest

import nezha
from clusters import ROOT, wait_for
from e2e.client.python.support import MIB, PATIENCE, Members, broken_connection, intercept
from e2e.support import IS_COMPLETE, SEED, run
from nezha._cluster import Cluster
from nezha._schema import BATCH_WRITE, PUT, RESOLVE

CHECKER = ROOT / "target/debug/nezha-jepsen"
# The workers change the even keys. The odd ones hold large values, so that scans have many chunks.
KEYS = [f"k{number:02}" for number in range(24)]
LAST_KEY = "last"
# Few kills fall between a commit and its response, so the test also loses every nth response to a write.
LOSS_INTERVAL = 10


def name(value):
    """Each value is a unique name, which zero bytes may follow."""
    return value.partition(b"\0")[0].decode()


def found(row):
    return {"value": name(row.value), "stamp": {"created": row.create_revision, "revision": row.revision, "version": row.version}}


class Workload:
    """Workers that record a history in the format of jepsen/checker/src/history/jsonl.rs."""

    def __init__(self):
        self.lines = [{"format": "nezha-jepsen-history", "version": 1, "seed": SEED}]
        self.numbers, self.began, self.stopping = itertools.count(), time.monotonic_ns(), threading.Event()

    def now(self):
        return time.monotonic_ns() - self.began

    def record(self, call, respond):
        """Runs one operation, and returns its response unless it failed."""
        invoked = self.now()
        try:
            outcome = {"type": "ok", "answer": respond()}
        except nezha.Conflict:
            outcome = {"type": "ok", "answer": {"refused": {}}}
        except nezha.OutcomeUnknown as error:
            outcome = {"type": "unknown", "why": str(error)}
        except nezha.Unavailable as error:
            outcome = {"type": "fail", "why": str(error)}
        self.lines.append({"operation": {"process": next(self.numbers), "invoked": invoked, "ended": self.now(), "call": call, "outcome": outcome}})
        return outcome.get("answer")

    def put(self, kv, key, size=0, if_revision=None):
        value = f"v{next(self.numbers)}"
        call = {"f": "write", "key": key, "value": value}
        if if_revision is not None:
            call |= {"f": "cas", "expected": {"revision": if_revision} if if_revision else "absent"}
        return self.record(call, lambda: {"written": {"revision": kv.put(key, value.encode() + bytes(size), if_revision=if_revision)}})

    def write(self, kv, draw):
        """Reads a key, and then puts, swaps or deletes it."""
        key = draw.choice(KEYS[::2])
        response = self.record({"f": "read", "key": key}, lambda: {"read": {"found": (row := kv.get_row(key)) and found(row)}})
        revision = response["read"]["found"]["stamp"]["revision"] if response and response["read"]["found"] else 0
        if revision and draw.random() < 0.2:
            call = {"f": "delete", "key": key, "expected": {"revision": revision}}
            self.record(call, lambda: {"deleted": {"existed": True, "revision": kv.batch_write(delete=[key], if_revisions={key: revision})}})
        else:
            self.put(kv, key, if_revision=draw.choice([None, revision]))

    def scan(self, kv, draw):
        def read_slowly():
            scan, rows = kv.scan(reverse=reverse), []
            for row in scan:
                rows.append({"key": row.key.decode(), **found(row)})
                time.sleep(0.02)
            return {"rows": {"rows": rows, "at": scan.revision, "more": False}}

        reverse = draw.random() < 0.5
        self.record({"f": "scan", "start": "", "end": "", "reverse": reverse, "limit": 0}, read_slowly)

    def repeat(self, step, kv, number, steps):
        draw = random.Random(SEED + number)
        while not self.stopping.is_set():
            step(kv, draw)
            steps[number] += 1

    def watch(self, kv):
        """Records all changes up to the put of LAST_KEY."""
        updates = []
        self.lines.append({"watch": {"invoked": self.now(), "endpoint": "", "start": "", "end": "", "start_revision": 1, "prev_kv": False, "updates": updates}})
        with kv.watch(prefix="", start_revision=1) as watch:
            while not updates or updates[-1]["events"][-1]["key"] != LAST_KEY:
                events = [{"key": each.key.decode(), "revision": each.revision, "put": each.value and found(each)} for each in watch.poll(PATIENCE)]
                updates.append({"received": self.now(), "revision": events[-1]["revision"], "events": events})

    def run(self, cluster, kills):
        """Runs two writers, a scanner and a watcher on each of two clients: one of all members, and one that knows only the first leader."""
        with (
            concurrent.futures.ThreadPoolExecutor(8) as threads,
            nezha.Client(cluster.endpoints(), timeout=PATIENCE) as first,
            nezha.Client(cluster.endpoint(cluster.leader()), timeout=PATIENCE) as second,
        ):
            for key in KEYS[1::2]:
                self.put(first, key, MIB)
            jobs = list(itertools.product([self.write, self.write, self.scan], [first, second]))
            steps = [0] * len(jobs)
            workers = [threads.submit(self.repeat, step, kv, number, steps) for number, (step, kv) in enumerate(jobs)]
            watchers = [threads.submit(self.watch, kv) for kv in (first, second)]

            def wait_for_progress():
                goals = [done + (1 if step == self.scan else LOSS_INTERVAL) for done, (step, _) in zip(steps, jobs)]
                wait_for("progress of all workers", lambda: any(each.done() for each in workers) or all(map(int.__ge__, steps, goals)))

            try:
                for _ in range(kills):
                    wait_for_progress()
                    cluster.restart(cluster.leader())
                wait_for_progress()
            finally:
                self.stopping.set()
            for worker in workers:
                worker.result()
            assert self.put(first, LAST_KEY)
            for watcher in watchers:
                watcher.result()


@pytest.fixture
def check(start, monkeypatch, request):
    """A function that runs the workload, and returns the checker's report. The history stays in target/test."""
    writes = itertools.count(1)

    def lose_some_responses(_, method, send):
        response = send()
        if method in (PUT, BATCH_WRITE) and next(writes) % LOSS_INTERVAL == 0:
            raise broken_connection()
        return response

    def run_and_check(kills):
        workload, file = Workload(), ROOT / f"target/test/{request.node.name}.jsonl"
        workload.run(start(Members, 3), kills)
        file.parent.mkdir(exist_ok=True)
        file.write_text("".join(json.dumps(line) + "\n" for line in workload.lines))
        checked = run(CHECKER, "check", "--json", file, check=False)
        assert checked.stdout, checked.stderr
        return json.loads(checked.stdout)

    intercept(monkeypatch, lose_some_responses)
    return run_and_check


@pytest.mark.ci
def test_the_history_is_linearizable_while_leaders_are_killed(check):
    report = check(kills=20 if IS_COMPLETE else 3)
    print(report["counts"])
    assert report["verdict"] == "linearizable", report["findings"] or report["undecided"]
    # A client that gave up at each failure would be linearizable too.
    assert report["counts"]["unknown"] == report["counts"]["failed"] == 0
    assert report["counts"]["checked by revision"] and report["counts"]["watch events"]


def test_the_checker_catches_a_client_that_resends_blindly(check, monkeypatch):
    monkeypatch.setattr(Cluster, "_resolve", lambda *_: RESOLVE.response())
    report = check(kills=0)
    assert report["verdict"] == "not linearizable" and report["counts"]["findings of watches"]
