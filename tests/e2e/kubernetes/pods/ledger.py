"""Clients that write continuously, and the record of their acknowledged writes."""

import base64
import contextlib
import http.client
import itertools
import json
import threading
import time

from clusters import NETWORK_ERRORS, wait_for

PREFIX = "ledger/"
WRITERS = 4
# Seconds between two writes of a writer. This is also the resolution of the measured outages.
PAUSE = 0.02
# A writer opens a new connection after an error, or after this many seconds without a response.
REQUEST_TIMEOUT = 2


def value_of(key):
    """Returns between 10 bytes and 4 KiB, so that both the index and the value segments store values."""
    return key * (1 + int(key.rpartition("/")[2]) * 37 % 300)


def longest_gap(times, start, end):
    """Returns the longest interval without an acknowledgement between `start` and `end`."""
    points = [start, *sorted(each for each in times if start < each < end), end]
    return max(later - earlier for earlier, later in itertools.pairwise(points))


class Ledger:
    """Each writer has its own connection to the JSON gateway, and writes each key once."""

    def __init__(self, host, port, tls):
        self.connect = lambda: http.client.HTTPSConnection(host, port, timeout=REQUEST_TIMEOUT, context=tls)
        # For each writer, the time of the acknowledgement by key.
        self.acknowledged = [{} for _ in range(WRITERS)]
        self.failures = []
        self.stopped = threading.Event()
        self.writing = [threading.Lock() for _ in range(WRITERS)]
        self.threads = [threading.Thread(target=self.write, args=[writer], daemon=True) for writer in range(WRITERS)]
        for thread in self.threads:
            thread.start()

    def write(self, writer):
        connection = self.connect()
        for number in itertools.count():
            if self.stopped.wait(PAUSE):
                return
            key = f"{PREFIX}{writer}/{number}"
            body = {field: base64.b64encode(text.encode()).decode() for field, text in (("key", key), ("value", value_of(key)))}
            try:
                with self.writing[writer]:
                    connection.request("POST", "/v3/kv/put", json.dumps(body))
                    response = connection.getresponse()
                content = response.read()
                if response.status == 200:
                    self.acknowledged[writer][key] = time.monotonic()
                    continue
                self.failures.append(f"status {response.status}: {content}")
            except NETWORK_ERRORS as error:
                self.failures.append(repr(error))
            # The next request opens a new connection.
            connection.close()

    def stop(self):
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    @contextlib.contextmanager
    def paused(self):
        """No write is in flight during the block."""
        with contextlib.ExitStack() as stack:
            for lock in self.writing:
                stack.enter_context(lock)
            yield

    def keys(self):
        return [key for writes in self.acknowledged for key in list(writes)]

    def wait_for_writes(self, count=10):
        """Waits until each writer has received `count` more acknowledgements."""
        goals = [len(writes) + count for writes in self.acknowledged]

        def reached():
            return all(len(writes) >= goal for writes, goal in zip(self.acknowledged, goals))

        wait_for("acknowledged writes", reached, 180, 0.05)

    @contextlib.contextmanager
    def measure(self):
        """Yields a dictionary, and fills it with the figures of the block when writes succeed again."""
        self.wait_for_writes()
        figures, start, failures = {}, time.monotonic(), len(self.failures)
        yield figures
        self.wait_for_writes()
        end = time.monotonic()
        times = [list(writes.values()) for writes in self.acknowledged]
        figures["outage_seconds"] = round(longest_gap(itertools.chain(*times), start, end), 2)
        figures["writer_outage_seconds"] = round(max(longest_gap(each, start, end) for each in times), 2)
        figures["failed_writes"] = len(self.failures) - failures
        figures["seconds"] = round(end - start, 1)

    def lost(self, stored):
        """Returns the acknowledged keys that are missing in the dictionary `stored`, or have a wrong value."""
        return [key for key in self.keys() if stored.get(key) != value_of(key)]
