"""Creates the tables of the results of paper.py, for the terminal and for the report."""

import functools

from plan import ETCD_SYSTEMS, RAW
from report import claims
from report.figures import Spread, Table, by_system, highest, latency, of, text_of
from units import number, size_name

SHORT_SCANS = {"scan": "First short scans", "scan-settled": "Settled short scans"}
TITLES = {"put": "Puts", "get": "Linearizable gets"} | SHORT_SCANS
# The title and the clients of each phase with etcd's client.
MANY, ONE = "many clients on all members", "one client at the leader"
ETCD_PHASES = {
    "put": ("Puts", MANY),
    "txn": ("Transactions of Kubernetes", MANY),
    "get": ("Linearizable gets", MANY),
    "put-one": ("Puts", ONE),
    "get-one": ("Linearizable gets", ONE),
}
WORKLOADS = {
    "load": "Load: inserts",
    "a": "A: 50 % updates",
    "b": "B: 5 % updates",
    "c": "C: only reads",
    "d": "D: latest keys",
    "e": "E: short scans",
    "f": "F: read-modify-write",
}
FULL_SCANS = {
    "scan-first": "First full scan from the disk",
    "scan": "Later full scans from the disk",
    "scan-cached": "Full scans from the page cache",
}


def tables(figures):
    """Returns all tables that have results."""
    found = [etcd_client(figures), nezha_client(figures), claims.of_the_paper(figures)]
    for op, title in FULL_SCANS.items():
        found += [full_scans(figures, op), ratio_table(figures, op, "scan", title)]
    for op in TITLES:
        found += [rates(figures, op), ratio_table(figures, op)]
    found += [
        background(figures, "sizes", "load", "Background work after the load"),
        settling(figures),
        background(figures, "scan", "load", "Background work after the load for the full scan"),
        background(figures, "scan", "restart", "Background work with the memory limit, once the restarted node is ready"),
        background(figures, "scan", "scan", "Background work until full scans have settled"),
        written(figures, "sizes", "Bytes written per logical byte"),
        written(figures, "scan", "Bytes written per logical byte, load for the full scan"),
        by_system(
            figures,
            "Bytes on disk per logical byte",
            "Size of the largest data directory after the load, when the nodes are idle.",
            lambda system, size: number(figures.middle("sizes", system, size, highest("stored"))),
        ),
        cpu(figures, "put"),
        cpu(figures, "get"),
        *(scan_costs(figures, op) for op in SHORT_SCANS),
        *raw_tables(figures),
        ycsb(figures),
        memory(figures),
        overwrites(figures),
        failovers(figures),
    ]
    return [table for table in found if table]


def measured_titles(figures, part="sizes"):
    """Returns the entries of TITLES that have results. Not every benchmark lets its short scans settle."""
    cells = [(system, size) for system in figures.systems(part) for size in figures.sizes(part)]
    return {op: title for op, title in TITLES.items() if any(figures.values(part, *cell, of(op, "rate")) for cell in cells)}


def etcd_client(figures):
    """Returns the table for etcd's client on both stores."""
    count = str(figures.option("clients"))
    rows = [
        (phase, title, f"etcd-client, {clients.replace('many', count)}", ETCD_SYSTEMS[0])
        for phase, (title, clients) in ETCD_PHASES.items()
    ]
    return over_etcd(figures, "etcd", "etcd's client", "Both stores use the Rust crate etcd-client.", rows)


def nezha_client(figures):
    """Returns the table for each store with its own client."""
    calls = {"put": "shared streams", "get": "shared streams", "scan": "one call each"}
    rows = [(op, TITLES[op], f"Nezha's Rust client, {kind}", "nezha") for op, kind in calls.items()]
    return over_etcd(figures, "sizes", "Nezha's client", "etcd uses the Rust crate etcd-client.", rows)


def over_etcd(figures, part, title, note, wanted):
    """Returns a table of ratios to etcd and of CPU times, with a row for each (phase, title, client, system)."""

    def cell(phase, system, size):
        ratio = figures.ratio(part, system, "etcd", size, of(phase, "rate"))
        ours, theirs = (figures.middle(part, name, size, of(phase, "cpu_us")) for name in (system, "etcd"))
        return f"{ratio.middle:.2f} ({number(ours, 0)} / {number(theirs, 0)} us)" if ratio else "-"

    sizes = figures.sizes(part)
    rows = [
        [name, client, *(cell(phase, system, size) for size in sizes)] for phase, name, client, system in wanted
    ]
    rows = [row for row in rows if any(text != "-" for text in row[2:])]
    note += (
        " Throughput of Nezha divided by that of etcd, medians. In brackets: CPU time of all three servers "
        "per operation, Nezha / etcd."
    )
    columns = ["Operation", "Client", *map(size_name, sizes)]
    return Table(f"Nezha over etcd, with {title}", note, columns, rows) if rows else None


