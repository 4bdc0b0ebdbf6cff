"""Measures what three members hold, and what a read replica adds. Prints each result as a row of a Markdown table."""

import argparse
import base64
import itertools
import json
import pathlib
import shutil
import signal
import socket
import statistics
import struct
import subprocess
import time

import wire
from clusters import ROOT, Failed, cpu_seconds, die_with_parent, proc_value, run_script, say, wait_for
from e2e.servers import Nezha
from units import GIB, KIB, MIB, number

VALUE_BYTES = KIB
LOAD_CLIENTS = 1024
# Time limit of a start, a list or a catch-up, in seconds.
STEP_LIMIT = 3600
# Settings of the measurement of a read replica, which is the fourth node.
REPLICA, SMALL_KEYS, CLIENTS, TURNS = 3, 10_000, 64, 3
# The type of an HTTP/2 frame, and an increment that suffices for one turn.
WINDOW_UPDATE, WINDOW_BYTES = 8, 2 * GIB - MIB


class Group(Nezha):
    """Three voters, and free ports for a read replica."""

    def __init__(self, options):
        super().__init__(options.bin_dir.resolve() / "kvd", options.work_dir.resolve() / "capacity", REPLICA + 1)
        self.nodes = range(REPLICA)
        self.options = ["--auto-membership", f"--scan-lifetime={STEP_LIMIT}s"]

    def command(self, node):
        return super().command(node) + (["--read-replica"] if node == REPLICA else [])

    def pids(self):
        return [process.pid for process in self.processes if process]

    def cpu_of(self, node):
        return cpu_seconds(self.processes[node].pid) if self.processes[node] else 0

    def kvctl(self, *words, read=json.load):
        """Runs kvctl, and returns the result of `read` for its output."""
        command = [pathlib.Path(self.binary).with_name("kvctl"), "--endpoints", ",".join(self.endpoints()), *words]
        with subprocess.Popen(command, stdout=subprocess.PIPE, preexec_fn=die_with_parent) as process:
            result = read(process.stdout) if process.stdout.peek(1) else None
        if process.returncode:
            raise Failed(f"kvctl {' '.join(words)}: exit code {process.returncode}\n{self.log_tails()}")
        return result

    def ycsb(self, phase, keys, clients, **properties):
        properties |= {"recordcount": keys, "threadcount": clients, "fieldcount": 1, "fieldlength": VALUE_BYTES}
        return self.kvctl("bench", "ycsb", phase, "--json", *(f"-p{name}={value}" for name, value in properties.items()))

    def load(self, keys, **properties):
        """Puts the keys in random order, and returns the seconds."""
        retries = {"core_workload_insertion_retry_limit": 100, "core_workload_insertion_retry_interval": 0.1}
        result = self.ycsb("--load", keys, LOAD_CLIENTS, **retries, **properties)
        expect_keys(result["ops"], keys, "the load")
        return result["seconds"]

    def all_keys(self, node, **options):
        """Calls etcd's Range for all keys."""
        return self.request(node, "/v3/kv/range", {"key": "AA==", "range_end": "AA==", **options}, STEP_LIMIT)

    def start_nodes(self, nodes):
        """Starts nodes, and returns the seconds until each has its final role and serves a linearizable get."""
        began = time.monotonic()
        for node in nodes:
            self.execute(node)

        def serves(node):
            is_learner = self.statuses([node])[node].get("isLearner", False)
            return is_learner == (node == REPLICA) and self.request(node, "/v3/kv/range", {"key": "AA=="})

        # The second call checks the role after the node has applied the membership.
        wait_for("the started nodes", lambda: all(serves(node) and serves(node) for node in nodes), STEP_LIMIT, 0.1)
        return time.monotonic() - began

    def memory(self, field="VmRSS:"):
        self.check_running()
        return max(proc_value(pid, "status", field) for pid in self.pids()) * KIB


