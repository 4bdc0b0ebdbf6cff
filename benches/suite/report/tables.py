"""Creates the tables of the results of paper.py, for the terminal and for the report."""

from plan import PHASES, RAW
from report import claims
from report.figures import Spread, Table, by_system, highest, latency, of, text_of
from units import number, size_name

TITLES = {"put": "Puts", "get": "Linearizable gets", "scan": "Scans"}


def tables(figures):
    """Returns all tables that have results."""
    found = [claims.of_the_paper(figures)]
    for op in TITLES:
        found += [rates(figures, op), ratio_table(figures, op)]
    found += [
        by_system(
            figures,
            "Bytes written per logical byte",
            "For the node that wrote most, during the load before the measurements. The load writes each key "
            "once, and the kernel counts whole pages. Values below 4 KiB are loaded by load_clients clients; "
            "larger groups reduce the written bytes.",
            lambda system, size: number(figures.middle("sizes", system, size, highest("written"))),
        ),
        by_system(
            figures,
            "Bytes on disk per logical byte",
            "Size of the largest data directory after the load, when the nodes are idle.",
            lambda system, size: number(figures.middle("sizes", system, size, highest("stored"))),
        ),
        cpu(figures, "put"),
        cpu(figures, "get"),
        *raw_tables(figures),
        ycsb(figures),
        memory(figures),
        overwrites(figures),
        failovers(figures),
    ]
    return [table for table in found if table]


def rates(figures, op):
    def cell(system, size):
        rate = figures.middle("sizes", system, size, of(op, "rate"))
        if rate is None:
            return "-"
        p99 = figures.middle("sizes", system, size, latency(op, "p99"))
        return f"{number(rate, 1)} (p99 {number(p99, 1)} ms)"

    note = "Medians, with the median of the 99th percentiles in brackets."
    return by_system(figures, f"{TITLES[op]} per second", note, cell)


def ratio_table(figures, op):
    """Returns a table with the ratios of the first system's throughput to that of each other system."""
    if not figures.systems():
        return None
    first, *others = figures.systems()
    table = by_system(
        figures,
        f"{TITLES[op]}: {first} over each system",
        "Median (extremes) of the ratios of single repetitions. The mean is geometric, over all sizes.",
        lambda system, size: text_of(figures.ratio("sizes", first, system, size, of(op, "rate"))),
        systems=others,
    )
    if table:
        table.columns.append("mean")
        for row in table.rows:
            row.append(text_of(figures.mean_ratio(first, row[0], figures.sizes(), of(op, "rate"))))
    return table


def cpu(figures, op):
    def cell(system, size):
        servers = figures.middle("sizes", system, size, of(op, "cpu_us"))
        client = figures.middle("sizes", system, size, of(op, "client_cpu_us"))
        return "-" if servers is None else f"{number(servers, 0)} ({number(client, 0)})"

    note = "Total of the three servers. The CPU time of the load generator is in brackets."
    return by_system(figures, f"CPU per {op}, us", note, cell)


def raw_tables(figures):
    """Returns tables with the limits of the raw disk and network, and the share that the systems reach."""
    names = {
        "disk_mb": "disk, MB/s of three writers",
        "disk_direct_mb": "the same without the page cache",
        "syncs": "syncs/s of the faster way",
        "group": "bytes per sync",
        "echo_unary": "unary echo/s",
        "echo_stream": "streamed echo/s",
    }
    sizes = figures.sizes()
    limits = [
        [name] + [number(figures.middle("sizes", RAW, size, lambda turn: turn.get(field))) for size in sizes]
        for field, name in names.items()
    ]
    limits = [row for row in limits if any(cell != "-" for cell in row[1:])]
    note = (
        "Upper limits. Each record has the size of the largest group that the clients can fill with one put "
        "in flight each. The number of syncs is that of the faster way, with or without the page cache."
    )
    yield Table("Raw limits", note, ["limit", *map(size_name, sizes)], limits) if limits else None
    yield by_system(
        figures,
        "Puts: share of the raw disk",
        "Value bytes times three replicas, divided by the bytes that three raw writers sync.",
        lambda system, size: text_of(figures.share_of_disk(system, size)),
    )
    yield by_system(
        figures,
        "Puts: share of an echo",
        "Puts per second, divided by the throughput of a server without a store. It receives a stream for "
        "nezha and the baselines, and unary calls for the other systems.",
        lambda system, size: text_of(figures.share_of_echo(system, size, "put", echo_of(system))),
    )


def echo_of(system):
    """Returns the kind of requests to a system: unary calls or a stream."""
    return "stream" if system == "nezha" or ":" in system else "unary"


def ycsb(figures):
    """Returns a table of the operations per second of YCSB Load and A to F."""
    sizes = figures.sizes("ycsb")
    rows = []
    for system in figures.systems("ycsb"):
        cells = []
        for phase in ("load", *sorted(PHASES["ycsb"])):
            rate = figures.middle("ycsb", system, sizes[0], of(phase, "rate"))
            ratio = figures.ratio("ycsb", "nezha", system, sizes[0], of(phase, "rate"))
            cells.append(number(rate) + (f" ({ratio.middle:.2f})" if ratio and system != "nezha" else ""))
        rows.append([system] + cells)
    if not rows:
        return None
    note = f"Values of {size_name(sizes[0])}, medians. In brackets: nezha divided by the system."
    columns = ["system", "Load", *(name.upper() for name in sorted(PHASES["ycsb"]))]
    return Table("YCSB, operations per second", note, columns, rows)


def memory(figures):
    """Returns a table of the results with less memory than data."""
    rows = []
    for size in figures.sizes("memory"):
        for system in figures.systems("memory"):
            rates_ = [figures.middle("memory", system, size, of(op, "rate")) for op in TITLES]
            rows.append([system, size_name(size)] + [number(rate, 1) for rate in rates_])
    rows += [[system, "-"] + ["failed"] * len(TITLES) for system in figures.failing("memory")]
    note = (
        "Results with more data than memory. A control group limits the memory of the processes and their "
        "page cache. In failed turns, the kernel killed a node that exceeded the limit, or a node did not "
        "respond. The results file contains the reason."
    )
    columns = ["system", "value", *TITLES.values()]
    return Table("With little memory, operations per second", note, columns, rows) if rows else None


def overwrites(figures):
    """Returns a table of the cost of overwrites, including gc."""

    def fullest(turn):
        return max((share for _, _, share in turn["series"]["gc"] if share is not None), default=None)

    metrics = {
        "puts per second": of("overwrite", "rate"),
        "p99 ms": latency("overwrite", "p99"),
        "bytes written per logical byte": highest("rewritten"),
        "highest used share of the space limit": fullest,
    }
    rows = [
        [system, size_name(size)]
        + [number(figures.middle("time", system, size, read)) for read in metrics.values()]
        for size in figures.sizes("time")
        for system in figures.systems("time")
    ]
    note = "Overwrites of random keys while gc runs. The bytes are those of the node that wrote most."
    return Table("Overwrites", note, ["system", "value", *metrics], rows) if rows else None


def failovers(figures):
    """Returns a table of the time without a leader."""
    rows = [
        [system, str(len(turn["failovers"])), text_of(Spread.of(turn["failovers"]))]
        for system in figures.systems("failover")
        for turn in figures.turns("failover", system, 0).values()
    ]
    note = "From SIGKILL of the leader of an idle cluster until a put succeeds. Median (extremes)."
    return Table("Failover", note, ["system", "kills", "seconds"], rows) if rows else None
