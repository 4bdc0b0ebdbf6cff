"""Injects the faults that the documentation promises to tolerate into a cluster of containers under load.

The test runs the three nodes of compose.yaml on small disks. `nezha-jepsen attend` runs the clients: four clients
write new keys without a pause, with a timeout of one second, and a dozen read, write, compare and scan a few keys. After
each fault, it reads all data from every member and checks the complete history: no acknowledged value is lost, and all
responses are linearizable. The tests continue on the same cluster.
"""

import contextlib
import json
import os
import re
import shutil
import threading
import time

import pytest

from clusters import ROOT, Failed, say, wait_for
from e2e.deploy import hardening
from e2e.deploy.docker import Attendant, Cluster, Disks, docker, inspect
from e2e.support import expect, on_failure, run

pytestmark = [pytest.mark.needs("root", "docker"), pytest.mark.usefixtures("images")]

PROJECT, SUBNET, FIRST_PORT = "nezha-test", "10.239.80.0/24", 18679
# images.sh builds them.
IMAGE, NEXT_IMAGE = "nezha:test", "nezha:test-next"
DISK_MIB = 1024
# Maximum time without an acknowledged write in milliseconds: after a crash or pause of the leader, and after
# other faults.
CRASH_MS, OTHER_MS = 3000, 10_000


class Stalls(threading.Thread):
    """Measures for how long the machine completes no sync. All members share its disk with builds and other tests."""

    # A shorter wait is normal on a busy machine.
    SECONDS_MIN = 1

    def __init__(self, file):
        super().__init__(daemon=True)
        self.file, self.seconds, self.lock, self.ended = file, 0, threading.Lock(), threading.Event()

    def run(self):
        with open(self.file, "wb", buffering=0) as file:
            while not self.ended.is_set():
                with self.lock:
                    began = time.monotonic()
                    time.sleep(0.1)
                    file.write(b".")
                    os.fdatasync(file.fileno())
                    took = time.monotonic() - began
                    self.seconds += took if took >= self.SECONDS_MIN else 0
                # Lets `total_ms` take the lock.
                time.sleep(0.001)

    def total_ms(self):
        """Waits for the end of a running stall, and returns the duration of all stalls so far."""
        with self.lock:
            return round(self.seconds * 1000)


class Loaded:
    """A cluster under load."""

    def __init__(self, directory):
        self.directory = directory
        self.disks = Disks(directory, ["n1", "n2", "n3", "n4"], DISK_MIB)
        self.cluster = Cluster(PROJECT, IMAGE, SUBNET, FIRST_PORT, directory / "compose.json")
        self.backup = directory / "backup"
        self.cluster.env["NEZHA_BACKUP"] = str(self.backup)
        self.attendant = None
        self.stalls, self.stalled_before_ms = Stalls(directory / "stalls"), 0

    def make(self):
        self.cluster.down()
        self.disks.make()
        self.stalls.start()
        volume = lambda device: {"driver": "local", "driver_opts": {"type": "ext4", "device": device}}
        more = {
            # A short interval, because the test waits for Docker's health status.
            "services": {node: {"healthcheck": {"interval": "2s"}} for node in self.disks.files},
            "volumes": {name: volume(device) for name, device in self.disks.devices.items()},
        }
        (self.directory / "compose.json").write_text(json.dumps(more, indent=1))

    def unmake(self):
        self.stalls.ended.set()
        if self.attendant:
            self.attendant.end()
        self.cluster.down()
        self.disks.remove()
        shutil.rmtree(self.backup, ignore_errors=True)

    def check(self):
        """Checks that no acknowledged write is lost, all responses were correct, and all members have the same data."""
        members = ",".join(f"{node}={node}:7379" for node in self.cluster.nodes)
        found = self.attendant.order("check", members)
        expect(not found["findings"], "findings:\n  " + "\n  ".join(found["findings"][:20]))
        expect(not found["undecided"], f"undecided: {found['undecided'][:5]}")
        counts = found["counts"]
        expect(counts["of these without a final read"] == 0 and counts["acknowledged writes lost"] == 0, counts)
        self.cluster.kvctl("check", "replicas")
        return counts["keys with an acknowledged write"]

    def serves_within(self, name, limit_ms):
        """Checks and returns the longest time since the mark in which a client had no acknowledged write. A failure
        also reports for how long the machine has stalled."""
        found, stalled_ms = self.attendant.order("outage"), self.stalls.total_ms() - self.stalled_before_ms
        if stalled_ms:
            say(f"{name}: the machine has stalled for {stalled_ms} ms")
        if found["longest_ms"] > limit_ms:
            # CI keeps only the end of the output.
            logs = []
            for node in self.cluster.nodes:
                with contextlib.suppress(Failed):
                    lines = self.cluster.logs(node, 400).splitlines()
                    logs += [f"{line[11:200]} ({node})" for line in lines if re.search("leader changed|no leader|disk|reachable", line)]
            raise Failed(f"{name}: {found['longest_ms']} ms without an acknowledged write, limit {limit_ms} ms, machine stalled "
                         f"for {stalled_ms} ms; rejected: {found['failed']}; logs: {sorted(logs)[-25:]}")  # fmt: skip
        return found["longest_ms"]

    def mark(self):
        self.stalled_before_ms = self.stalls.total_ms()
        self.attendant.order("mark")

    def fault(self, name, limit_ms, inject, heal=None, hold=3.0):
        """Injects a fault for `hold` seconds, heals the cluster, and runs all checks."""
        self.mark()
        inject()
        time.sleep(hold)
        hurt = self.serves_within(name, limit_ms)
        if heal:
            heal()
        self.cluster.wait_healthy()
        both = self.serves_within(f"{name}, including the recovery", limit_ms)
        keys = self.check()
        say(f"{name}: at most {hurt} ms without an acknowledged write, {both} ms including the recovery; "
                 f"all {keys} keys with acknowledged writes exist")  # fmt: skip

    def start(self):
        began = time.monotonic()
        self.cluster.compose("up", "--detach", "n1", "n2", "n3")
        up = time.monotonic() - began
        # This write waits for a leader.
        self.cluster.kvctl("put", "first", "write", "--timeout", "60s", via="n1", timeout=90)
        first = time.monotonic() - began
        self.cluster.wait_healthy()
        for node in self.cluster.nodes:
            self.cluster.wait_docker_says(node, "healthy", 20)
        say(f"started: containers after {up:.1f} s, first acknowledged write after {first:.1f} s")
        self.attendant = Attendant(self.cluster, IMAGE, self.directory)
        self.mark()
        time.sleep(3)
        say(f"no fault: at most {self.serves_within('no fault', CRASH_MS)} ms without an acknowledged write")


