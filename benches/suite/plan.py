"""Plans the turns of a benchmark suite within a time budget, and manages the results file that makes runs resumable.

A turn runs all phases on a new cluster of one system, and its result is one JSON line. This module starts no process.
"""

import dataclasses
import json
import pathlib
import time

from clusters import Failed, say
from common import KIB, MIB, median

# Phases of a turn in each part of the suite, in order.
PHASES = {
    "sizes": ("get", "scan", "put"),
    "memory": ("get", "scan", "put"),
    "ycsb": ("a", "b", "c", "f", "d", "e"),
    "time": ("overwrite",),
    "raw": ("disk", "echo", "echo"),
}
# Name of the pseudo-system for measurements of the raw disk and network.
RAW = "raw"
# Minimum and maximum length of a measured phase in seconds. Lengths are multiples of 0.1 s.
SHORTEST, LONGEST = 1.0, 10.0
TENTHS = range(round(SHORTEST * 10), round(LONGEST * 10) + 1)
# The phase for throughput over time is longer by this factor.
OVER_TIME = 8


@dataclasses.dataclass(frozen=True, order=True)
class Turn:
    """One system in one part of the suite. `size` is the value size in bytes."""

    part: str
    system: str
    size: int
    repetition: int


def turns_of(options):
    """Returns all turns of a suite in the order in which they run.

    The suite completes one repetition after another, so that a short budget skips repetitions and not systems. For each value
    size, the order of the systems alternates between repetitions, and the raw limits are measured between the systems.
    """
    return [
        Turn(part, system, size, repetition)
        for repetition in range(options.repetitions)
        for part, size, systems in cells_of(options, repetition)
        for system in (systems if repetition % 2 == 0 else systems[::-1])
    ]


def cells_of(options, repetition):
    """Returns (part, size, systems) for one repetition."""
    cells = []
    for size in options.sizes:
        middle = len(options.systems) // 2
        cells.append(("sizes", size, options.systems[:middle] + [RAW] + options.systems[middle:]))
    cells.append(("memory", options.memory_size, options.memory_systems))
    cells.append(("ycsb", options.ycsb_size, options.ycsb_systems))
    if repetition == 0:
        # One turn for each system, because the series itself contains repetitions.
        cells.append(("time", options.ycsb_size, options.time_systems))
    return [(part, size, list(systems)) for part, size, systems in cells if systems]


def measured_part(turn):
    """Returns the part that determines the length of a turn. Measurements of the raw limits have their own."""
    return "raw" if turn.system == RAW else turn.part