def full_scans(figures, op):
    def cell(system, size):
        metrics = ("mb", "cpu_seconds_per_gb", "disk_read")
        mb, seconds, read = (figures.middle("scan", system, size, of(op, metric)) for metric in metrics)
        return "-" if mb is None else f"{number(mb)} ({number(seconds)} s, {number(read)})"

    note = (
        "The full scan: one client (h2load) reads all keys of one node. Medians. In brackets: "
        "server CPU time per GB, and bytes read from the disk per byte of values."
    )
    return by_system(figures, f"{FULL_SCANS[op]}, MB/s", note, cell, "scan")


def background_cell(figures, part, after, system, size):
    seconds = figures.middle(part, system, size, lambda turn: turn["background"][after]["seconds"])
    written_bytes = figures.middle(part, system, size, lambda turn: max(turn["background"][after]["bytes"]))
    if seconds is None:
        return "-"
    passes = figures.middle(part, system, size, lambda turn: turn["background"][after].get("passes", 1))
    return f"{seconds:.1f} s, {written_bytes / 1e6:,.0f} MB" + (f", {passes:.0f} passes" if passes > 1 else "")


def background(figures, part, after, title):
    """Returns a table of the flushes, compactions and gc that follow the step `after`."""
    cell = functools.partial(background_cell, figures, part, after)
    note = (
        "The time until flushes, compactions and gc have finished, and the bytes that the busiest node writes "
        "in this time. The reads start afterwards. The script needs about 1.5 s to find that the nodes are idle."
    )
    return by_system(figures, title, note, cell, part)


def settling(figures):
    """Returns a table of the background work that short scans cause."""

    def cell(system, size):
        text = background_cell(figures, "sizes", "scan", system, size)
        runs = list(figures.values("sizes", system, size, lambda turn: turn["background"]["scan"]["is_settled"]).values())
        return text if all(runs) else f"{text} ({runs.count(False)} of {len(runs)} runs did not settle)"

    note = (
        "The time from the first short scan until the nodes stay idle although the scans continue, and the bytes "
        "that the busiest node writes in this time. The settled short scans start afterwards, or at the time limit."
    )
    return by_system(figures, "Background work until short scans have settled", note, cell)


def written(figures, part, title):
    def cell(system, size):
        return number(figures.middle(part, system, size, highest("written")))

    note = (
        "For the node that wrote most, from the start of the load until the nodes are idle. "
        "The load writes each key once, and the kernel counts whole pages."
    )
    return by_system(figures, title, note, cell, part)


def rates(figures, op):
    def cell(system, size):
        rate = figures.middle("sizes", system, size, of(op, "rate"))
        if rate is None:
            return "-"
        p99 = figures.middle("sizes", system, size, latency(op, "p99"))
        read = figures.middle("sizes", system, size, of(op, "disk_read"))
        source = "" if op == "put" or read is None else ", page cache" if read < 0.01 else f", disk {read:.2f}"
        return f"{number(rate, 1)} (p99 {number(p99, 1)} ms{source})"

    note = "Medians, with the median of the 99th percentiles in brackets."
    if op != "put":
        note += " `disk` is the number of bytes that the nodes read from the disk per byte of values."
    return by_system(figures, f"{TITLES[op]} per second", note, cell)


def ratio_table(figures, op, part="sizes", title=None):
    """Returns a table with the ratios of the first system's throughput to that of each other system."""
    if not figures.systems(part):
        return None
    first, *others = figures.systems(part)
    table = by_system(
        figures,
        f"{title or TITLES[op]}: {first} over each system",
        "Median (extremes) of the ratios of single repetitions. The mean is geometric, over the sizes of its row.",
        lambda system, size: text_of(figures.ratio(part, first, system, size, of(op, "rate"))),
        part,
        systems=others,
    )
    if table:
        table.columns.append("mean")
        for row in table.rows:
            row.append(text_of(figures.mean_ratio(first, row[0], figures.sizes(part), of(op, "rate"), part)))
    return table


def cpu(figures, op):
    def cell(system, size):
        servers = figures.middle("sizes", system, size, of(op, "cpu_us"))
        client = figures.middle("sizes", system, size, of(op, "client_cpu_us"))
        return "-" if servers is None else f"{number(servers, 0)} ({number(client, 0)})"

    note = "Total of the three servers. The CPU time of the load generator is in brackets."
    return by_system(figures, f"CPU per {op}, us", note, cell)


