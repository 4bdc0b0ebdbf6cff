"""The paper's comparison (mode `paper`), a comparison with etcd (mode `bench`), and a short form of each.

Every system runs on loopback, with the same load generator. Each turn starts a new cluster
of one system, and the systems alternate within each repetition.
"""

import contextlib
import functools
import itertools
import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import breadth
import plan
from clusters import NODES, Failed, Nezha, say, wait_for, waits_for_disk
from plan import KILLS, OVER_TIME, PARTS, PHASES, PUBLISHED_SECONDS, RAW, scan_clients_of, turn_of
from report.figures import Figures
from report.tables import tables
from scale.memory_limit import MemoryLimit, drop_page_cache
from stage import Stage, add_load_options, figures_of, sampling
from units import MIB, integers, median, parse_size, size_name, sizes, words

METHOD = """\
Each system runs as three server processes on the loopback interface of one machine, and shares the cores with
the load generator. A turn starts an empty cluster of one system, loads the same keys, and waits until the
nodes are idle. It then measures linearizable gets and scans. Timed phases start with a warm-up. In the paper's
comparison, the puts are the load; next to etcd, they are a last phase with new keys. The systems alternate within a repetition, and every second repetition reverses their order.

Every system syncs a write on a quorum with fdatasync before it acknowledges the write. The baselines use the
same server, network, Raft and log with another storage engine. etcd is version 3.5 with default settings,
except for a larger space quota. Both stores keep only 30 s of revisions during overwrites. The
settings `paper` are RocksDB's defaults without block cache and filters, as in the paper's prototype. The
settings `tuned` suit production.

After the load, the script waits until flushes, compactions and automatic gc have finished. It requests no
gc and no compaction. Clients are closed loops, so that latencies are those under
full load. Short scans return 100 rows, and use fewer clients if more than 128 MiB of rows would be in flight.
The first short scans make Nezha's gc sort the values, and compete with it. In the paper's comparison, the clients
of every system then keep scanning until the nodes stay idle, and the settled short scans are measured afterwards.
The load generator verifies every value that it reads. The full scan uses one node, and its client h2load
only counts bytes.

Written bytes are write_bytes in /proc, which counts whole pages. CPU time is the user and system time of the
servers. For the raw disk, three writers append and sync records. Each record has the size of the largest
group that the clients can fill. The result is that of the faster method, with or without the page cache.

Each ratio compares results of one repetition. Tables show the median and, in brackets, the extremes."""
# Options that must be the same for all turns in one file.
FIXED = (
    "seconds puts volume ycsb_volume keys_max clients load_clients scan_clients scan_length warmup memory_limit "
    "members history scan_volume scan_memory_limit scan_settle_limit"
).split()
# Time limit for compactions and gc after a load, in seconds.
BACKGROUND_LIMIT = 1800
# While short scans settle, the nodes are checked for background work at this interval, in seconds.
SETTLE_INTERVAL = 2
# A scan of 100 cached rows that crosses 16 runs earns GC 4 KiB for merging them. So scans have settled if GC stays
# idle while they read one row per this many bytes of the store.
SETTLE_BYTES_PER_ROW = 40
# GC never sorts values of this size or more.
UNSORTED_SIZE = 32 << 10
# Full scans from the disk have settled after this many without background work. 16 KiB values need about ten.
SETTLE_PASSES = 20
# Disk space of a node per byte of values: the Raft log, the values, and the output of a compaction or of GC.
# Loads of 10 GB peak at 1.4.
SPACE_FACTOR = 2
# Disk space that all nodes together may fill in a second of puts.
PUT_BYTES_PER_SECOND = 1.5e9
# Number of equal parts of a load for which the results have the time.
LOAD_STEPS = 20
# YCSB tables: one with the keys to read, and one for the keys that the measured puts add.
READ_KEYS, NEW_KEYS = "r", "w"
# Keys of the transactions. With 128 clients, 6 % have a conflict.
TXN_KEYS = 2000

