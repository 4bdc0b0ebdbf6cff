"""Compares the measurements with the paper's claims."""

from report.figures import Table, of, text_of
from units import KIB, size_name

# Operation, system, compared system, and ratio of their throughput. The three ratios of nezha over original are
# averages over values of 1 KB to 256 KB. The others come from the authors' notes, which name no sizes.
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


# Settings of the system and of the compared system, by the name of the combination.
SETTINGS = {
    "both untuned": ("paper", "paper"),
    "tuned over untuned": ("tuned", "paper"),
    "both tuned": ("tuned", "tuned"),
}
# The three results of the paper's abstract, by operation.
MAIN_RESULTS = {op: claim for op, above, below, claim in PAPER if (above, below) == ("nezha", "original")}


def source_of(figures, op, system="nezha"):
    """Returns the part that measures an operation, and its name. Short scans replace a missing full scan."""
    if op == "put" and not any(name.partition(":")[0] == system for name in figures.systems()):
        return "ycsb", "YCSB load"
    if op != "scan":
        return "sizes", op
    return ("scan", "later full scans from the disk") if figures.sizes("scan") else ("sizes", "first short scans")


def sizes_of(figures, part):
    return [size for size in figures.sizes(part) if KIB <= size <= 256 * KIB]


def sizes_with_both(figures, part, above, below):
    """Returns the sizes at which both systems have results, with any settings."""

    def systems_at(size):
        return {system.partition(":")[0] for system in figures.systems(part) if figures.turns(part, system, size)}

    return [size for size in sizes_of(figures, part) if {above, below} <= systems_at(size)]


def mean_ratios(figures, op, above="nezha", below="original", phase=None):
    """Returns the mean ratio, or None, for each combination in SETTINGS. `phase` replaces the usual phase of `op`."""
    part, _ = source_of(figures, op, above)
    sizes, read = sizes_of(figures, part), of(phase or ("load" if part == "ycsb" else op), "rate")
    return [
        figures.mean_ratio(under(above, first), under(below, second), sizes, read, part)
        for first, second in SETTINGS.values()
    ]


def of_the_paper(figures):
    """Returns a table of the paper's averages and ours. None without results."""
    if not figures.sizes() and not figures.sizes("scan"):
        # YCSB alone has one value size, and the claims are averages over five.
        return None
    rows = []
    for op, above, below, claim in PAPER:
        ours = mean_ratios(figures, op, above, below)
        if any(ours):
            part, name = source_of(figures, op, above)
            sizes = ", ".join(map(size_name, sizes_with_both(figures, part, above, below)))
            rows.append([f"{name}: {above} over {below}", f"{claim:.3f}", *map(text_of, ours), sizes])
    if any(first_scans := mean_ratios(figures, "scan", phase="scan-first")):
        sizes = ", ".join(map(size_name, sizes_with_both(figures, "scan", "nezha", "original")))
        title = "first full scan from the disk: nezha over original"
        rows.append([title, f"{MAIN_RESULTS['scan']:.3f}", *map(text_of, first_scans), sizes])
    note = (
        "Geometric means over the value sizes, with the extremes of single repetitions "
        "in brackets. The paper loads 100 GB. Its prototype ran on other machines, never synced, and served reads "
        "without consensus. Here, all systems sync and serve linearizable reads."
    )
    columns = ["what", "the paper", *SETTINGS, "value sizes"]
    return Table("The paper's claims", note, columns, rows) if rows else None
