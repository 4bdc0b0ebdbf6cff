"""Parses and formats sizes and numbers."""

import statistics

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
UNITS = {"": 1, "B": 1, "KiB": KIB, "MiB": MIB, "GiB": GIB, "MB": 10**6, "GB": 10**9}


def parse_size(text):
    """Parses a size such as 256, 64KiB or 1GiB into bytes. Raises ValueError for other text."""
    digits = text.rstrip("BKMGi")
    if (unit := text[len(digits):]) not in UNITS:
        raise ValueError(f"unknown unit {unit}")
    return int(digits) * UNITS[unit]


def words(text):
    """Parses a list with commas between its words. `none` is the empty list."""
    return [] if text == "none" else text.split(",")


def integers(text):
    return [int(word) for word in words(text)]


def sizes(text):
    return [parse_size(word) for word in words(text)]


def size_name(size):
    for unit in ("GiB", "MiB", "KiB"):
        if size and size % UNITS[unit] == 0:
            return f"{size // UNITS[unit]} {unit}"
    return f"{size} B"


def number(value, digits=2):
    """Formats a number for a table; None is a dash."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.{digits}f}"


def median(values):
    """The median of the values that are not None; None if there are none."""
    values = [value for value in values if value is not None]
    return statistics.median(values) if values else None
