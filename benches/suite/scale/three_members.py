"""The step `three:BYTES:VALUE_BYTES`: a slow scan, a backup, a replacement and a kill during overwrites."""

import array
import collections
import json
import math
import signal
import time

from clusters import wait_for
from scale.members import NO_TIMEOUT, Step, check_exit, seconds_of
from stage import OPERATIONS, sampling
from units import parse_size

# Disk space per byte of values: three members with history and garbage, and the backup.
SPACE_FACTOR = 10
# The slow scan reads at this rate, for a fifth of the run, and ends well within kvd's --scan-lifetime.
SCAN_BYTES_PER_SECOND, SCAN_SECONDS_MAX = 2e6, 360
# Maximum number of points of a line in the plot.
POINTS = 360


class ThreeMembers(Step):
    title = "Three members during overwrites"
    node_count = 3

    def __init__(self, options, results, name, volume, size):
        super().__init__(options, results, name)
        self.size = parse_size(size)
        self.keys = parse_size(volume) // self.size
        self.memory, self.disk_bytes = options.cluster_memory, SPACE_FACTOR * parse_size(volume)
        self.seconds = 60 * options.minutes

    def measure(self):
        self.record("load", self.load_keys(self.size, self.keys))
        report, latencies = (self.members.directory / name for name in ("puts.json", "latencies.csv"))
        with (
            open(report, "w") as output,
            self.kvctl_process(*self.writer_command(latencies), stdout=output) as writer,
            sampling(self.members.stored) as space,
        ):
            events = self.run_events()
            check_exit(writer)
        result = json.loads(report.read_text())
        self.record("overwrites", self.overwrites(result))
        began = result["began_unix_us"] / 1e6
        with open(latencies) as lines:
            puts = windows_of(lines, began, self.seconds)
        events = [(name, first - began, last - began) for name, first, last in events]
        space = [(at - began, *stored) for at, stored in space]
        self.results.add("timeline", step=self.name, puts=puts, space=space, events=events)
        self.record("space", {"peak of a member, GB": max(max(stored) for _, *stored in space) / 1e9})
        if late := [name for name, _, last in events if last > self.seconds]:
            self.fail(f"the overwrites ended before these events: {', '.join(late)}; raise --minutes")
        self.phase("verification", lambda: self.verify(result["ops"], result["unknown"]))
        self.expect(self.snapshots_of_new_member(), 1, "snapshots of the new member")

    def writer_command(self, latencies):
        """The load generator repeats no put, so each failure of the Rust client counts."""
        properties = OPERATIONS["overwrite"][2] | {
            "recordcount": self.keys,
            "fieldcount": 1,
            "fieldlength": self.size,
            "threadcount": self.options.clients,
            "target": math.ceil(self.options.overwrite_rate / self.size),
            "maxexecutiontime": self.seconds,
            "measurementtype": "raw",
            "measurement.raw.output_file": latencies,
            # The latency of a put includes its wait behind a stall.
            "measurement.interval": "intended",
        }
        return [
            "bench",
            "ycsb",
            "run",
            "--json",
            "--allow-failures",
            *(f"-p{n}={v}" for n, v in properties.items()),
        ]

    def run_events(self):
        """Starts each event at its share of the run, or after the previous one. Returns their Unix times."""
        began, events = time.time(), []
        for share, name, event in [
            (0.1, "slow scan", self.slow_scan),
            (0.35, "backup", self.backup),
            (0.55, "replacement", self.replace_follower),
            (0.8, "leader killed", self.kill_leader),
        ]:
            time.sleep(max(0, began + share * self.seconds - time.time()))
            self.members.check_running()
            first = time.time()
            self.phase(name, event)
            events.append((name, first, time.time()))
        return events

    def slow_scan(self):
        seconds = min(self.seconds / 5, SCAN_SECONDS_MAX)
        limit = min(self.keys, math.ceil(seconds * SCAN_BYTES_PER_SECOND / self.size))
        began, count = time.monotonic(), 0
        for count, _ in enumerate(self.rows("--limit", limit), 1):
            time.sleep(max(0, began + seconds * count / limit - time.monotonic()))
        self.expect(count, limit, "rows of the slow scan")
        return {"seconds": time.monotonic() - began, "rows": count}

    def backup(self):
        file = self.members.directory / "scale.nzb"
        seconds = seconds_of(self.kvctl, "backup", "save", file)
        size = file.stat().st_size
        self.kvctl("backup", "verify", file)
        file.unlink()
        return {"seconds": seconds, "GB": size / 1e9, "MB/s": size / 1e6 / seconds}

    def replace_follower(self):
        leader = self.members.leader()
        node = (leader + 1) % self.node_count
        self.remove_member(node)
        log = self.members.directory / f"n{node + 1}.log"
        log.rename(log.with_stem("removed"))
        # Otherwise, the new member could catch up from the log.
        self.kvctl("purge", "--cluster")
        began = time.monotonic()
        self.add_member(node, leader)
        wait_for("the promotion", lambda: self.kvctl("member", "promote", f"n{node + 1}"), NO_TIMEOUT)
        return {
            "seconds until it votes": time.monotonic() - began,
            "snapshots": self.snapshots_of_new_member(),
        }

    def snapshots_of_new_member(self):
        """Also counts the transfers that did not complete."""
        logs = (self.members.directory / f"n{node + 1}.log" for node in self.members.join_options)
        return sum(log.read_bytes().count(b"receiving a snapshot") for log in logs)

    def kill_leader(self):
        members, leader = self.members, self.members.leader()
        members.signal(leader, signal.SIGKILL)
        election = seconds_of(members.wait_serving, (leader + 1) % self.node_count)
        members.execute(leader)
        return {
            "seconds until a get succeeds": election,
            "restart, s": seconds_of(members.wait_serving, leader),
        }

    def overwrites(self, result):
        if result["failed"]:
            self.fail(f"overwrites failed: {result['errors']}")
        latency = result["operations"]["UPDATE"]["latency_us"]
        return {
            "acknowledged": result["ops"],
            "failed": result["failed"],
            "MB/s": result["ops_per_second"] * self.size / 1e6,
            "p99, ms": latency["p99"] / 1000,
            "slowest, ms": latency["max"] / 1000,
        }

    def verify(self, acknowledged, unknown):
        """Checks the number of applied puts, the bytes of each value, and that all members are equal."""
        # Without writes, all members would sort at full speed, and take the shared cores from these reads.
        self.kvctl("gc", "pause")
        # The version of a key counts its puts, so a lost or a repeated put changes the sum.
        applied = sum(row["version"] for row in self.rows("--keys-only")) - self.keys
        if not acknowledged <= applied <= acknowledged + unknown:
            self.fail(f"the store has {applied:,} overwrites, but {acknowledged:,} were acknowledged")
        each_key = {"requestdistribution": "sequential", "operationcount": self.keys, "warmup": 0}
        gets = self.load(
            self.members, "get", self.size, self.options.clients, NO_TIMEOUT, self.keys, **each_key
        )
        self.expect(gets["ops"], self.keys, "verified values")
        replicas = self.kvctl("check", "replicas")["replicas"]
        return {"applied overwrites": applied, "correct values": gets["ops"], "equal members": len(replicas)}


def windows_of(lines, began, seconds):
    """Returns time, puts per second and p99 (ms) of each window, from the raw latencies of YCSB."""
    width = math.ceil(seconds / POINTS)
    windows = collections.defaultdict(lambda: array.array("Q"))
    for line in lines:
        if line.startswith("UPDATE,"):
            _, ended_ms, latency_us = line.split(",")
            windows[(int(ended_ms) / 1000 - began) // width].append(int(latency_us))
    return [
        ((at + 0.5) * width, len(found) / width, found[len(found) * 99 // 100] / 1000 if found else None)
        for at, found in enumerate(sorted(windows[at]) for at in range(int(seconds // width)))
    ]
