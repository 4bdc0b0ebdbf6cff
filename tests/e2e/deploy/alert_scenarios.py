"""For each alert rule, a scenario that brings a healthy cluster into the state that the rule describes.

A scenario is a generator. It yields the members for which the alert must fire, and ends after the alert has fired.
"""

import contextlib
import dataclasses
import os
import shutil
import signal
import subprocess
import threading
import time
import typing

from clusters import ROOT, wait_for
from e2e.servers import Nezha
from e2e.support import KVCTL, KVD, TIMEOUT, run


class Cluster(Nezha):
    """A cluster of real processes."""

    # Small files and caches, because many clusters run at the same time. The timeout avoids elections on a
    # busy machine.
    options = ("--log-segment-bytes=4MiB", "--log-cache-bytes=1MiB", "--heartbeat-interval=500ms", "--election-timeout=3s")
    prefix = ()

    def __init__(self, directory, ports, node_count):
        super().__init__(KVD, directory, node_count)
        self.client_ports, self.peer_ports = ([next(ports) for _ in self.nodes] for _ in range(2))

    def command(self, node):
        return [*self.prefix, *super().command(node)]

    def wait_ready(self, wait=TIMEOUT):
        super().wait_ready(wait)

    def kill(self, *nodes):
        for node in nodes:
            self.signal(node, signal.SIGKILL)

    def restart(self, *options):
        """Restarts all members with additional options."""
        self.kill(*self.nodes)
        self.options += options
        for node in self.nodes:
            self.execute(node)

    def leader_first(self):
        leader = self.leader()
        return [leader, *(node for node in self.nodes if node != leader)]

    def kvctl(self, *words, nodes=None, check=True):
        run(KVCTL, f"--endpoints={','.join(self.endpoints(nodes))}", *words, check=check, timeout=900)

    def put(self, key, *value):
        self.kvctl("--timeout=60s", "put", key, *value)

    def load(self, keys, value_bytes, threads=2):
        settings = [f"-precordcount={keys}", "-pfieldcount=1", f"-pfieldlength={value_bytes}"]
        self.kvctl("bench", "ycsb", "--load", f"--threads={threads}", "-pcore_workload_insertion_retry_limit=10", *settings)

    @contextlib.contextmanager
    def writing(self, node):
        """Sends puts to a member in the background, and ignores their results."""
        done = threading.Event()

        def write():
            while not done.wait(0.5):
                self.kvctl("--timeout=2s", "put", "key", "value", nodes=[node], check=False)

        threading.Thread(target=write).start()
        try:
            yield
        finally:
            done.set()

    @contextlib.contextmanager
    def slow_syncs(self, node, seconds):
        injection = ["--trace=fdatasync", f"--inject=fdatasync:delay_enter={seconds}s"]
        command = ["strace", "-f", "-qq", "--output=/dev/null", *injection, f"--attach={self.processes[node].pid}"]
        with subprocess.Popen(command) as strace:
            try:
                yield
            finally:
                strace.kill()


@dataclasses.dataclass
class Scenario:
    alert: str
    node_count: int
    steps: typing.Callable


SCENARIOS = []


def scenario(alert, node_count):
    return lambda steps: SCENARIOS.append(Scenario(alert, node_count, steps))


@scenario("NezhaMemberDown", 1)
def killed_member(cluster):
    cluster.kill(0)
    yield [0]


@scenario("NezhaNoLeader", 2)
def follower_without_majority(cluster):
    leader, follower = cluster.leader_first()
    cluster.kill(leader)
    yield [follower]


@scenario("NezhaNoLeader", 2)
def leader_without_majority(cluster):
    leader, follower = cluster.leader_first()
    cluster.kill(follower)
    yield [leader]


@scenario("NezhaPeerUnreachable", 3)
def killed_follower(cluster):
    *others, follower = cluster.leader_first()
    cluster.kill(follower)
    yield others


@scenario("NezhaManyLeaderChanges", 2)
def leadership_transfers(cluster):
    # The rule needs five changes, and a transfer can fail on a busy machine.
    for _ in range(8):
        cluster.kvctl("leader", "transfer", f"n{cluster.leader_first()[1] + 1}", check=False)
    yield cluster.nodes


@scenario("NezhaCorruptFiles", 3)
def changed_byte_in_a_value(cluster):
    # Random bytes are stored uncompressed, so the search below finds them.
    value, source = os.urandom(3000), cluster.directory / "value"
    source.write_bytes(value)
    cluster.put("key", "--file", str(source))
    # Removes the value from the cache of the log.
    cluster.load(24, 1 << 18)
    follower = cluster.leader_first()[1]
    cluster.use(follower, TIMEOUT)
    # A repair would clear the mark.
    cluster.kvctl("gc", "pause", nodes=[follower])
    for path in (cluster.data_dir(follower) / "log").iterdir():
        with open(path, "r+b") as file:
            if (offset := file.read().find(value)) >= 0:
                file.seek(offset)
                file.write(bytes([value[0] ^ 1]))
    cluster.kvctl("get", "key", "--consistency=stale", "-wjson", nodes=[follower], check=False)
    yield [follower]


