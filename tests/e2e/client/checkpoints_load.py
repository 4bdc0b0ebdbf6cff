"""Writes and watches through the client of checkpoints.py until stdin ends. Fails unless each put took effect once.

Usage: checkpoints_load.py ENDPOINTS resolve|plain. For each line of stdin, it prints one after all threads have progressed.
"""

import itertools
import os
import sys
import threading
import time
import traceback

import checkpoints
import grpc
from nezha.v1 import outcome_pb2

ENDPOINTS, MODE = sys.argv[1].split(","), sys.argv[2]
# Few kills fall between a commit and its response, so each member also loses every fifth response.
LOSS_INTERVAL = 5


class LostResponse(grpc.RpcError):
    def details(self):
        return "the test has dropped the response"

    def code(self):
        return grpc.StatusCode.UNAVAILABLE

    def trailing_metadata(self):
        return None


class LossyMember(checkpoints.Member):
    def __init__(self, endpoint):
        super().__init__(endpoint)
        self.writes = itertools.count(1)
        if MODE == "plain":
            self.outcomes.Resolve = lambda *_: outcome_pb2.ResolveResponse()

    def send_write(self, *arguments):
        response = super().send_write(*arguments)
        if next(self.writes) % LOSS_INTERVAL == 0:
            raise LostResponse
        return response


class Worker(threading.Thread):
    """Collects the pairs of revision and key that `work` yields. Its client starts with the member `first`."""

    def __init__(self, work, first):
        super().__init__(daemon=True)
        self.work, self.seen = work, []
        self.client = checkpoints.Client(ENDPOINTS[first:] + ENDPOINTS[:first])
        self.start()

    def run(self):
        try:
            for pair in self.work(self.client):
                self.seen.append(pair)
        except Exception:  # noqa: BLE001 (any error of this thread must end the process)
            traceback.print_exc()
            os._exit(1)

    def wait_seen(self, count):
        while len(self.seen) < count:
            time.sleep(0.02)


def write(client):
    while not stopping.is_set():
        key = f"load/{next(numbers)}".encode()
        yield client.put(key, bytes(1000)), key


def watch(client):
    for event in client.watch(b"load/", 1):
        assert event.kv.version == 1, f"the put of {event.kv.key} took effect twice"
        yield event.kv.mod_revision, event.kv.key


checkpoints.Member = LossyMember
stopping, numbers = threading.Event(), itertools.count()
writers = [Worker(write, first) for first in range(len(ENDPOINTS))]
watchers = [Worker(watch, first) for first in range(len(ENDPOINTS))]
for _ in sys.stdin:
    for worker in writers + watchers:
        worker.wait_seen(len(worker.seen) + LOSS_INTERVAL)
    print("progress", flush=True)

stopping.set()
for writer in writers:
    writer.join()
acknowledged = sorted(pair for writer in writers for pair in writer.seen)
for watcher in watchers:
    watcher.wait_seen(len(acknowledged))
    assert watcher.seen == acknowledged, "the events differ from the acknowledged puts"
print(f"{len(acknowledged)} puts took effect once", flush=True)
# The watches never end.
os._exit(0)