def keys_of(options, turn):
    """Returns the number of keys to load before the measured phases of a turn."""
    volume = options.memory_volume if turn.part == "memory" else options.volume
    # Include the key and the metadata of each entry.
    keys = min(volume // (turn.size + ENTRY_BYTES), options.keys_max)
    # Load enough small values to flush the memtables, even beyond keys_max.
    return max(options.keys_min, keys, options.memtables // (turn.size + KEY_BYTES))


# Approximate size of a key and its metadata in an engine, and the part of it that is certainly in a memtable.
ENTRY_BYTES, KEY_BYTES = 48, 24


# Maximum total size of the rows that all scanning clients request at the same time. Keeps scans short in relation to a phase,
# and limits the memory of the load generator.
SCANNED_BYTES = 128 * MIB


def scan_clients_of(options, size, length):
    """Returns the number of scanning clients: `scan_clients`, or fewer if the rows are large."""
    return max(1, min(options.scan_clients, SCANNED_BYTES // (size * length)))


# Maximum bytes of values in flight during the load, if it uses more clients than the measurement.
LOADED_BYTES = 512 * KIB


def load_clients_of(options, size):
    """Returns the number of loading clients. Uses more clients for small values, which would otherwise take most of the time."""
    return max(options.clients, min(options.load_clients, LOADED_BYTES // size))


class Lengths:
    """Estimates the duration of turns from earlier turns, or else from the amount of data to load."""

    # Assumptions until a turn of the same kind has run: seconds to start and stop, and load rates.
    START_SECONDS = 4
    LOAD_BYTES_PER_SECOND = 60 * MIB
    LOAD_KEYS_PER_SECOND = 20_000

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
        keys = keys_of(self.options, turn)
        load = keys * (turn.size + ENTRY_BYTES) / self.LOAD_BYTES_PER_SECOND + keys / self.LOAD_KEYS_PER_SECOND
        return self.START_SECONDS + load + self.options.settle

    def of(self, turn, seconds):
        """Returns the seconds of the whole turn."""
        return self.overhead(turn) + self.measured(turn, seconds)

    def total(self, turns, seconds):
        """Returns the seconds of all turns."""
        return sum(self.of(turn, seconds) for turn in turns)


def divide(turns, lengths, budget):
    """Returns the longest phase in seconds, and the number of repetitions, with which the turns fit into `budget` seconds.

    First shortens the phases, down to SHORTEST, and only then drops repetitions, the last one first. At least one repetition
    always remains.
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


class Results:
    """The results file (JSON lines). The suite skips turns that it contains."""

    # Options that must be the same for all turns in one file.
    FIXED = (
        "mode", "volume", "keys_min", "keys_max", "memtables", "clients", "load_clients", "scan_clients", "scan_length",
        "warmup", "memory_limit",
    )

    def __init__(self, path):
        self.path = pathlib.Path(path)
        self.lines = read_lines(self.path) if self.path.exists() else []
        self.file = None

    def of_kind(self, kind):
        return [line for line in self.lines if line.get("kind") == kind]

    def turns(self):
        """Returns the results of successful turns. If a turn ran twice, returns only the last result."""
        return list({turn_of(line): line for line in self.of_kind("turn") if "failed" not in line}.values())

    def done(self):
        return {turn_of(line) for line in self.turns()}

    def spent(self):
        """Returns the seconds that all turns took, including failed ones."""
        return sum(line["took"] for line in self.of_kind("turn"))

    def plan(self, options):
        """Returns the plan in the file, if there is one. Raises Failed if the options contradict it."""
        plans = self.of_kind("plan")
        if not plans:
            return None
        fixed = self.fixed(options)
        for name, value in plans[0]["fixed"].items():
            if fixed.get(name) != value:
                raise Failed(
                    f"{self.path} was begun with {name} {value}, not {fixed.get(name)}; "
                    "use the same options, or another --output"
                )
        return plans[0]

    def fixed(self, options):
        return {name: getattr(options, name) for name in self.FIXED}

    def add(self, kind, **fields):
        """Appends a line."""
        line = {"kind": kind, "unix": round(time.time(), 3)} | fields
        if self.file is None:
            self.file = open_at_line_start(self.path)
        self.file.write(json.dumps(line) + "\n")
        self.file.flush()
        self.lines.append(line)


def read_lines(path):
    """Returns the JSON lines of a file. Skips and reports a torn line, which a killed run leaves."""
    lines = []
    for number, text in enumerate(path.read_text().splitlines(), 1):
        try:
            lines.append(json.loads(text))
        except ValueError:
            say(f"{path}:{number}: skipped invalid JSON line")
    return lines


def open_at_line_start(path):
    """Opens a file for appending. Adds a line break if the last line is torn."""
    path.parent.mkdir(parents=True, exist_ok=True)
    torn = path.exists() and path.stat().st_size > 0 and not path.read_bytes().endswith(b"\n")
    file = open(path, "a")
    if torn:
        file.write("\n")
    return file


# Default limit of one group of the log writer.
GROUP_BYTES = 8 * MIB


def group_of(size, clients):
    """Returns the largest group that the clients can fill with one put in flight each. It is the record size for the raw disk."""
    return max(4 * KIB, min(GROUP_BYTES, size * clients))
