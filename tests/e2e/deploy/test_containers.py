#!/usr/bin/env python3
"""Injects the faults that the documentation promises to tolerate into a cluster of containers under load.

The test runs the three nodes of deploy/compose.yaml on small disks. `nezha-jepsen attend` runs the clients: four clients
write new keys without a pause, with a timeout of one second, and a dozen read, write, compare and scan a few keys. After
each fault, it reads all data from every member and checks the complete history: no acknowledged value is lost, and all
responses are linearizable. See --help, and `make test ONLY=containers`.
"""

import argparse
import contextlib
import json
import random
import shutil
import sys
import time

import hardening
from engine import ROOT, Attendant, Cluster, Disks, Failed, docker, inspect, require, run, until

PROJECT, SUBNET = "nezha-test", "10.239.80.0/24"
DISK_MIB = 1024
# Maximum time without an acknowledged write in milliseconds: after a crash or pause of the leader, and after
# other faults.
CRASH_MS, OTHER_MS = 3000, 10_000


class Test:
    def __init__(self, options, directory):
        self.image, self.next_image = options.image, options.next_image
        self.seed, self.pick = options.seed, options.pick
        self.directory = directory
        self.disks = Disks(directory, ["n1", "n2", "n3", "n4"], DISK_MIB)
        self.cluster = Cluster(PROJECT, self.image, SUBNET, directory / "compose.json")
        self.backup = directory / "backup"
        self.cluster.env["NEZHA_BACKUP"] = str(self.backup)
        self.attendant = None
        self.figures = {}
        self.began = time.monotonic()

    def say(self, text):
        print(f"[{time.monotonic() - self.began:5.0f} s] {text}", flush=True)

    # Before and after

    def make(self):
        self.cluster.down()
        self.disks.make()
        volume = lambda device: {"driver": "local", "driver_opts": {"type": "ext4", "device": device}}
        more = {
            # A short interval, because the test waits for Docker's health status.
            "services": {node: {"healthcheck": {"interval": "2s"}} for node in self.disks.files},
            "volumes": {name: volume(device) for name, device in self.disks.devices.items()},
        }
        (self.directory / "compose.json").write_text(json.dumps(more, indent=1))

    def unmake(self):
        if self.attendant:
            self.attendant.end()
        self.cluster.down()
        self.disks.remove()
        shutil.rmtree(self.backup, ignore_errors=True)

    # Checks after each fault

    def check(self):
        """Checks that no acknowledged write is lost, all responses were correct, and all members have the same data."""
        members = ",".join(f"{node}={node}:7379" for node in self.cluster.nodes)
        found = self.attendant.order("check", members)
        require(not found["findings"], "findings:\n  " + "\n  ".join(found["findings"][:20]))
        require(not found["undecided"], f"undecided: {found['undecided'][:5]}")
        counts = found["counts"]
        require(counts["of these without a final read"] == 0 and counts["acknowledged writes lost"] == 0, counts)
        self.cluster.kvctl("check", "replicas")
        return counts["keys with an acknowledged write"]

    def serves_within(self, name, limit_ms, since=None):
        """Checks and returns the longest time since the mark in which a client had no acknowledged write."""
        found = self.attendant.order("outage")
        self.figures[name] = found["longest_ms"]
        if found["longest_ms"] > limit_ms:
            raise Failed(f"{name}: {found['longest_ms']} ms without an acknowledged write, limit {limit_ms} ms; "
                         f"rejected: {found['failed']}")  # fmt: skip
        return found["longest_ms"]

    def fault(self, name, limit_ms, inject, heal=None, hold=3.0):
        """Injects a fault for `hold` seconds, heals the cluster, and runs all checks."""
        self.attendant.order("mark")
        inject()
        time.sleep(hold)
        hurt = self.serves_within(name, limit_ms)
        if heal:
            heal()
        self.cluster.wait_healthy()
        both = self.serves_within(f"{name}, including the recovery", limit_ms)
        keys = self.check()
        self.say(f"{name}: at most {hurt} ms without an acknowledged write, {both} ms including the recovery; "
                 f"all {keys} keys with acknowledged writes exist")  # fmt: skip

    # Faults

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
        self.figures["start to first acknowledged write"] = round(first * 1000)
        self.say(f"started: containers after {up:.1f} s, first acknowledged write after {first:.1f} s")
        self.attendant = Attendant(self.cluster, self.image, self.directory)
        self.attendant.order("mark")
        time.sleep(3)
        self.say(f"no fault: at most {self.serves_within('no fault', CRASH_MS)} ms without an acknowledged write")

    def hardened(self):
        libraries = hardening.check_image(self.image)
        self.say(f"the image contains two programs and {len(libraries)} libraries")
        for node in self.cluster.nodes:
            hardening.check_container(self.cluster, node)
        hardening.check_networks(self.cluster, self.image)
        self.say("all containers are hardened and have no shell; clients cannot connect to the peer port")

    def kill(self):
        leader = self.cluster.leader()
        id = self.cluster.id(leader)
        kill, start = (lambda: docker("kill", id)), (lambda: docker("start", id))
        self.fault("the leader's container is killed", CRASH_MS, kill, start)

    def crash(self):
        """Kills the process and not the container, which must restart automatically."""
        leader = self.cluster.leader()
        restarts = lambda: inspect(self.cluster.id(leader))["RestartCount"]
        before = restarts()
        pid = inspect(self.cluster.id(leader))["State"]["Pid"]
        self.fault("the leader's process is killed", CRASH_MS, lambda: run("kill", "-KILL", pid))
        require(restarts() == before + 1, f"{leader} did not restart automatically")

    def pause(self):
        id = self.cluster.id(self.cluster.leader())
        pause, unpause = (lambda: docker("pause", id)), (lambda: docker("unpause", id))
        self.fault("the leader's container is paused", CRASH_MS, pause, unpause, hold=5)

    def cut_off(self, *networks):
        leader = self.cluster.leader()
        addresses = {}

        def cut():
            for network in networks:
                addresses[network] = self.cluster.disconnect(leader, network)

        def heal():
            if networks == ("peers",):
                # The node runs and accepts connections, but cannot serve linearizable reads.
                self.cluster.wait_docker_says(leader, "unhealthy", 30)
            for network in networks:
                self.cluster.connect(leader, network, addresses[network])

        names = {("peers",): "the members' network", ("clients",): "the clients' network"}
        # The node gets a new address. Members need time to detect by pings that their connections to the old
        # one are dead.
        hold = 9.0 if networks == ("clients",) else 3.0
        self.fault(f"the leader is disconnected from {names.get(networks, 'both networks')}", OTHER_MS, cut, heal, hold)

    def fill(self, node, name):
        """Fills the disk of a node completely."""
        ballast = self.cluster.volume_path(node) / "ballast"

        def fill():
            run("dd", "if=/dev/zero", f"of={ballast}", "bs=1M", check=False)
            left = shutil.disk_usage(ballast.parent).free
            require(left < 1 << 20, f"the disk of {node} is not full: {left} bytes free")

        self.fault(name, OTHER_MS, fill, ballast.unlink, hold=6)

    def fill_follower(self):
        self.fill(self.cluster.followers()[0], "a follower's disk is full")

    def fill_leader(self):
        self.fill(self.cluster.leader(), "the leader's disk is full")

    def replace(self):
        """Deletes the volume of a member. The member must not start under its old name, and a new member replaces it."""
        lost, new = self.cluster.followers()[-1], "n4"

        def lose():
            docker("rm", "--force", self.cluster.id(lost))
            docker("volume", "rm", self.cluster.network(lost))
            self.disks.format(lost)
            self.cluster.nodes.remove(lost)
            self.cluster.compose("up", "--detach", "--no-deps", lost)
            until(f"{lost} refuses to start", 30, lambda: inspect(self.cluster.id(lost))["RestartCount"] > 0)
            require("kvctl member remove" in self.cluster.logs(lost), self.cluster.logs(lost))
            docker("rm", "--force", self.cluster.id(lost))

        def replace():
            self.cluster.kvctl("member", "remove", lost)
            addresses = ["--peer-addr", f"{new}.peers:7380", "--client-addr", f"{new}:7379"]
            self.cluster.kvctl("member", "add", new, *addresses, "--no-wait")
            self.cluster.compose("--profile", "spare", "up", "--detach", "--no-deps", new)
            promoted = lambda: self.cluster.kvctl("member", "promote", new, check=False).returncode == 0
            until(f"{new} is a voter", 40, promoted)
            self.cluster.nodes.append(new)

        self.fault(f"a member's volume is lost, and {new} replaces the member", OTHER_MS, lose, replace)
        ids = {member["name"]: member["id"] for member in self.cluster.status()["members"]}
        require(ids[new] == 4 and lost not in ids, f"members {ids}")

    def roll(self):
        """Upgrades the members one after another, the leader last."""
        version = inspect(self.next_image)["Config"]["Labels"]["org.opencontainers.image.version"]
        before = {member["version"] for member in self.cluster.status()["members"]}
        require(version not in before, f"{self.next_image} has the same version as the running members: {version}")

        def roll():
            for node in self.cluster.followers() + [self.cluster.leader()]:
                self.cluster.compose("--profile", "spare", "up", "--detach", "--no-deps", node, image=self.next_image)
                self.cluster.wait_healthy()

        self.fault(f"rolling upgrade to {version}", OTHER_MS, roll, hold=1)
        after = {member["name"]: member["version"] for member in self.cluster.status()["members"]}
        require(set(after.values()) == {version}, f"versions after the rolling upgrade: {after}")
        self.cluster.env["NEZHA_IMAGE"] = self.next_image

    def stop_and_start(self):
        """Stops and starts all members at once. Measures the time from the start, because no member serves clients before."""
        self.cluster.compose("stop", *self.cluster.nodes)
        codes = {node: inspect(self.cluster.id(node))["State"]["ExitCode"] for node in self.cluster.nodes}
        require(not any(codes.values()), f"exit codes after the stop: {codes}")
        ids = [self.cluster.id(node) for node in self.cluster.nodes]
        self.fault("all are stopped and started", OTHER_MS, lambda: docker("start", *ids))

    def back_up(self):
        """Runs the continuous backup under load. docs/using/quickstart.md tests the restore."""
        shutil.rmtree(self.backup, ignore_errors=True)
        run("install", "-d", "-m", "0700", "-o", hardening.USER, self.backup)
        self.cluster.compose("--profile", "backup", "up", "--detach", "backup")
        until("a snapshot in the backup", 180, lambda: "saved a snapshot" in self.cluster.logs("backup"))
        hardening.check_container(self.cluster, "backup", "kvctl", "/backup", "bind")
        verified = self.cluster.kvctl("backup", "verify", "/backup", via="backup").stdout.strip()
        self.say(f"the container of the backup is hardened; {verified}")

    def run(self):
        self.make()
        self.start()
        self.hardened()
        faults = [
            self.kill,
            self.crash,
            self.pause,
            lambda: self.cut_off("peers"),
            lambda: self.cut_off("peers", "clients"),
            lambda: self.cut_off("clients"),
            self.fill_follower,
            self.fill_leader,
        ]
        for fault in random.Random(self.seed).sample(faults, self.pick or len(faults)):
            fault()
        self.replace()
        self.roll()
        self.stop_and_start()
        self.back_up()
        # Some containers are new: those of the replacement and of the upgrade.
        for node in self.cluster.nodes:
            hardening.check_container(self.cluster, node)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--image", default="nezha:test", help="image of the nodes (%(default)s)")
    parser.add_argument("--next-image", default="nezha:test-next", help="image for the rolling upgrade (%(default)s)")
    parser.add_argument("--pick", type=int, metavar="N", help="run only N of the first eight faults")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="order of the faults (default: random)")
    parser.add_argument("--keep", action="store_true", help="keep the containers running after a failure")
    options = parser.parse_args()
    directory = ROOT / "target/cluster-test"
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "history.jsonl").unlink(missing_ok=True)
    print(f"seed {options.seed}", flush=True)
    test = Test(options, directory)
    failure = None
    try:
        test.run()
    except (Failed, KeyboardInterrupt) as error:
        failure = error
        for node in test.cluster.nodes:
            with contextlib.suppress(Failed):
                print(f"--- end of the log of {node}\n{test.cluster.logs(node)}", file=sys.stderr)
    if not (failure and options.keep):
        test.unmake()
    (directory / "figures.json").write_text(json.dumps(test.figures, indent=1))
    if failure:
        print(f"\nFAILED: {failure!r}\n{failure}", file=sys.stderr)
        return 1
    print(f"\ncluster test passed in {time.monotonic() - test.began:.0f} s; figures: {directory}/figures.json")
    return 0


if __name__ == "__main__":
    sys.exit(main())