@pytest.fixture(scope="module")
def loaded(request):
    directory = ROOT / "target/cluster-test"
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "history.jsonl").unlink(missing_ok=True)
    loaded = Loaded(directory)

    def print_logs():
        for node in loaded.cluster.nodes:
            with contextlib.suppress(Failed):
                print(f"--- end of the log of {node}\n{loaded.cluster.logs(node)}")

    try:
        with on_failure(request, print_logs):
            loaded.make()
            loaded.start()
            yield loaded
    finally:
        loaded.unmake()


def test_hardened(loaded):
    libraries = hardening.check_image(IMAGE)
    say(f"the image contains two programs and {len(libraries)} libraries")
    for node in loaded.cluster.nodes:
        hardening.check_container(loaded.cluster, node)
    hardening.check_networks(loaded.cluster, IMAGE)
    say("all containers are hardened and have no shell; clients cannot connect to the peer port")


def test_kill(loaded):
    leader = loaded.cluster.leader()
    id = loaded.cluster.id(leader)
    kill, start = (lambda: docker("kill", id)), (lambda: docker("start", id))
    loaded.fault("the leader's container is killed", CRASH_MS, kill, start)


def test_crash(loaded):
    """Kills the process and not the container, which must restart automatically."""
    leader = loaded.cluster.leader()
    restarts = lambda: inspect(loaded.cluster.id(leader))["RestartCount"]
    before = restarts()
    pid = inspect(loaded.cluster.id(leader))["State"]["Pid"]
    loaded.fault("the leader's process is killed", CRASH_MS, lambda: run("kill", "-KILL", pid))
    expect(restarts() == before + 1, f"{leader} did not restart automatically")


def test_pause(loaded):
    id = loaded.cluster.id(loaded.cluster.leader())
    pause, unpause = (lambda: docker("pause", id)), (lambda: docker("unpause", id))
    loaded.fault("the leader's container is paused", CRASH_MS, pause, unpause, hold=5)


@pytest.mark.parametrize("networks", [("peers",), ("peers", "clients"), ("clients",)], ids="-".join)
def test_cut_off(loaded, networks):
    leader = loaded.cluster.leader()
    addresses = {}

    def cut():
        for network in networks:
            addresses[network] = loaded.cluster.disconnect(leader, network)

    def heal():
        if networks == ("peers",):
            # The node runs and accepts connections, but cannot serve linearizable reads.
            loaded.cluster.wait_docker_says(leader, "unhealthy", 30)
        for network in networks:
            loaded.cluster.connect(leader, network, addresses[network])

    names = {("peers",): "the members' network", ("clients",): "the clients' network"}
    # The node gets a new address. Members need time to detect by pings that their connections to the old
    # one are dead.
    hold = 9.0 if networks == ("clients",) else 3.0
    loaded.fault(f"the leader is disconnected from {names.get(networks, 'both networks')}", OTHER_MS, cut, heal, hold)


