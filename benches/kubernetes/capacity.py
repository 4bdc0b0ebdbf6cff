"""The part `capacity` of benches/kubernetes/run.py: more data than etcd's largest quota, through the loss of a member and a restart."""

import base64
import contextlib
import functools
import random
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import clusters
from clusters import NETWORK_ERRORS, NODES, say, short, wait_for
from e2e.kubernetes.servers import Cluster
from e2e.support import equal, expect
from units import GIB, number
from wire import PROTOBUF, decode_config_map, encode_config_map, parse_list

OBJECT_BYTES = 100_000
PAGE_OBJECTS = 500
CLIENTS = 8
PATH = "/api/v1/namespaces/capacity/configmaps"
# Disk space for each byte of a replica, including metadata and gc.
SPACE_FACTOR = 1.25
# Number of different contents of one size.
CONTENTS = 1 << 20


@functools.cache
def random_text():
    return base64.b64encode(random.Random(0).randbytes(CONTENTS + OBJECT_BYTES))


def content(i, size=OBJECT_BYTES):
    """Returns the text of the object with this number."""
    return random_text()[i % CONTENTS : i % CONTENTS + size]


def name(i):
    return b"c%08d" % i


class Capacity:
    def __init__(self, cluster, count):
        self.cluster, self.store, self.count = cluster, cluster.store, count
        self.rows = []
        # The last CPU seconds of each process that has run a member, and the peak MiB of each member in its
        # current process.
        self.cpu, self.peaks = {}, [0] * NODES
        self.failures = []

    def sample(self):
        for member, process in enumerate(self.store.processes):
            if member not in self.store.killed:
                expect(process.poll() is None, f"a member of the store has exited\n{self.store.log_tails()}")
                self.cpu[process.pid] = clusters.cpu_seconds(process.pid)
                self.peaks[member] = clusters.proc_value(process.pid, "status", "VmHWM:") // 1024

    def kill(self, member):
        self.sample()
        self.store.kill(member)

    @contextlib.contextmanager
    def phase(self, title):
        say(title)
        self.sample()
        self.failures = []
        cpu, began = sum(self.cpu.values()), time.monotonic()
        self.next_report = began + 10
        yield
        seconds = time.monotonic() - began
        self.sample()
        row = {
            "phase": title,
            "s": number(seconds),
            "CPU s of the store": number(sum(self.cpu.values()) - cpu),
            "repeated requests": len(self.failures),
            "peak MiB of each member": ", ".join(map(str, self.peaks)),
            "GiB of each member": ", ".join(f"{size / GIB:.1f}" for size in self.store.stored()),
        }
        if not self.rows:
            print(f"\n| {' | '.join(row)} |\n|{'---|' * len(row)}")
        print(f"| {' | '.join(map(str, row.values()))} |", flush=True)
        self.rows.append(row)

    def report(self, done):
        if time.monotonic() > self.next_report:
            self.next_report += 10
            say(f"{done:,} of {self.count:,} objects")

    def request(self, method, body=None, **query):
        """Repeats a request after transient failures, for at most two minutes."""
        end, repeated = time.monotonic() + 120, False
        while True:
            try:
                status, response = self.cluster.api.call(method, PATH, body, PROTOBUF, PROTOBUF, timeout=90, **query)
            except NETWORK_ERRORS as error:
                status, response = None, error
            # A conflict shows that an earlier attempt has created the object.
            if status in (200, 201) or (status == 409 and repeated):
                return response
            failure = f"{method} failed: status {status}: {short(response)}"
            expect((status in (None, 429) or status >= 500) and time.monotonic() < end, failure)
            say(f"retrying: {failure}")
            self.failures.append(failure)
            repeated = True
            time.sleep(0.5)

    def create(self):
        def create_one(i):
            self.request("POST", encode_config_map(name(i), content(i)))

        with ThreadPoolExecutor(CLIENTS) as pool:
            # Batches limit the requests that remain queued after a failure or an interrupt.
            for first in range(0, self.count, 1000):
                self.report(first)
                list(pool.map(create_one, range(first, min(first + 1000, self.count))))

    def read(self, before_second_page=lambda: None):
        """Lists all objects in pages, and verifies their number, order, names and contents."""
        done, query = 0, {}
        while True:
            if done == PAGE_OBJECTS:
                before_second_page()
            items, token = parse_list(self.request("GET", limit=PAGE_OBJECTS, **query))
            for i, item in enumerate(items, done):
                found = decode_config_map(item)
                expect(found == (name(i), content(i)), f"object {i} has a wrong name or content: {found[0]}")
            done += len(items)
            self.report(done)
            if not token:
                break
            query = {"continue": token}
        equal(done, self.count, "listed objects")

    def wait_applied(self):
        """Waits until each member has responded to a linearizable read, and has applied all entries of the leader."""
        for member in self.store.nodes:
            wait_for(f"a read on n{member + 1}", lambda: self.store.request(member, "/v3/kv/range", {"key": "AA=="}), 600, 0.05)

        def applied():
            return [int(status["raftAppliedIndex"]) for status in self.store.statuses().values()]

        newest = max(applied())
        wait_for("all members to apply the log", lambda: min(applied()) >= newest, 600, 0.05)

    def run(self):
        cluster, store = self.cluster, self.store
        store.start()
        cluster.start_apiserver()
        cluster.api.create_namespace("capacity")
        with self.phase(f"create {self.count:,} ConfigMaps of {OBJECT_BYTES // 1000} kB"):
            self.create()
        with self.phase(f"read and verify in pages of {PAGE_OBJECTS}"):
            self.read()
        leader = store.leader()
        killer = threading.Timer(0.03, self.kill, [leader])
        with self.phase(f"read and verify, with SIGKILL of the leader n{leader + 1} during the second page"):
            self.read(killer.start)
            killer.join()
        with self.phase(f"restart n{leader + 1} until it has caught up"):
            store.restart(leader)
            self.wait_applied()
        cluster.kill("apiserver-a")
        for member in store.nodes:
            self.kill(member)
        with self.phase("restart all members after SIGKILL until they have applied the log"):
            for member in store.nodes:
                store.restart(member)
            self.wait_applied()
        with self.phase("restart the API server until it is ready"):
            cluster.start_apiserver()
        with self.phase("read and verify after the restart"):
            self.read()
        return self.rows


def measure(kvd, directory, count):
    """Prints a row for each phase, and returns the rows."""
    expect(count > PAGE_OBJECTS, f"too few objects for two pages: {count}, minimum {PAGE_OBJECTS + 1} (--objects)")
    with Cluster(kvd, directory, watch_cache_sizes="configmaps#0") as cluster:
        needed, free = count * OBJECT_BYTES * NODES * SPACE_FACTOR / GIB, shutil.disk_usage(directory).free / GIB
        expect(free >= needed, f"not enough disk space: {free:.0f} GiB free, {needed:.0f} GiB needed (--work-dir, --objects)")
        return Capacity(cluster, count).run()
