"""Computes figures from the lines of a results file: medians, ratios within repetitions, geometric means.

This module neither starts processes nor draws plots. Each ratio compares results of one repetition, in which
both systems ran within minutes of each other. Tables show the median and the extremes of the ratios.
"""

import dataclasses
import itertools
import math

from clusters import NODES
from plan import PUBLISHED_SECONDS, RAW, turn_of
from units import median, size_name

# Order of the systems in tables and plots. Other systems follow, sorted by name.
ORDER = ["nezha", "nezha-etcd", "nezha:paper", "nezha-nogc"]
ORDER += ["original", "original-synced", "pasv", "dwisckey", "etcd"]


def geometric_mean(values):
    """Returns the geometric mean of positive numbers. None without numbers."""
    values = list(values)
    return math.exp(sum(map(math.log, values)) / len(values)) if values else None


@dataclasses.dataclass(frozen=True)
class Spread:
    """A median with the lowest and highest value."""

    middle: float
    low: float
    high: float

    @classmethod
    def of(cls, values, middle=None):
        """Returns the spread of the values, or None without values. `middle` replaces the median."""
        values = [value for value in values if value is not None]
        if not values:
            return None
        return cls(median(values) if middle is None else middle, min(values), max(values))

    def text(self, digits=2):
        return f"{self.middle:.{digits}f} ({self.low:.{digits}f}-{self.high:.{digits}f})"


def text_of(spread):
    return spread.text() if spread else "-"


class Figures:
    """The results of a file by part, system, size, operation and repetition."""

    def __init__(self, lines):
        self.facts = next((line for line in reversed(lines) if line.get("kind") == "facts"), {})
        self.plan = next((line for line in lines if line.get("kind") == "plan"), {})
        # The results of scale/many_keys.py.
        self.by_keys = sorted((line for line in lines if line.get("kind") == "keys"), key=lambda x: x["keys"])
        # The last result of scale/three_members.py.
        self.timeline = next((line for line in reversed(lines) if line.get("kind") == "timeline"), None)
        self.cells = {}
        # Failed turns without a later success.
        self.failures = set()
        for line in lines:
            if line.get("kind") == "turn":
                turn = turn_of(line)
                cell = self.cells.setdefault((turn.part, turn.system, turn.size), {})
                if "failed" in line:
                    self.failures.add(turn)
                else:
                    cell[turn.repetition] = line
                    self.failures.discard(turn)

    def option(self, name):
        """Returns an option that all turns share, or None."""
        return self.plan.get("fixed", {}).get(name)

    def short_phases(self):
        """Returns the names of the phases in the tables that were too short to publish."""

        def is_short(turn, name, op):
            return op.get("seconds", turn["seconds"]) < PUBLISHED_SECONDS and (name != "load" or turn["part"] == "ycsb")

        return self.phase_names(is_short)

    def phases_with_errors(self):
        """Returns the names of the phases in which requests failed."""
        return self.phase_names(lambda _turn, _name, op: op.get("errors"))

    def phase_names(self, condition):
        return sorted({
            f"{part} {size_name(size)} {system} {name}"
            for (part, system, size), cell in self.cells.items()
            for turn in cell.values()
            for name, op in turn.get("ops", {}).items()
            if condition(turn, name, op)
        })

    def systems(self, part="sizes"):
        """Returns the systems that have results, in the order of the tables."""
        found = {system for (at, system, _), cell in self.cells.items() if at == part and cell}
        return sorted(found - {RAW}, key=rank)

    def failing(self, part):
        """Returns the systems that have only failures."""
        failed = {turn.system for turn in self.failures if turn.part == part}
        return sorted(failed - set(self.systems(part)), key=rank)

    def sizes(self, part="sizes"):
        return sorted({size for (at, _, size), cell in self.cells.items() if at == part and cell})

    def turns(self, part, system, size):
        """Returns the results by repetition."""
        return self.cells.get((part, system, size), {})

    def values(self, part, system, size, read):
        """Returns the value of `read` for each repetition that has one."""
        found = {}
        for repetition, turn in self.turns(part, system, size).items():
            try:
                found[repetition] = read(turn)
            except (KeyError, TypeError):
                continue
        return {repetition: value for repetition, value in found.items() if value is not None}

    def middle(self, part, system, size, read):
        return median(self.values(part, system, size, read).values())

    def ratios(self, part, above, below, size, read):
        """Returns the ratios of one system to another by repetition."""
        over, under = (self.values(part, system, size, read) for system in (above, below))
        return {at: over[at] / under[at] for at in sorted(over.keys() & under.keys()) if under[at]}

    def ratio(self, part, above, below, size, read):
        return Spread.of(self.ratios(part, above, below, size, read).values())

    def mean_ratio(self, above, below, sizes, read, part="sizes"):
        """Returns the geometric mean of the median ratios of all sizes, with the extremes of the repetitions.

        Ignores sizes without a ratio, and returns None if no size has one. The extremes include only
        repetitions with a ratio for each of the other sizes.
        """
        by_size = {size: self.ratios(part, above, below, size, read) for size in sizes}
        by_size = {size: ratios for size, ratios in by_size.items() if ratios}
        if not by_size:
            return None
        middle = geometric_mean(median(ratios.values()) for ratios in by_size.values())
        whole = set.intersection(*(set(ratios) for ratios in by_size.values()))
        means = [geometric_mean(ratios[at] for ratios in by_size.values()) for at in sorted(whole)]
        return Spread.of([*means, middle], middle)

    def share_of_disk(self, system, size, op="put"):
        """Returns the value bytes that all replicas write, as a share of what three raw writers sync."""
        reached = self.values("sizes", system, size, of(op, "mb"))
        limits = self.values("sizes", RAW, size, lambda raw: raw["disk_mb"] / NODES)
        return Spread.of(reached[at] / limits[at] for at in reached.keys() & limits.keys() if limits[at])


