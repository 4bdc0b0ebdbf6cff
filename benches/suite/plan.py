"""Plans the turns of paper.py. This module starts no process.

A turn runs all phases on a new cluster of one system, and its result is one JSON line.
"""

import dataclasses
import math

from units import KIB, MIB

# Phases of a turn in two parts of the suite, in order.
PHASES = {
    "ycsb": ("a", "b", "c", "f", "d", "e"),
    # etcd's client on both stores. Phases with the suffix `-one` have one client, and `txn` writes as
    # Kubernetes does.
    "etcd": ("get", "get-one", "put-one", "put", "txn"),
}
# Name of the pseudo-system for measurements of the raw disk and network.
RAW = "raw"
PARTS = [*PHASES, "sizes", "memory", "scan", "time", "failover", "breadth"]
# Systems of the part `etcd`, and the maximum number of keys, which etcd loads in about two seconds.
ETCD_SYSTEMS, ETCD_KEYS_MAX = ("nezha-etcd", "etcd"), 10_000
# Minimum length of a phase whose result may be published, in seconds.
PUBLISHED_SECONDS = 10.0
# Overwrites take longer by this factor. With etcd's client, both stores keep a third of that time as history.
OVER_TIME = 9
# Number of times that a turn of the part `failover` kills the leader.
KILLS = 7


@dataclasses.dataclass(frozen=True, order=True)
class Turn:
    """One system in one part of the suite. `size` is the value size in bytes, or the keys of `breadth`."""

    part: str
    system: str
    size: int
    repetition: int


def turns_of(options):
    """Returns all turns of a suite in the order in which they run.

    The suite completes one repetition after another, so that an interrupted run lacks repetitions and not
    systems. For each value size, the order of the systems alternates between repetitions. The first repetition
    measures the raw limits between the systems.
    """
    return [
        Turn(part, system, size, repetition)
        for repetition in range(options.repetitions)
        for part, size, systems in cells_of(options, repetition)
        for system in (systems if repetition % 2 == 0 else systems[::-1])
    ]


def cells_of(options, repetition):
    """Returns (part, size, systems) for one repetition."""
    cells = [("etcd", size, ETCD_SYSTEMS) for size in options.etcd_sizes]
    cells += [("scan", size, options.scan_systems) for size in options.scan_sizes]
    for size in options.sizes:
        middle, raw = len(options.systems) // 2, [RAW] if repetition == 0 else []
        cells.append(("sizes", size, options.systems[:middle] + raw + options.systems[middle:]))
    cells.append(("memory", options.memory_size, options.memory_systems))
    cells.append(("ycsb", options.ycsb_size, options.ycsb_systems))
    cells.append(("time", options.ycsb_size, options.time_systems))
    if repetition == 0:
        # One turn for each system, because it contains repetitions.
        cells.append(("failover", 0, options.failover_systems))
    cells += [("breadth", keys, ["nezha"]) for keys in options.breadth_keys]

    def further_systems(part, size):
        is_compared = repetition == 0 and size == options.ycsb_size and part in ("sizes", "scan", "ycsb")
        return options.further_systems if is_compared else []

    return [(part, size, [*systems, *further_systems(part, size)]) for part, size, systems in cells if systems]


def keys_of(options, turn):
    """Returns the number of keys to load before the measured phases of a turn."""
    volume = {
        "scan": options.scan_volume,
        "ycsb": options.ycsb_volume,
        "time": options.ycsb_volume,
        # A quarter more than the memory limit, so that not even the data of the leader fits.
        "memory": options.memory_limit * 5 // 4,
    }.get(turn.part, options.volume)
    return min(math.ceil(volume / turn.size), ETCD_KEYS_MAX if turn.part == "etcd" else options.keys_max)


# Maximum total size of the rows that all scanning clients request at the same time. Keeps scans short in
# relation to a phase, and limits the memory of the load generator.
SCANNED_BYTES = 128 * MIB


def scan_clients_of(options, size, length):
    """Returns the number of scanning clients: `scan_clients`, or fewer if the rows are large."""
    return max(1, min(options.scan_clients, SCANNED_BYTES // (size * length)))


def turn_of(record):
    """Returns the turn of a line of results."""
    return Turn(*(record[field.name] for field in dataclasses.fields(Turn)))


# Default limit of one group of the log writer.
GROUP_BYTES = 8 * MIB


def group_of(size, clients):
    """Returns the record size for the raw disk: the largest group that one put of each client fills."""
    return max(4 * KIB, min(GROUP_BYTES, size * clients))
