"""Random watches during random calls: etcd and Nezha must deliver the same events."""

import itertools

from clusters import Failed
from e2e.etcd.calls import ALL, delete, put, txn
from e2e.etcd.sequences import COMPACTED, KEYS
from e2e.servers import PAST, call_all

# Watches on the stream of one round, and the random calls that they observe.
WATCHES, CALLS = 30, 60
# The last calls of a round. Each watch has an event in one of the last two, even if it starts in the future.
END = [put("a")] * 3 + [txn(*map(put, KEYS)), delete(*ALL)]


class Receiver:
    """Creates watches on one stream, and collects the events and the cancellation of each."""

    def __init__(self, server, requests):
        self.server, self.requests = server, requests
        self.received = [[] for _ in requests]
        self.created = 0
        # For the id of each open watch: the index of its request, and the revision of its last event.
        self.indexes, self.revisions = {}, {}
        server.open("watch", requests)
        while self.created < len(requests):
            self.read()

    def read(self):
        message = self.server.next("watch")
        response = message.get("result", {})
        watch = response.get("watch_id")
        if response.get("created"):
            self.indexes[watch] = self.created
            self.created += 1
        revisions = [int(event["kv"]["mod_revision"]) for event in response.get("events", [])]
        if "result" not in message or watch not in self.indexes:
            raise Failed(f"{self.server.store}: unexpected response of a watch: {message}")
        if revisions:
            if revisions[0] <= self.revisions.get(watch, 0) or revisions[-1] > int(response["header"]["revision"]):
                raise Failed(f"{self.server.store}: response splits a revision, or its header is too old: {message}")
            self.revisions[watch] = revisions[-1]
        self.received[self.indexes[watch]] += response.get("events", [])
        if response.get("canceled"):
            self.received[self.indexes.pop(watch)].append({name: response[name] for name in response if name != "header"})

    def finish(self):
        """Reads until each watch has its event of END. Returns the events of each request."""
        now = self.server.known["now"] - self.server.base

        def behind(watch, index):
            filters = self.requests[index]["create_request"].get("filters", [])
            return self.revisions.get(watch, 0) < now - ("NODELETE" in filters)

        while any(itertools.starmap(behind, self.indexes.items())):
            self.read()
        return self.received


def equal(etcd, nezha):
    """Compares two events. Ignores `prev_kv` if the same transaction has written the key before: see differences.py."""
    if etcd and nezha and "prev_kv" in nezha and nezha["prev_kv"]["mod_revision"] == nezha["kv"]["mod_revision"]:
        return etcd | {"prev_kv": nezha["prev_kv"]} == nezha
    return etcd == nezha


def compare_watches(servers, generator, rounds):
    """Runs the rounds. Returns a summary, or raises Failed at the first difference."""
    for server in servers:
        server.reset()
    for _ in range(PAST + 1):
        call_all(servers, *put("a"))
    total = 0
    for _ in range(rounds):
        call_all(servers, "kv/compaction", {"revision": f"now-{COMPACTED}"})
        requests = [generator.watch() for _ in range(WATCHES)]
        receivers = [Receiver(server, requests) for server in servers]
        for path, body in [generator.draw() for _ in range(CALLS)] + END:
            # After a compaction, the events of etcd would depend on its timing.
            if path != "kv/compaction":
                call_all(servers, path, body)
        for request, *received in zip(requests, *(receiver.finish() for receiver in receivers)):
            for etcd, nezha in itertools.zip_longest(*received):
                if not equal(etcd, nezha):
                    raise Failed(f"watch {request} differs\n  etcd    {etcd}\n  Nezha   {nezha}")
                total += 1
    return f"{rounds * WATCHES} random watches with {total} events: no difference"