def expect_keys(found, expected, what):
    if found != expected:
        raise Failed(f"{what} has {found:,} keys, expected {expected:,}")


def row(*cells):
    print(f"| {' | '.join(cells)} |", flush=True)


def header(*cells):
    print()
    row(*cells)
    print("|---" * len(cells) + "|", flush=True)


def size(count):
    return f"{count / GIB:.1f} GiB" if count >= GIB else f"{count / MIB:.0f} MiB"


def count_lines(stream):
    return int(subprocess.run(["wc", "-l"], stdin=stream, capture_output=True, check=True).stdout) + stream.read().count(b"\n")


def measure_group(group, options):
    keys = options.keys

    def timed(seconds):
        return f"{seconds:,.1f} s ({keys / seconds:,.0f} keys/s)"

    header(f"{keys:,} keys of 1 KiB", "Result")
    row("Load", timed(group.load(keys, **{"status": "true", "status.interval": 20})))
    say(f"waited {group.wait_idle(1, options.settle)} s of at most {options.settle} s for idle members")
    row("Memory of a member after the load", f"{size(group.memory())} (peak {size(group.memory('VmHWM:'))})")
    row("Disk space of a member", size(max(group.stored())))

    for node in group.nodes:
        group.signal(node, signal.SIGKILL)
    row("Start of all members after SIGKILL", f"{group.start_nodes(group.nodes):.1f} s")

    cpu, began = group.cpu_seconds(), time.monotonic()
    expect_keys(group.kvctl("scan", "-w", "jsonl", read=count_lines) or 0, keys, "the list")
    row("List of all keys with values", f"{timed(time.monotonic() - began)}, {group.cpu_seconds() - cpu:.1f} s of server CPU")
    row("Memory of a member after the list", size(group.memory()))

    follower = (group.leader() + 1) % len(group.nodes)
    group.signal(follower, signal.SIGKILL)
    shutil.rmtree(group.data_dir(follower))
    seconds = group.start_nodes([follower])
    has_snapshot = b"received a snapshot" in (group.directory / f"n{follower + 1}.log").read_bytes()
    row("Catch-up of a member that replaces a follower", f"{timed(seconds)}, from {'a snapshot' if has_snapshot else 'the log'}")
    expect_keys(int(group.all_keys(follower, count_only=True, serializable=True).get("count", 0)), keys, "the new member")


def run_gets(port, keys, seconds):
    """Keeps CLIENTS linearizable gets of the etcd API in flight at one member. Returns the number of gets.

    kvctl cannot replace this client, because it sends linearizable reads to the leader.
    """
    headers = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.KV/Range", "content-type": "application/grpc"}
    # HPACK literals without indexing.
    block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items()).encode()
    bodies = itertools.cycle(struct.pack(">BI", 0, len(body)) + body for body in (wire.field(1, key) for key in keys))
    output = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + wire.frame(wire.SETTINGS, 0, 0)
    output += wire.frame(WINDOW_UPDATE, 0, 0, WINDOW_BYTES.to_bytes(4))
    # `in_flight` has the bytes that each open stream has received.
    in_flight, frames, count, deadline = {}, bytearray(), 0, time.monotonic() + seconds
    with socket.create_connection(("127.0.0.1", port), timeout=30) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            while len(in_flight) < CLIENTS and time.monotonic() < deadline:
                stream, count = 2 * count + 1, count + 1
                in_flight[stream] = 0
                output += wire.frame(wire.HEADERS, wire.END_HEADERS, stream, block)
                output += wire.frame(wire.DATA, wire.END_STREAM, stream, next(bodies))
            if not in_flight:
                return count
            connection.sendall(output)
            if not (received := connection.recv(128 * KIB)):
                raise Failed("the member closed the connection of the gets")
            output = b""
            frames += received
            while len(frames) >= (end := 9 + int.from_bytes(frames[:3])):
                type_, flags, stream = struct.unpack_from(">BBI", frames, 3)
                if type_ == wire.DATA:
                    in_flight[stream] += end - 9
                elif type_ == wire.HEADERS and flags & wire.END_STREAM:
                    if in_flight.pop(stream) < VALUE_BYTES:
                        raise Failed("a get returned no value")
                elif type_ in (wire.SETTINGS, wire.PING) and not flags & wire.ACK:
                    output += wire.frame(type_, wire.ACK, 0, frames[9:end] if type_ == wire.PING else b"")
                elif type_ in (wire.RST_STREAM, wire.GOAWAY):
                    raise Failed(f"the member ended a get with a frame of type {type_}: {frames[9:end]}")
                del frames[:end]


