"""The step `replica`: the CPU time that a read replica saves for gets, and adds to puts."""

import collections
import itertools
import socket
import struct
import time

import wire
from clusters import NODES, Failed, cpu_seconds
from scale.members import Step
from units import GIB, KIB, MIB, median

# The read replica is the node after the voters.
REPLICA = NODES
KEYS, VALUE_BYTES, CLIENTS, TURNS = 10_000, KIB, 64, 3
# The type of an HTTP/2 frame, and an increment that suffices for one turn.
WINDOW_UPDATE, WINDOW_BYTES = 8, 2 * GIB - MIB


class ReadReplica(Step):
    title = "Three members and a read replica"
    node_count = NODES + 1

    def measure(self):
        members, seconds = self.members, self.options.seconds / TURNS
        self.fill(members, VALUE_BYTES, 0, KEYS)
        leader = members.leader()
        keys = [row["key"].encode() for row in self.rows("--keys-only")]

        def gets(node):
            return run_gets(members.client_ports[node], keys, seconds)

        def puts():
            return self.load(members, "overwrite", VALUE_BYTES, CLIENTS, seconds, KEYS, warmup=0)["ops"]

        def turn(nodes, operations, *arguments):
            """Returns the microseconds of CPU time per operation on each of `nodes`."""
            members.wait_idle(0, 10)
            before = {pid: cpu_seconds(pid) for pid in (members.processes[node].pid for node in nodes)}
            count = operations(*arguments)
            costs = [(cpu_seconds(pid) - cpu) * 1e6 / count for pid, cpu in before.items()]
            if members.leader() != leader:
                raise Failed("the leader changed during the measurement; repeat it on an idle machine")
            return costs

        turns, both = collections.defaultdict(list), (leader, REPLICA)
        for _ in range(TURNS):
            self.add_member(REPLICA, leader, "--read-replica")
            turns["linearizable get at the leader"].append(turn(both, gets, leader))
            turns["linearizable get at the read replica"].append(turn(both, gets, REPLICA))
            turns["put with a read replica"].append(turn(both, puts))
            self.remove_member(REPLICA)
            turns["put without a read replica"].append(turn([leader], puts))
        names = ("CPU of the leader, us", "CPU of the read replica, us")
        for phase, costs in turns.items():
            self.record(phase, dict(zip(names, map(median, zip(*costs)))))


def run_gets(port, keys, seconds):
    """Keeps CLIENTS linearizable gets of the etcd API in flight at one member. Returns the number of gets.

    kvctl cannot replace this client, because it sends linearizable reads to the leader.
    """
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/etcdserverpb.KV/Range",
        "content-type": "application/grpc",
    }
    # HPACK literals without indexing.
    block = "".join(
        f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items()
    ).encode()
    bodies = itertools.cycle(
        struct.pack(">BI", 0, len(body)) + body for body in (wire.field(1, key) for key in keys)
    )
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