def rank(system):
    name, _, settings = system.partition(":")
    known = system if system in ORDER else name
    return (ORDER.index(known) if known in ORDER else len(ORDER), system, settings)


def of(op, metric):
    """Returns a function that reads a metric of an operation from a turn."""
    return lambda turn: turn["ops"][op][metric]


def latency(op, quantile):
    """Returns a function that reads a latency in milliseconds from a turn."""
    return lambda turn: turn["ops"][op]["latency_us"][quantile] / 1000


def highest(name):
    """Returns a function that reads a metric from a turn, and returns the highest value of the nodes."""
    return lambda turn: max(turn[name])


def median_of_turns(line, op, read):
    """Returns the median of a metric of an operation, in a result of scale/many_keys.py."""
    return median(read(turn) for turn in line["turns"][op])


@dataclasses.dataclass
class Table:
    """A table for a report or a terminal. Cells are strings."""

    title: str
    note: str
    columns: list
    rows: list

    def markdown(self):
        """Returns the table with aligned columns, so that it is also readable on a terminal."""
        lines = [self.columns, *self.rows]
        widths = [max(map(len, column)) for column in itertools.zip_longest(*lines, fillvalue="")]
        head, *rows = (f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)
        rule = "|" + "".join("-" * (width + 2) + "|" for width in widths)
        return "\n".join([f"\n### {self.title}\n", self.note, "", head, rule, *rows])


def by_system(figures, title, note, cell, part="sizes", systems=None):
    """Returns a table of systems by value sizes, or None if it would be empty."""
    sizes = figures.sizes(part)
    systems = figures.systems(part) if systems is None else systems
    rows = [[system] + [cell(system, size) for size in sizes] for system in systems]
    rows = [row for row in rows if any(text != "-" for text in row[1:])]
    return Table(title, note, ["system"] + [size_name(size) for size in sizes], rows) if rows else None