def fill_disk(loaded, node, name):
    """Fills the disk of a node completely."""
    ballast = loaded.cluster.volume_path(node) / "ballast"

    def fill():
        # Gc may free space between the end of dd and the check.
        for _ in range(10):
            run("dd", "if=/dev/zero", f"of={ballast}", "bs=1M", "oflag=append", "conv=notrunc", check=False)
            left = shutil.disk_usage(ballast.parent).free
            if left < 1 << 20:
                return
        raise Failed(f"the disk of {node} is not full: {left} bytes free")

    loaded.fault(name, OTHER_MS, fill, ballast.unlink, hold=6)


def test_fill_follower(loaded):
    fill_disk(loaded, loaded.cluster.followers()[0], "a follower's disk is full")


def test_fill_leader(loaded):
    fill_disk(loaded, loaded.cluster.leader(), "the leader's disk is full")


def test_replace(loaded):
    """Deletes the volume of a member. The member must not start under its old name, and a new member replaces it."""
    lost, new = loaded.cluster.followers()[-1], "n4"

    def lose():
        docker("rm", "--force", loaded.cluster.id(lost))
        docker("volume", "rm", loaded.cluster.network(lost))
        loaded.disks.format(lost)
        loaded.cluster.nodes.remove(lost)
        loaded.cluster.compose("up", "--detach", "--no-deps", lost)
        wait_for(f"{lost} refuses to start", lambda: inspect(loaded.cluster.id(lost))["RestartCount"] > 0, 30)
        expect("kvctl member remove" in loaded.cluster.logs(lost), loaded.cluster.logs(lost))
        docker("rm", "--force", loaded.cluster.id(lost))

    def replace():
        loaded.cluster.kvctl("member", "remove", lost)
        addresses = ["--peer-addr", f"{new}.peers:7380", "--client-addr", f"{new}:7379"]
        loaded.cluster.kvctl("member", "add", new, *addresses, "--no-wait")
        loaded.cluster.compose("--profile", "spare", "up", "--detach", "--no-deps", new)
        promoted = lambda: loaded.cluster.kvctl("member", "promote", new, check=False).returncode == 0
        wait_for(f"{new} is a voter", promoted, 40)
        loaded.cluster.nodes.append(new)

    loaded.fault(f"a member's volume is lost, and {new} replaces the member", OTHER_MS, lose, replace)
    ids = {member["name"]: member["id"] for member in loaded.cluster.status()["members"]}
    expect(ids[new] == 4 and lost not in ids, f"members {ids}")


def test_roll(loaded):
    """Upgrades the members one after another, the leader last."""
    version = inspect(NEXT_IMAGE)["Config"]["Labels"]["org.opencontainers.image.version"]
    before = {member["version"] for member in loaded.cluster.status()["members"]}
    expect(version not in before, f"{NEXT_IMAGE} has the same version as the running members: {version}")

    def roll():
        for node in loaded.cluster.followers() + [loaded.cluster.leader()]:
            loaded.cluster.compose("--profile", "spare", "up", "--detach", "--no-deps", node, image=NEXT_IMAGE)
            loaded.cluster.wait_healthy()

    loaded.fault(f"rolling upgrade to {version}", OTHER_MS, roll, hold=1)
    after = {member["name"]: member["version"] for member in loaded.cluster.status()["members"]}
    expect(set(after.values()) == {version}, f"versions after the rolling upgrade: {after}")
    loaded.cluster.env["NEZHA_IMAGE"] = NEXT_IMAGE


def test_stop_and_start(loaded):
    """Stops and starts all members at once. Measures the time from the start, because no member serves clients before."""
    loaded.cluster.compose("stop", *loaded.cluster.nodes)
    codes = {node: inspect(loaded.cluster.id(node))["State"]["ExitCode"] for node in loaded.cluster.nodes}
    expect(not any(codes.values()), f"exit codes after the stop: {codes}")
    ids = [loaded.cluster.id(node) for node in loaded.cluster.nodes]
    loaded.fault("all are stopped and started", OTHER_MS, lambda: docker("start", *ids))


def test_back_up(loaded):
    """Runs the continuous backup under load. docs/using/quickstart.md tests the restore."""
    shutil.rmtree(loaded.backup, ignore_errors=True)
    run("install", "-d", "-m", "0700", "-o", hardening.USER, loaded.backup)
    loaded.cluster.compose("--profile", "backup", "up", "--detach", "backup")
    wait_for("a snapshot in the backup", lambda: "saved a snapshot" in loaded.cluster.logs("backup"), 180)
    hardening.check_container(loaded.cluster, "backup", "kvctl", "/backup", "bind")
    verified = loaded.cluster.kvctl("backup", "verify", "/backup", via="backup").stdout.strip()
    say(f"the container of the backup is hardened; {verified}")


def test_the_containers_of_the_replacement_and_the_upgrade_are_hardened(loaded):
    for node in loaded.cluster.nodes:
        hardening.check_container(loaded.cluster, node)