def measure_replica(group, options):
    group.load(SMALL_KEYS)
    leader = group.leader()
    keys = [base64.b64decode(pair["key"]) for pair in group.all_keys(leader, keys_only=True)["kvs"]]

    def gets(node):
        return run_gets(group.client_ports[node], keys, options.seconds)

    def puts():
        properties = {"readproportion": 0, "updateproportion": 1, "writeallfields": "true", "operationcount": 0}
        return group.ycsb("--run", SMALL_KEYS, CLIENTS, maxexecutiontime=options.seconds, **properties)["ops"]

    def turn(operations, *arguments):
        """Returns the microseconds of CPU time per operation, on the leader and on the read replica."""
        group.wait_idle(0, 10)
        before = {node: group.cpu_of(node) for node in (leader, REPLICA)}
        count = operations(*arguments)
        costs = [(group.cpu_of(node) - cpu) * 1e6 / count for node, cpu in before.items()]
        if group.leader() != leader:
            raise Failed("the leader changed during the measurement; repeat it on an idle machine")
        return costs

    def spread(values):
        return f"{number(statistics.median(values), 1)} ({number(min(values), 1)} to {number(max(values), 1)})"

    header("CPU time per operation, us", "Leader", "Read replica")
    group.start_nodes([REPLICA])
    turns = [(turn(gets, leader), turn(gets, REPLICA)) for _ in range(TURNS)]
    for name, costs in zip(("leader", "read replica"), zip(*turns)):
        row(f"Linearizable get at the {name}", *map(spread, zip(*costs)))

    with_replica, without = [], []
    for _ in range(TURNS):
        if not group.processes[REPLICA]:
            group.start_nodes([REPLICA])
        with_replica.append(turn(puts))
        group.signal(REPLICA, signal.SIGKILL)
        group.processes[REPLICA] = None
        group.kvctl("member", "remove", f"n{REPLICA + 1}", "-w", "json")
        shutil.rmtree(group.data_dir(REPLICA))
        without.append(turn(puts)[0])
    row("Put without a read replica", spread(without), "-")
    row("Put with a read replica", *map(spread, zip(*with_replica)))
    row("Added to each put", spread([costs[0] - base for costs, base in zip(with_replica, without)]), "-")


def main():
    parts = {"replica": measure_replica, "group": measure_group}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--keys", type=int, default=10_000_000, help="keys of the part `group`")
    parser.add_argument("--bin-dir", type=pathlib.Path, default=ROOT / "target/release", help="folder with kvd and kvctl")
    parser.add_argument("--work-dir", type=pathlib.Path, default=ROOT / "target/bench", help="folder on the disk to measure")
    parser.add_argument("--only", choices=parts, help="run only this part")
    parser.add_argument("--settle", type=float, default=120, help="maximum seconds to wait for idle members after the load")
    parser.add_argument("--seconds", type=float, default=3, help="length of each turn of the part `replica`")
    options = parser.parse_args()
    for program in ("kvd", "kvctl"):
        if not (options.bin_dir / program).exists():
            raise Failed(f"{options.bin_dir / program} not found; run `make build`, or set --bin-dir")
    for name in [options.only] if options.only else parts:
        with Group(options) as group:
            parts[name](group, options)


if __name__ == "__main__":
    run_script(main)
