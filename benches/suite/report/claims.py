"""Compares the measurements with the paper's claims."""

from report.figures import Table, of, text_of
from units import KIB, size_name

# Operation, system, compared system, and ratio of their throughput, averaged over values of 1 KB to 256 KB.
PAPER = [
    ("put", "nezha", "original", 5.602),
    ("put", "nezha-nogc", "original", 5.647),
    ("put", "pasv", "original", 1.265),
    ("get", "nezha", "original", 1.125),
    ("scan", "nezha", "original", 1.726),
    ("scan", "nezha", "dwisckey", 3.089),
]


def under(system, settings):
    """Returns the name of a system with these settings. Plain nezha has the tuned settings."""
    return "nezha" if (system, settings) == ("nezha", "tuned") else f"{system}:{settings}"


def of_the_paper(figures):
    """Returns a table of the paper's averages and ours. None without results."""
    sizes = [size for size in figures.sizes() if KIB <= size <= 256 * KIB]
    rows = []
    for op, above, below, claim in PAPER:
        ours = [
            figures.mean_ratio(under(above, first), under(below, second), sizes, of(op, "rate"))
            for first, second in (("paper", "paper"), ("tuned", "paper"), ("tuned", "tuned"))
        ]
        if any(ours):
            rows.append([f"{op}: {above} over {below}", f"{claim:.3f}", *map(text_of, ours)])
    note = (
        f"Geometric means over {', '.join(map(size_name, sizes))}, with the extremes of single repetitions "
        "in brackets. The paper's prototype never syncs, reads without consensus, and ran on other machines. "
        "Here, all systems sync and serve linearizable reads."
    )
    columns = ["what", "the paper", "both as in the paper", "tuned over as in the paper", "both tuned"]
    return Table("The paper's claims", note, columns, rows) if rows else None
