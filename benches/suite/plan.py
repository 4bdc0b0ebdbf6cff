"""Plans the turns of paper.py within a time budget. This module starts no process.

A turn runs all phases on a new cluster of one system, and its result is one JSON line.
"""

import dataclasses

from units import KIB, MIB, median

# Phases of a turn in each part of the suite, in order.
PHASES = {
    "sizes": ("get", "scan", "put"),
    "memory": ("get", "scan", "put"),
    "ycsb": ("a", "b", "c", "f", "d", "e"),
    "time": ("overwrite",),
    # etcd's client on both stores. Phases with the suffix `-one` have one client.
    "etcd": ("get", "get-one", "put-one", "put"),
    # The lengths of the paper's scan and of failovers do not depend on the budget.
    "scan": (),
    "failover": (),
    "raw": ("disk", "echo", "echo"),
}
# Name of the pseudo-system for measurements of the raw disk and network.
RAW = "raw"
PARTS = [part for part in PHASES if part != RAW]
# Systems of the part `etcd`, and the maximum number of keys, which etcd loads in about two seconds.
ETCD_SYSTEMS, ETCD_KEYS_MAX = ("nezha-etcd", "etcd"), 10_000
# Minimum and maximum length of a measured phase in seconds. Lengths are multiples of 0.1 s.
SHORTEST, LONGEST = 1.0, 10.0
TENTHS = range(round(SHORTEST * 10), round(LONGEST * 10) + 1)
# The phase for throughput over time is longer by this factor.
OVER_TIME = 8
# Number of times that a turn of the part `failover` kills the leader.
KILLS = 7
# Number of scans in a turn of the part `scan`, from the page cache and again from the disk.
SCANS = 3


@dataclasses.dataclass(frozen=True, order=True)
class Turn:
    """One system in one part of the suite. `size` is the value size in bytes."""

    part: str
    system: str
    size: int
    repetition: int


def turns_of(options):
    """Returns all turns of a suite in the order in which they run.

    The suite completes one repetition after another, so that a short budget skips repetitions and not
    systems. For each value size, the order of the systems alternates between repetitions, and the raw limits
    are measured between the systems.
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
        middle = len(options.systems) // 2
        cells.append(("sizes", size, options.systems[:middle] + [RAW] + options.systems[middle:]))
    cells.append(("memory", options.memory_size, options.memory_systems))
    cells.append(("ycsb", options.ycsb_size, options.ycsb_systems))
    if repetition == 0:
        # One turn for each system, because these turns contain repetitions.
        cells.append(("time", options.ycsb_size, options.time_systems))
        cells.append(("failover", 0, options.failover_systems))
    return [(part, size, list(systems)) for part, size, systems in cells if systems]


def measured_part(turn):
    """Returns the part that determines the length of a turn. The raw limits have their own."""
    return "raw" if turn.system == RAW else turn.part


def keys_of(options, turn):
    """Returns the number of keys to load before the measured phases of a turn."""
    if turn.part == "scan":
        return options.scan_volume // turn.size
    # A quarter more than the memory limit, so that not even the data of the leader fits.
    volume = options.memory_limit * 5 // 4 if turn.part == "memory" else options.volume
    # Include the key and the metadata of each entry.
    keys = min(volume // (turn.size + ENTRY_BYTES), options.keys_max)
    if turn.part == "etcd":
        return min(keys, ETCD_KEYS_MAX)
    # Load enough small values to flush the memtables, even beyond keys_max.
    return max(options.keys_min, keys, options.memtables // (turn.size + KEY_BYTES))


# Approximate size of a key and its metadata in an engine, and the part that is certainly in a memtable.
ENTRY_BYTES, KEY_BYTES = 48, 24


# Maximum total size of the rows that all scanning clients request at the same time. Keeps scans short in
# relation to a phase, and limits the memory of the load generator.
SCANNED_BYTES = 128 * MIB


def scan_clients_of(options, size, length):
    """Returns the number of scanning clients: `scan_clients`, or fewer if the rows are large."""
    return max(1, min(options.scan_clients, SCANNED_BYTES // (size * length)))


def request_kind(system):
    """Returns the kind of requests to a system: unary calls or a stream."""
    return "stream" if system == "nezha" or ":" in system else "unary"


class Lengths:
    """Estimates the duration of turns from earlier turns, or else from the amount of data to load."""

    # Assumptions until a similar turn has run: seconds to start and stop, fail over and scan; load rates.
    START_SECONDS = 4
    FAILOVER_SECONDS = 2
    SCAN_SECONDS = 1.5
    LOAD_BYTES_PER_SECOND = 60 * MIB
    LOAD_KEYS_PER_SECOND = {"stream": 20_000, "unary": 6_000}

    def __init__(self, options, done=()):
        self.options = options
        self.overheads = {}
        for record in done:
            self.learn(record)

    def learn(self, record):
        """Records how long a turn took in addition to its measured phases. Ignores failed turns."""
        if "failed" in record:
            return
        turn = turn_of(record)
        overhead = record["took"] - self.measured(turn, record["seconds"])
        self.overheads.setdefault((measured_part(turn), turn.size), []).append(max(overhead, 0))

    def measured(self, turn, seconds):
        """Returns the seconds of all phases of a turn, including their warm-up."""
        part = measured_part(turn)
        if part == "raw":
            return len(PHASES[part]) * self.options.raw_seconds
        length = seconds * OVER_TIME if part == "time" else seconds
        return len(PHASES[part]) * (self.options.warmup + length)

    def overhead(self, turn):
        """Returns the remaining seconds of a turn: start, load and stop."""
        known = self.overheads.get((measured_part(turn), turn.size))
        if known:
            return median(known)
        if turn.system == RAW:
            return 1
        if turn.part == "failover":
            return self.START_SECONDS + KILLS * (self.FAILOVER_SECONDS + self.options.settle)
        keys = keys_of(self.options, turn)
        rate = self.LOAD_KEYS_PER_SECOND[request_kind(turn.system)]
        load = keys * ((turn.size + ENTRY_BYTES) / self.LOAD_BYTES_PER_SECOND + 1 / rate)
        if turn.part == "scan":
            # One node loads about twice as fast as three. It starts twice.
            return 2 * (self.START_SECONDS + SCANS * self.SCAN_SECONDS) + load / 2
        return self.START_SECONDS + load + self.options.settle

    def of(self, turn, seconds):
        """Returns the seconds of the whole turn."""
        return self.overhead(turn) + self.measured(turn, seconds)

    def total(self, turns, seconds):
        """Returns the seconds of all turns."""
        return sum(self.of(turn, seconds) for turn in turns)


def divide(turns, lengths, budget):
    """Returns the longest phase in seconds, and the number of repetitions, that fit into `budget` seconds.

    First shortens the phases, down to SHORTEST, and only then drops repetitions, the last one first. At least
    one repetition always remains.
    """
    repetitions = 1 + max(turn.repetition for turn in turns)
    while True:
        kept = [turn for turn in turns if turn.repetition < repetitions]
        fitting = [tenths / 10 for tenths in TENTHS if lengths.total(kept, tenths / 10) <= budget]
        if fitting or repetitions == 1:
            return max(fitting, default=SHORTEST), repetitions
        repetitions -= 1


def turn_of(record):
    """Returns the turn of a line of results."""
    return Turn(*(record[field.name] for field in dataclasses.fields(Turn)))


# Default limit of one group of the log writer.
GROUP_BYTES = 8 * MIB


def group_of(size, clients):
    """Returns the record size for the raw disk: the largest group that one put of each client fills."""
    return max(4 * KIB, min(GROUP_BYTES, size * clients))