@scenario("NezhaCertificateExpires", 1)
def certificate_for_29_days(cluster):
    certificate, key = cluster.directory / "peer.pem", cluster.directory / "peer-key.pem"
    request = "req -x509 -newkey rsa:2048 -nodes -days 29 -subj /CN=n1 -addext subjectAltName=IP:127.0.0.1".split()
    subprocess.run(["openssl", *request, "-out", certificate, "-keyout", key], check=True, capture_output=True)
    cluster.restart(f"--peer-cert-file={certificate}", f"--peer-key-file={key}", f"--peer-trusted-ca-file={certificate}")
    yield [0]


def prepare_wrong_snapshot(cluster):
    """Stops a follower, so that it needs a snapshot, which lacks a key. Returns the leader, the other follower, and this one."""
    cluster.binary, cluster.prefix = ROOT / "target/debug/kvd", ("env", "NEZHA_PLANTED_BUG=snapshot-misses-last")
    # The receiver would notice that a part of the history is missing.
    cluster.options += ("--history=off",)
    cluster.stop()
    cluster.start()
    leader, follower, wrong = cluster.leader_first()
    cluster.kill(wrong)
    cluster.put("key", "value")
    cluster.kvctl("--timeout=60s", "purge", nodes=[leader, follower])
    return leader, follower, wrong


@scenario("NezhaInconsistentReplica", 3)
def one_against_two(cluster):
    *_, wrong = prepare_wrong_snapshot(cluster)
    cluster.execute(wrong)
    yield [wrong]


@scenario("NezhaReplicasDisagree", 3)
def one_against_one(cluster):
    leader, follower, wrong = prepare_wrong_snapshot(cluster)
    cluster.kill(follower)
    cluster.execute(wrong)
    yield [leader, wrong]


@scenario("NezhaDiskAlmostFull", 1)
def free_space_of_two_reserves(cluster):
    cluster.restart(f"--disk-reserve-bytes={shutil.disk_usage(cluster.directory).free // 2}")
    yield [0]


@scenario("NezhaHistoryShortened", 1)
def no_space_for_the_history(cluster):
    for _ in range(3):
        cluster.load(100, 20_000)
    cluster.restart(f"--disk-reserve-bytes={shutil.disk_usage(cluster.directory).free * 3 // 2}")
    yield [0]


@scenario("NezhaWritesRejected", 1)
def less_free_space_than_the_reserve(cluster):
    cluster.restart(f"--disk-reserve-bytes={shutil.disk_usage(cluster.directory).free * 3 // 2}")
    with cluster.writing(0):
        yield [0]


@scenario("NezhaSlowDisk", 1)
def syncs_of_one_second(cluster):
    with cluster.slow_syncs(0, 1), cluster.writing(0):
        yield [0]


@scenario("NezhaSlowCommits", 2)
def follower_with_a_blocked_disk(cluster):
    leader, follower = cluster.leader_first()
    with cluster.slow_syncs(follower, 600), cluster.writing(leader):
        yield [leader]


@scenario("NezhaMemberLags", 3)
def writes_without_a_member(cluster):
    cluster.kill(2)
    cluster.nodes = range(2)
    cluster.load(101_000, 8, threads=256)
    # Only the leader has the metric.
    yield [cluster.leader()]


def record_backup(cluster, chain, age_seconds):
    """Calls RecordBackup with a past time, so that the test need not wait for hours."""
    time_ms = int(time.time() - age_seconds) * 1000
    varint = [time_ms >> shift & 0x7F | 0x80 for shift in range(0, 35, 7)] + [time_ms >> 35]
    # The fields `chain` and `restorable_ms` in the encoding of protobuf.
    message = bytes([0x0A, len(chain), *chain, 0x18, *varint])
    url = f"{cluster.urls()[0]}/nezha.v1.BackupService/RecordBackup"
    curl = "curl --noproxy * --http2-prior-knowledge --include --header content-type:application/grpc --data-binary @-".split()

    def recorded():
        done = subprocess.run([*curl, url], input=len(message).to_bytes(5, "big") + message, capture_output=True, check=False)
        return b"grpc-status: 0" in done.stdout

    wait_for("RecordBackup", recorded)


@scenario("NezhaBackupLags", 1)
def continuous_backup_6_minutes_ago(cluster):
    record_backup(cluster, b"chain", 6 * 60)
    yield [0]


@scenario("NezhaBackupTooOld", 1)
def single_backup_26_hours_ago(cluster):
    record_backup(cluster, b"", 26 * 3600)
    yield [0]


@scenario("NezhaFailingRequests", 2)
def writes_without_a_majority(cluster):
    leader, follower = cluster.leader_first()
    cluster.kill(leader)
    with cluster.writing(follower):
        yield [follower]