ENGINES = ["nezha-nogc", "original", "original-synced", "pasv", "dwisckey"]
PAPER = {
    "help": "the paper's comparison: loads of 4 GB, gets, scans, YCSB Load and A-F; two to four hours",
    # The baselines have no history.
    "history": "off",
    "puts": "load",
    "scan_settle_limit": 1800.0,
    "systems": "nezha,original:paper,original:tuned",
    "ycsb_systems": "nezha,original:paper,original:tuned",
    "scan_systems": "nezha,original:paper,original:tuned",
    # With the settings of Nezha, `nezha-nogc` differs from it only in gc.
    "further_systems": "nezha-nogc:tuned,pasv:paper,dwisckey:paper",
    "etcd_sizes": "none",
    "time_systems": "nezha,original:tuned",
    "failover_systems": "nezha",
    "breadth_keys": "none",
    "sizes": "1KiB,4KiB,16KiB,64KiB,256KiB",
    "volume": "4GB",
    "keys_max": 2_000_000,
    "ycsb_size": "16KiB",
    "ycsb_volume": "2GB",
    "repetitions": 2,
}
BENCH = {
    "help": "Nezha with its defaults and etcd, through etcd's client and through Nezha's; about 45 minutes",
    "history": "default",
    "puts": "phase",
    # The loads are too small to be worth sorting.
    "scan_settle_limit": 0.0,
    "systems": "nezha,etcd",
    "ycsb_systems": "none",
    "scan_systems": "none",
    "further_systems": "none",
    "etcd_sizes": "256,4KiB,64KiB",
    "time_systems": "nezha-etcd,etcd",
    "failover_systems": "nezha,etcd",
    "breadth_keys": "20000,200000",
    "sizes": "256,4KiB",
    "volume": "128MiB",
    "keys_max": 100_000,
    "ycsb_size": "4KiB",
    "ycsb_volume": "400MiB",
    "repetitions": 3,
}
SHORT = dict.fromkeys(("ycsb_systems", "scan_systems", "further_systems", "time_systems", "failover_systems"), "none")
PAPER_SHORT = {
    "help": "YCSB Load and A-F with 1 GB, on Nezha and on the paper's baseline; under ten minutes",
    "sizes": "none",
    "ycsb_systems": "nezha,original:paper",
    "ycsb_volume": "1GB",
    "repetitions": 1,
}
MODES = {
    "paper": PAPER,
    "bench": BENCH,
    "paper-short": PAPER | SHORT | PAPER_SHORT,
    "short": BENCH | SHORT | {"help": "etcd's client with values of 256 B; seven minutes"}
    | {"sizes": "none", "etcd_sizes": "256", "breadth_keys": "none"},
}