def scan_costs(figures, op):
    def cell(system, size):
        metrics = ("cpu_us", "client_cpu_us", "read_calls")
        servers, client, reads = (figures.middle("sizes", system, size, of(op, metric)) for metric in metrics)
        if servers is None:
            return "-"
        return f"{number(servers, 0)} us ({number(client, 0)})" + ("" if reads is None else f", {number(reads, 1)} reads")

    note = (
        "Totals of the three servers, including their background work. The CPU time of the load generator is in "
        "brackets. Reads are system calls, whether the page cache or the disk serves them."
    )
    return by_system(figures, f"{SHORT_SCANS[op]}: CPU time and reads per scan", note, cell)


def raw_tables(figures):
    """Returns tables with the limits of the raw disk, and the share that the systems reach."""
    names = {
        "disk_mb": "disk, MB/s of three writers",
        "disk_direct_mb": "the same without the page cache",
        "syncs": "syncs/s of the faster way",
        "group": "bytes per sync",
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


def ycsb_conditions(figures):
    """Returns the sentence that states the volume of YCSB, for its table and its plot."""
    size = figures.sizes("ycsb")[0]
    keys = figures.middle("ycsb", figures.systems("ycsb")[0], size, lambda turn: turn["keys"])
    return f"{keys * size / 1e9:.3g} GB in values of {size_name(size)}; the paper loads 100 GB"


def ycsb(figures):
    """Returns a table of the operations per second of YCSB Load and A to F."""
    if not (systems := figures.systems("ycsb")):
        return None
    size = figures.sizes("ycsb")[0]

    def cell(system, phase):
        rate = figures.middle("ycsb", system, size, of(phase, "rate"))
        ratio = figures.ratio("ycsb", "nezha", system, size, of(phase, "rate"))
        return number(rate) + (f" ({ratio.middle:.2f})" if ratio and system != "nezha" else "")

    rows = [[title, *(cell(system, phase) for system in systems)] for phase, title in WORKLOADS.items()]
    amplification = [number(figures.middle("ycsb", system, size, highest("written"))) for system in systems]
    rows.append(["Bytes written per byte loaded", *amplification])
    rows.append(["Background work after the load", *(background_cell(figures, "ycsb", "load", system, size) for system in systems)])
    note = (
        f"{ycsb_conditions(figures)}. In brackets: nezha divided by the system. "
        f"Turns, by column: {', '.join(str(len(figures.turns('ycsb', system, size))) for system in systems)}."
    )
    return Table("YCSB, operations per second", note, ["workload", *systems], rows)


def memory(figures):
    """Returns a table of the results with less memory than data."""
    rows, titles = [], measured_titles(figures, "memory") or TITLES
    for size in figures.sizes("memory"):
        for system in figures.systems("memory"):
            rates_ = [figures.middle("memory", system, size, of(op, "rate")) for op in titles]
            rows.append([system, size_name(size)] + [number(rate, 1) for rate in rates_])
    rows += [[system, "-"] + ["failed"] * len(titles) for system in figures.failing("memory")]
    note = (
        "Results with more data than memory. A control group limits the memory of the processes and their "
        "page cache. In failed turns, the kernel killed a node that exceeded the limit, or a node did not "
        "respond. The results file contains the reason."
    )
    columns = ["system", "value", *titles.values()]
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
        "errors": of("overwrite", "errors"),
    }
    systems, compared = figures.systems("time"), list(metrics)[:2]
    rows = [
        [system, size_name(size)]
        + [number(figures.middle("time", system, size, read)) for read in metrics.values()]
        + [text_of(figures.ratio("time", system, systems[-1], size, metrics[name])) for name in compared]
        for size in figures.sizes("time")
        for system in systems
    ]
    note = (
        "Overwrites of random keys while gc and compactions run. With etcd's client, both stores compact their "
        "history. The bytes are those of the node that wrote most. The ratios are those to the last system."
    )
    columns = ["system", "value", *metrics, "ratio of puts", "ratio of p99"]
    return Table("Overwrites", note, columns, rows) if rows else None


def failovers(figures):
    """Returns a table of the time without a leader."""
    rows = [
        [system, str(len(turn["failovers"])), text_of(Spread.of(turn["failovers"]))]
        for system in figures.systems("failover")
        for turn in figures.turns("failover", system, 0).values()
    ]
    note = "From SIGKILL of the leader of an idle cluster until a put succeeds. Median (extremes)."
    return Table("Failover", note, ["system", "kills", "seconds"], rows) if rows else None