class Suite(Stage):
    """Runs turns."""

    def turn(self, turn, seconds):
        """Runs one turn on a new cluster, and returns its measurements."""
        if turn.system == RAW:
            return self.raw(turn)
        if turn.part == "breadth":
            return breadth.measure(self, turn.size)
        parts = {"ycsb": self.workloads, "time": self.over_time, "failover": self.failover}
        parts["etcd"] = self.etcd_client
        with contextlib.ExitStack() as stack:
            # One node serves a scan. Two more would only make the load slower.
            cluster = self.cluster(turn.system, 1 if turn.part == "scan" else NODES)
            # Clients of the etcd API need the history.
            if self.options.history == "off" and cluster.driver.startswith("nezha"):
                cluster.options.insert(0, "--history=off")
            if turn.part == "time" and cluster.driver == "etcd":
                cluster.options.append(f"--auto-compaction-retention={seconds * OVER_TIME / 3:.0f}s")
            if turn.part == "memory":
                cluster.join = stack.enter_context(MemoryLimit(self.options.memory_limit)).join
            if turn.part == "scan":
                limit = stack.enter_context(MemoryLimit(self.options.scan_memory_limit))
                parts["scan"] = functools.partial(self.full_scans, limit)
            stack.enter_context(cluster)
            try:
                return parts.get(turn.part, self.reads_and_puts)(cluster, turn, seconds)
            finally:
                # Two nodes are faster than three, so that the result would be wrong.
                cluster.check_running()

    def reads_and_puts(self, cluster, turn, seconds):
        """Loads the same keys into every system, and measures reads. The puts are the load, or a last phase."""
        keys = plan.keys_of(self.options, turn)
        measured = self.loaded(cluster, turn.size, keys)
        ops, clients = measured["ops"], self.options.clients
        ops["get"] = figures_of(self.load(cluster, "get", turn.size, clients, seconds, keys, table=READ_KEYS))
        scans_began, written_before = time.monotonic(), cluster.written()
        ops["scan"] = figures_of(self.short_scans(cluster, turn.size, keys, seconds))
        if self.options.scan_settle_limit:
            measured["background"]["scan"] = self.scan_until_settled(cluster, turn.size, keys, scans_began, written_before)
            ops["scan-settled"] = figures_of(self.short_scans(cluster, turn.size, keys, seconds))
        if self.options.puts == "load":
            ops["put"] = ops["load"]
        else:
            self.check_disk(seconds * PUT_BYTES_PER_SECOND)
            ops["put"] = figures_of(self.load(cluster, "put", turn.size, clients, seconds, table=NEW_KEYS))
        return measured

    def short_scans(self, cluster, size, keys, seconds, warmup=None):
        length = min(self.options.scan_length, keys)
        clients = scan_clients_of(self.options, size, length)
        properties = {"table": READ_KEYS, "minscanlength": length, "maxscanlength": length}
        return self.load(cluster, "scan", size, clients, seconds, keys, warmup, **properties)

    def scan_until_settled(self, cluster, size, keys, began, written_before):
        """Continues the short scans that started at `began`, until they cause no more background work.

        Waiting would not do, because GC sorts a segment only after scans have paid for that. So the nodes must stay
        idle for the length of a phase, and while the scans read enough rows to pay for all segments.
        """
        busy_until, written, idle_rows = began, written_before, 0
        rows_min = keys * size // SETTLE_BYTES_PER_ROW if has_gc(cluster) and size < UNSORTED_SIZE else keys
        while True:
            now = time.monotonic()
            if self.is_working(cluster, written):
                busy_until, idle_rows = now, 0
            is_settled = idle_rows >= rows_min and now - busy_until >= self.options.seconds
            if is_settled or now - began >= self.options.scan_settle_limit:
                seconds = round(busy_until - began, 1)
                return {"seconds": seconds, "bytes": written_since(cluster, written_before), "is_settled": is_settled}
            written = cluster.written()
            scans = self.short_scans(cluster, size, keys, SETTLE_INTERVAL, warmup=0)
            idle_rows += scans["ops"] * self.options.scan_length

    def pass_until_settled(self, cluster, scan):
        """Repeats the full `scan`, which has run once, until it causes no more background work.

        Returns the sum of that work, and the number of passes up to the last one that caused any.
        """
        total = self.wait_for_background(cluster) | {"passes": 1}
        passes = 1
        while has_gc(cluster) and passes < total["passes"] + SETTLE_PASSES:
            before = cluster.written()
            scan()
            passes += 1
            seconds = self.wait_for_background(cluster)["seconds"]
            written = written_since(cluster, before)
            if sum(written) > MIB:
                written = [sum(each) for each in zip(total["bytes"], written, strict=True)]
                total = {"seconds": total["seconds"] + seconds, "bytes": written, "passes": passes}
        return total

    def etcd_client(self, cluster, turn, seconds):
        """Measures gets and writes of many clients on all members, and of one client at the leader."""
        keys = plan.keys_of(self.options, turn)
        measured = self.loaded(cluster, turn.size, keys)
        for name in PHASES["etcd"]:
            op, _, one = name.partition("-")
            # With `all`, one client would call the first member, which is the leader only in some turns.
            clients, cluster.members = (1, "leader") if one else (self.options.clients, "all")
            # Each phase of puts has its own table, so that all its keys are new.
            properties = {"keys": keys, "table": READ_KEYS} if op == "get" else {"table": NEW_KEYS + one}
            if op == "txn":
                # The driver reads the revisions of these keys before it starts.
                self.fill(cluster, turn.size, 0, TXN_KEYS, table="t")
                op, cluster.driver, properties = "overwrite", "etcd-txn", {"keys": TXN_KEYS, "table": "t"}
            result = self.load(cluster, op, turn.size, clients, seconds, **properties)
            measured["ops"][name] = figures_of(result)
        return measured

    def full_scans(self, limit, cluster, turn, seconds):
        """Measures the full scan: from the disk with a memory limit, and then from the page cache.

        Nezha's gc sorts short values because of the limit, and others after several scans. The first scan therefore
        has a figure of its own.
        """
        keys = plan.keys_of(self.options, turn)
        measured = self.loaded(cluster, turn.size, keys)
        ops = measured["ops"]

        def restart(join):
            cluster.signal(0, signal.SIGTERM)
            cluster.join = join
            cluster.execute(0)
            cluster.wait_ready()
            return self.wait_for_background(cluster)

        def scan(is_cold):
            if is_cold:
                drop_page_cache(cluster.directory)
            return self.scan_all(cluster, keys * turn.size)

        def median_scan(is_cold):
            scans = []
            while sum(1 / each["rate"] for each in scans) < seconds:
                scans.append(scan(is_cold))
            return sorted(scans, key=lambda each: each["rate"])[len(scans) // 2]

        # The limit starts only now, because the memtables of the tuned baselines exceed it during a load.
        without_limit = cluster.join
        measured["background"]["restart"] = restart(limit.join)
        ops["scan-first"] = scan(is_cold=True)
        measured["background"]["scan"] = self.pass_until_settled(cluster, lambda: scan(is_cold=True))
        ops["scan"] = median_scan(is_cold=True)
        restart(without_limit)
        # This scan fills the page cache, with pages that do not count for the limit.
        scan(is_cold=True)
        self.wait_for_background(cluster)
        ops["scan-cached"] = median_scan(is_cold=False)
        return measured

    def loaded(self, cluster, size, keys):
        """Writes the keys for the reads, and measures the bytes that each node writes to disk."""
        self.check_disk(SPACE_FACTOR * len(cluster.nodes) * keys * size)
        before = cluster.written()
        result = self.fill(cluster, size, 0, keys, table=READ_KEYS)
        background = self.wait_for_background(cluster)
        logical = result["bytes_put"]
        return {
            "keys": keys,
            "progress": progress_of(result["series"]),
            "background": {"load": background},
            "written": written_since(cluster, before, logical),
            "stored": [held / logical for held in cluster.stored()],
            "ops": {"load": figures_of(result)},
        }

    def wait_for_background(self, cluster):
        """Waits until flushes, compactions and gc have finished.

        Returns the seconds, and the bytes that each node has written in this time.
        Low CPU use is not enough: gc limits its rate, and a compaction may wait for the disk.
        """

        def finished():
            before = cluster.written()
            cluster.wait_idle(self.options.settle)
            return not (self.is_working(cluster, before) or any(map(waits_for_disk, cluster.pids())))

        began = time.monotonic()
        written_before = cluster.written()
        wait_for("the end of compactions and gc", finished, BACKGROUND_LIMIT, interval=0)
        return {"seconds": round(time.monotonic() - began, 1), "bytes": written_since(cluster, written_before)}

    def is_working(self, cluster, written_before):
        """Whether the nodes have written since `written_before`, or one of them is running a GC job."""
        if sum(written_since(cluster, written_before)) > MIB:
            return True
        return has_gc(cluster) and any(node.get("job") for node in self.gc_status(cluster))

    def gc_status(self, cluster):
        return self.json("kvctl", ["gc", "status", "-w", "json"], cluster)

    def workloads(self, cluster, turn, seconds):
        """Runs the load, and then the workloads in the order that YCSB recommends."""
        records = plan.keys_of(self.options, turn)
        measured = self.loaded(cluster, turn.size, records)
        properties = {"recordcount": records, "fieldcount": 1, "fieldlength": turn.size, "table": READ_KEYS}
        properties |= {"writeallfields": "true", "operationcount": 0, "maxexecutiontime": seconds}
        for name in PHASES["ycsb"]:
            result = self.ycsb(cluster, ["--run", "--workload", name], self.options.clients, properties)
            measured["ops"][name] = figures_of(result)
        return measured

    def over_time(self, cluster, turn, seconds):
        """Overwrites random keys, and records the throughput of each second and the gc jobs."""
        keys = plan.keys_of(self.options, turn)
        measured = self.loaded(cluster, turn.size, keys)
        before = cluster.written()
        seconds, clients = seconds * OVER_TIME, self.options.clients
        sampler = sampling(lambda: self.gc_status(cluster))
        with sampler if isinstance(cluster, Nezha) else contextlib.nullcontext([]) as samples:
            result = self.load(cluster, "overwrite", turn.size, clients, seconds, keys, table=READ_KEYS)
        self.wait_for_background(cluster)
        measured["ops"]["overwrite"] = figures_of(result)
        measured["rewritten"] = written_since(cluster, before, result["bytes_put_with_warmup"])
        # Ignore the last second, which is incomplete.
        rates = [round(second["ops_per_second"]) for second in result["series"][:-1]]
        gc = gc_series(samples, result["began_unix_us"] / 1e6)
        measured["series"] = {"puts_per_second": rates, "gc": gc}
        return measured

    def failover(self, cluster, _turn, _seconds):
        """Kills the leader several times, and measures the time until another node has acknowledged a put."""
        times = []
        for _ in range(KILLS):
            leader = cluster.leader()
            began = time.monotonic()
            cluster.signal(leader, signal.SIGKILL)
            times.append(first_put(cluster, [node for node in cluster.nodes if node != leader]) - began)
            cluster.execute(leader)
            cluster.wait_ready()
            time.sleep(self.options.settle)
        return {"failovers": times}

    def raw(self, turn):
        """Measures the raw disk for this size."""
        options = self.options
        group = plan.group_of(turn.size, options.clients)
        cached, direct = self.probe_disk(group), self.probe_disk(group, "--direct")
        disk = max(cached, direct, key=lambda probe: probe["mb_per_second"])
        return {
            "group": group,
            "disk_mb": disk["mb_per_second"],
            "syncs": disk["syncs_per_second"],
            "disk_direct_mb": direct["mb_per_second"],
        }

    def probe_disk(self, size, *arguments):
        # The probe does not overwrite the files of an interrupted run.
        shutil.rmtree(self.work / "disk", ignore_errors=True)
        probe = ["bench", "disk", "--dir", self.work / "disk", "--size", size, "--writers", NODES]
        return self.json("kvctl", [*probe, *arguments, "--seconds", self.options.seconds, "--json"])


def has_gc(cluster):
    return isinstance(cluster, Nezha) and cluster.store.partition(":")[0] not in ENGINES


def written_since(cluster, before, logical=1):
    """Returns the bytes that each node has written since `before`, divided by `logical`."""
    return [(b - a) / logical for a, b in zip(before, cluster.written())]


def progress_of(series):
    """Returns the seconds after which a load had written each of LOAD_STEPS equal parts of its keys."""
    total, done, before, times = sum(second["ops"] for second in series), 0, 0, []
    for second in series:
        done += second["ops"]
        while len(times) < LOAD_STEPS and (excess := done - total * (len(times) + 1) / LOAD_STEPS) >= 0:
            times.append(round(second["at"] - (second["at"] - before) * excess / second["ops"], 3))
        before = second["at"]
    return times


def first_put(cluster, nodes, wait=60):
    """Starts a put every 20 ms, at one node after the other. Returns the time of the first success.

    The puts overlap, because a node may forward one to the former leader and wait for it.
    """
    acknowledged = []

    def put(node):
        # The pool discards the exception of a failed put.
        cluster.request(node, "/v3/kv/put", {"key": "AA=="}, timeout=1)
        acknowledged.append(time.monotonic())

    with ThreadPoolExecutor(64) as pool:
        for node in itertools.islice(itertools.cycle(nodes), round(wait / 0.02)):
            pool.submit(put, node)
            time.sleep(0.02)
            if acknowledged:
                return min(acknowledged)
    raise Failed(f"no put succeeded within {wait} s\n{cluster.log_tails()}")


def gc_series(samples, began):
    """Returns per sample: time since `began`, nodes with a gc job, highest share of the space limit."""
    series = []
    for at, nodes in samples:
        answered = [node for node in nodes if node["error"] is None]
        limited = [node for node in answered if node["space"]["limit_bytes"]]
        share = max((node["file_bytes"] / node["space"]["limit_bytes"] for node in limited), default=None)
        series.append([round(at - began, 2), sum(bool(node.get("job")) for node in answered), share])
    return series


def measure(options, results, fixed):
    """Runs the missing turns."""
    suite = Suite(options)
    turns = [turn for turn in plan.turns_of(options) if turn.part in options.only]
    parts = {turn.part for turn in turns}
    if not turns:
        raise Failed(f"no turns in mode {options.mode}: choose systems and sizes for the parts of --only")
    # Fail now if a program is missing, or if the memory cannot be limited.
    suite.program("kvctl")
    for system in {turn.system for turn in turns} - {RAW}:
        if suite.cluster(system).driver != "nezha":
            suite.program("ycsb")
    if "scan" in parts:
        suite.program("h2load")
    if parts & {"memory", "scan"}:
        with MemoryLimit(options.memory_limit):
            pass
    results.plan(fixed)
    done = {turn_of(line) for line in results.of_kind("turn") if "failed" not in line}
    left, began = [turn for turn in turns if turn not in done], time.monotonic()
    say(f"{len(done)} turns done, {len(left)} to go")
    for at, turn in enumerate(left):
        if options.minutes and time.monotonic() - began > options.minutes * 60:
            return say(f"stopping after --minutes; the same command runs the other {len(left) - at} turns")
        run_turn(suite, results, turn, options.seconds)


def run_turn(suite, results, turn, seconds):
    began = time.monotonic()
    head = {"part": turn.part, "system": turn.system, "size": turn.size, "repetition": turn.repetition}
    head |= {"seconds": seconds, "load": os.getloadavg()[0]}
    try:
        measured = suite.turn(turn, seconds)
    except Failed as failure:
        measured = {"failed": str(failure)}
    results.add("turn", **head, took=round(time.monotonic() - began, 1), **measured)
    name = f"{turn.part} {size_name(turn.size)} {turn.system} #{turn.repetition + 1}"
    say(f"{name}: {summary(measured)}")


def summary(measured):
    """Returns one line about a turn for the progress output."""
    if "failed" in measured:
        return f"FAILED: {measured['failed']}"
    if "failovers" in measured:
        return f"median {median(measured['failovers']):.2f} s"
    if "kvctl" in measured:
        return f"{sum(measured['kvctl'].values()):.1f} s"
    if "disk_mb" in measured:
        return f"{measured['disk_mb']:,.0f} MB/s"
    if "scan-cached" in measured["ops"]:
        return ", ".join(f"{name} {op['mb']:,.0f} MB/s" for name, op in measured["ops"].items())
    return ", ".join(f"{name} {op['rate']:,.0f}/s" for name, op in measured["ops"].items())


def tables_of(results):
    figures = Figures(results.lines)
    return tables(figures) + list(filter(None, [breadth.table(figures)]))


def add_options(add, mode):
    default = MODES[mode]
    add("--only", PARTS, "parts to run", type=str, nargs="+", choices=PARTS, metavar="PART")
    add("--history", default["history"], "history of Nezha with its own clients", choices=["default", "off"])
    add("--systems", default["systems"], "systems for puts, gets and scans", type=words)
    add("--sizes", default["sizes"], "their value sizes, or none", type=sizes)
    add("--etcd-sizes", default["etcd_sizes"], "value sizes for etcd's client, or none", type=sizes)
    add("--scan-systems", default["scan_systems"], "systems for the full scan, or none", type=words)
    add("--scan-sizes", "1KiB,16KiB,256KiB", "value sizes for the full scan", type=sizes)
    add("--scan-volume", "960MiB", "bytes of values in the full scan", type=parse_size)
    add("--scan-memory-limit", "512MiB", "memory of its node, with the page cache", type=parse_size)
    add("--ycsb-systems", default["ycsb_systems"], "systems for YCSB Load and A-F, or none", type=words)
    add("--further-systems", default["further_systems"], "systems with one turn of puts, gets, scans and YCSB at --ycsb-size, or none", type=words)
    add("--ycsb-size", default["ycsb_size"], "value size for YCSB and for overwrites", type=parse_size)
    add("--ycsb-volume", default["ycsb_volume"], "bytes to load before YCSB and overwrites", type=parse_size)
    add("--memory-systems", "none", "systems for the memory limit, or none", type=words)
    add("--memory-size", "16KiB", "value size with the memory limit", type=parse_size)
    add("--memory-limit", "1536MiB", "memory of all three processes and their page cache", type=parse_size)
    add("--time-systems", default["time_systems"], "systems for overwrites over time, or none", type=words)
    add("--failover-systems", default["failover_systems"], "systems for failovers, or none", type=words)
    add("--breadth-keys", default["breadth_keys"], "numbers of keys for timing kvctl's commands, or none", type=integers)
    add("--volume", default["volume"], "bytes to load before the measurements", type=parse_size)
    add("--puts", default["puts"], "measure puts as this load, or in a later phase", choices=["load", "phase"])
    add("--keys-max", default["keys_max"], "maximum number of keys to load")
    add("--scan-clients", 32, "maximum clients for short scans; at most 128 MiB of rows are in flight")
    add("--scan-length", 100, "rows in each short scan")
    add("--scan-settle-limit", default["scan_settle_limit"], "most seconds for short scans to settle; 0 measures only the first ones")
    add("--repetitions", default["repetitions"], "number of repetitions")
    add("--minutes", None, "start no further turn after this time (default: no limit)", type=float)
    add("--seconds", PUBLISHED_SECONDS, "measured time of each phase")
    add_load_options(add, warmup=1, settle=1, load_clients=128)
