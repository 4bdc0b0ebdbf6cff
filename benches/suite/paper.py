#!/usr/bin/env python3
"""Runs the paper's comparison, or a shorter one with etcd, and prints its tables. See --help.

Every system runs as three processes on loopback, with the same load generator. Each turn starts a new cluster of one system,
and the systems alternate within each repetition. The script appends the result of each turn to --output as a JSON line, and
skips turns that the file already contains. To continue an interrupted run, start it again with the same options. To start from
the beginning, remove the file. benches/suite/write_report.py creates a report with plots.
"""

import argparse
import contextlib
import os
import pathlib
import subprocess
import sys
import threading
import time

import common
import plan as suite
from report import tables
from clusters import NODES, Failed, Nezha, say
from common import parse_size, probe_disk, size_name
from report.figures import Figures
from memory_limit import MemoryLimit
from plan import OVER_TIME, PHASES, RAW, Results, load_clients_of, scan_clients_of

# Time limit for loading keys, in seconds.
LOAD_LIMIT = 600
# Approximate size of the response to a put.
ANSWER_BYTES = 16
# YCSB tables: one with the keys to read, and one for the keys that the measured puts add.
READ_KEYS, NEW_KEYS = "r", "w"

BASELINES = "nezha-nogc,original,original-synced,pasv,dwisckey".split(",")
MODES = {
    "paper": {
        "help": "the paper's comparison: put, get and scan with seven sizes, YCSB Load and A-F, all baselines; three hours",
        "systems": ["nezha", "nezha:paper"] + [f"{name}:{at}" for name in BASELINES for at in ("paper", "tuned")],
        "memory_systems": "nezha,original:paper,original:tuned,dwisckey:tuned",
        "time_systems": "nezha,original:tuned",
        "sizes": "64,256,1KiB,4KiB,16KiB,64KiB,256KiB",
        "volume": "256MiB",
        "keys_min": 500,
        "keys_max": 500_000,
        "memtables": "130MiB",
        "load_clients": 512,
        "minutes": 180,
        "repetitions": 3,
        "warmup": 1,
        "settle": 2,
    },
    "bench": {
        "help": "nezha with pipelines and with unary calls, etcd, and original with both settings; 15 minutes",
        "systems": ["nezha", "nezha-unary", "etcd", "original:paper", "original:tuned"],
        "memory_systems": "none",
        "time_systems": "nezha",
        "sizes": "256,1KiB,4KiB,16KiB,64KiB,256KiB",
        "volume": "64MiB",
        "keys_min": 500,
        "keys_max": 100_000,
        "memtables": "0",
        "load_clients": 128,
        "minutes": 14,
        "repetitions": 2,
        "warmup": 0.5,
        "settle": 1,
    },
}


class Suite(common.Stage):
    """Runs turns."""

    def system(self, name):
        """Creates a cluster of a system: one of clusters.STORES, or an engine with settings, such as original:paper."""
        return self.cluster(f"baseline:{name}" if ":" in name else name)

    def has_baselines(self):
        return True

    def run(self, turn, seconds):
        """Runs one turn on a new cluster, and returns its measurements."""
        if turn.system == RAW:
            return self.raw(turn)
        with contextlib.ExitStack() as stack:
            cluster = self.system(turn.system)
            if turn.part == "memory":
                cluster.join = stack.enter_context(MemoryLimit(self.options.memory_limit)).join
            stack.enter_context(cluster)
            phases = {"sizes": self.reads_and_puts, "memory": self.reads_and_puts, "ycsb": self.workloads, "time": self.over_time}
            try:
                return phases[turn.part](cluster, turn, seconds)
            finally:
                # Two nodes are faster than three, so that the result would be wrong. The logs explain the failure.
                cluster.check_running()

    def reads_and_puts(self, cluster, turn, seconds):
        """Loads the same keys into every system, measures reads, and then measures puts of new keys."""
        keys = suite.keys_of(self.options, turn)
        measured = self.loaded(cluster, turn.size, keys)
        cluster.collect()
        known = {"keys": keys, "table": READ_KEYS}
        length = min(self.options.scan_length, keys)
        scans = known | {"minscanlength": length, "maxscanlength": length}
        phases = {
            "get": (self.options.clients, known),
            "scan": (scan_clients_of(self.options, turn.size, length), scans),
            "put": (self.options.clients, {"table": NEW_KEYS}),
        }
        for name in PHASES[turn.part]:
            clients, properties = phases[name]
            result = self.load(cluster, name, turn.size, clients, seconds=seconds, **properties)
            measured["ops"][name] = figures_of(result)
        return measured

    def loaded(self, cluster, size, keys):
        """Writes the keys for the reads, and measures the bytes that each node writes to disk."""
        before = cluster.written()
        clients = load_clients_of(self.options, size)
        result = self.load(cluster, "put", size, clients, keys, seconds=LOAD_LIMIT, warmup=0, table=READ_KEYS)
        if result["ops"] < keys:
            raise Failed(f"only {result['ops']} of {keys} values were loaded within {LOAD_LIMIT} s")
        # Count the flushes and compactions after the last put too, and keep them out of the following reads.
        rest = cluster.wait_idle(self.options.settle)
        logical = result["bytes_put"]
        return {
            "keys": keys,
            "rest": rest,
            "written": [(b - a) / logical for a, b in zip(before, cluster.written())],
            "stored": [held / logical for held in cluster.stored()],
            "ops": {"load": figures_of(result)},
        }

    def workloads(self, cluster, turn, seconds):
        """Runs the load, and then the core workloads in the order that YCSB recommends. E also scans the inserts of D."""
        records = suite.keys_of(self.options, turn)
        measured = self.loaded(cluster, turn.size, records)
        cluster.collect()
        properties = {"recordcount": records, "fieldcount": 1, "fieldlength": turn.size, "writeallfields": "true"}
        properties |= {"table": READ_KEYS, "operationcount": 0, "maxexecutiontime": seconds}
        for name in PHASES["ycsb"]:
            result = self.ycsb(cluster, ["--run", "--workload", name], self.options.clients, properties)
            measured["ops"][name] = figures_of(result)
        return measured

    def over_time(self, cluster, turn, seconds):
        """Overwrites random keys, and records the throughput of each second and the gc jobs."""
        keys = suite.keys_of(self.options, turn)
        measured = self.loaded(cluster, turn.size, keys)
        before = cluster.written()
        with GcSampler(cluster) if isinstance(cluster, Nezha) else contextlib.nullcontext() as watch:
            result = self.load(
                cluster, "overwrite", turn.size, self.options.clients, keys, seconds * OVER_TIME, table=READ_KEYS
            )
        time.sleep(self.options.settle)
        logical = result["bytes_put_with_warmup"]
        measured["ops"]["overwrite"] = figures_of(result)
        measured["rewritten"] = [(b - a) / logical for a, b in zip(before, cluster.written())]
        # Ignore the last second, which is incomplete.
        rates = [round(second["ops_per_second"]) for second in result["series"][:-1]]
        gc = gc_series(watch, result["began_unix_us"] / 1e6) if watch else []
        measured["series"] = {"puts_per_second": rates, "gc": gc}
        return measured

    def raw(self, turn):
        """Measures the raw disk and an echo over loopback for these sizes."""
        options = self.options
        group = suite.group_of(turn.size, options.clients)
        cached, direct = (probe_disk(self.bench, self.work, group, options.raw_seconds, *kind) for kind in ([], ["--direct"]))
        disk = max(cached, direct, key=lambda probe: probe["mb_per_second"])
        measured = {"group": group, "disk_mb": disk["mb_per_second"], "syncs": disk["syncs_per_second"]}
        measured["disk_direct_mb"] = direct["mb_per_second"]
        for kind in ("unary", "stream"):
            arguments = ["echo", "--json", "--mode", kind, "--size", turn.size, "--answer-size", ANSWER_BYTES]
            arguments += ["--clients", options.clients, "--connections", options.connections]
            arguments += ["--seconds", options.raw_seconds, "--warmup", 0]
            try:
                measured[f"echo_{kind}"] = self.bench.json(arguments, [], 120)["ops_per_second"]
            except Failed as failure:
                # The share of the disk does not need this result.
                say(f"echo: {str(failure).splitlines()[0]}")
        return measured


class GcSampler:
    """Samples the gc status of every node once a second."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.samples = []
        self.stop = threading.Event()
        self.thread = threading.Thread(target=self.work, daemon=True)

    def work(self):
        while not self.stop.wait(1):
            try:
                self.samples.append((time.time(), self.cluster.gc_status()))
            except (Failed, subprocess.TimeoutExpired, ValueError) as failure:
                say(f"gc status: {failure}")

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stop.set()
        self.thread.join()


def figures_of(result):
    """Returns the metrics of one phase that the results file contains."""
    return {
        "rate": result["ops_per_second"],
        "mb": result.get("mb_per_second"),
        "latency_us": result["latency_us"],
        "cpu_us": sum(process["cpu_us_per_op"] or 0 for process in result["processes"]),
        "client_cpu_us": result["client_cpu_seconds"] * 1e6 / max(result["ops"], 1),
        "rss_peak": max((process["rss_peak_bytes"] for process in result["processes"]), default=None),
        "errors": sum(result["errors"].values()),
    }


def gc_series(watch, began):
    """Returns for each sample: seconds since `began`, number of nodes with a gc job, highest used share of the space limit."""
    looks = []
    for at, nodes in watch.samples:
        answered = [node for node in nodes if node["error"] is None]
        shares = [node["file_bytes"] / node["space"]["limit_bytes"] for node in answered if node["space"]["limit_bytes"]]
        looks.append([round(at - began, 2), sum(bool(node.get("job")) for node in answered), max(shares, default=None)])
    return looks


def run(options):
    """Runs the missing turns within the budget, and prints the tables."""
    stage = Suite(options)
    results = Results(options.output or stage.work / f"{options.mode}.jsonl")
    check(stage)
    plan = results.plan(options) or make_plan(options, results)
    results.add("facts", **common.machine_facts(stage))
    try:
        run_turns(stage, results, plan)
    finally:
        for table in tables.tables(Figures(results.lines)):
            print(table.markdown(), flush=True)


def check(stage):
    """Raises Failed if a program is missing or the memory cannot be limited."""
    options = stage.options
    for system in dict.fromkeys(options.systems + options.memory_systems + options.ycsb_systems + options.time_systems):
        stage.system(system)
    if options.memory_systems:
        with MemoryLimit(options.memory_limit):
            pass


def make_plan(options, results):
    """Divides the budget into phases, and records the result, because a resumed run must use the same durations."""
    turns = suite.turns_of(options)
    budget = options.minutes * 60
    if options.seconds is None:
        seconds, repetitions = suite.divide(turns, suite.Lengths(options), budget)
    else:
        seconds, repetitions = options.seconds, options.repetitions
    results.add("plan", fixed=results.fixed(options), seconds=seconds, repetitions=repetitions, budget=budget)
    if repetitions < options.repetitions:
        say(f"{options.minutes:g} minutes allow {repetitions} of {options.repetitions} repetitions")
    return results.of_kind("plan")[-1]


def run_turns(stage, results, plan):
    seconds = plan["seconds"]
    lengths = suite.Lengths(stage.options, results.turns())
    done = results.done()
    wanted = [turn for turn in suite.turns_of(stage.options) if turn.repetition < plan["repetitions"]]
    left = [turn for turn in wanted if turn not in done]
    budget = stage.options.minutes * 60
    say(
        f"{results.path}: {len(wanted) - len(left)} turns done in {results.spent() / 60:.0f} min, {len(left)} to go, "
        f"phases of {seconds:g} s, about {lengths.total(left, seconds) / 60:.0f} min of {budget / 60:.0f}"
    )
    for at, turn in enumerate(left):
        if results.spent() + lengths.of(turn, seconds) > budget:
            dropped = left[at:]
            results.add("dropped", turns=len(dropped), repetitions=sorted({turn.repetition for turn in dropped}))
            say(f"time budget of {budget / 60:.0f} minutes used up: skipped {len(dropped)} turns, raise --minutes to run them")
            return
        run_turn(stage, results, turn, seconds)
        lengths.learn(results.of_kind("turn")[-1])


def run_turn(stage, results, turn, seconds):
    began = time.monotonic()
    head = {"part": turn.part, "system": turn.system, "size": turn.size, "repetition": turn.repetition}
    head |= {"seconds": seconds, "load": os.getloadavg()[0]}
    try:
        measured = stage.run(turn, seconds)
    except (Failed, subprocess.TimeoutExpired) as failure:
        measured = {"failed": str(failure)}
    results.add("turn", **head, took=round(time.monotonic() - began, 1), **measured)
    name = f"{turn.part} {size_name(turn.size)} {turn.system} #{turn.repetition + 1}"
    say(f"{name}: {summary(measured)}")


def summary(measured):
    """Returns one line about a turn for the progress output."""
    if "failed" in measured:
        return f"FAILED: {measured['failed']}"
    if "disk_mb" in measured:
        return f"{measured['disk_mb']:,.0f} MB/s"
    return ", ".join(f"{name} {op['rate']:,.0f}/s" for name, op in measured["ops"].items())


def parse(arguments):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_subparsers(dest="mode", required=True, metavar="MODE")
    for name, default in MODES.items():
        sub = modes.add_parser(name, help=default["help"], description=default["help"])
        systems = ",".join(default["systems"])
        add = sub.add_argument
        add("--systems", default=systems, help="systems to compare (%(default)s)")
        add("--sizes", default=default["sizes"], help="value sizes in bytes, or none (%(default)s)")
        add("--ycsb-systems", help="systems for YCSB Load and A-F, or none (default: --systems in paper, none in bench)")
        add("--ycsb-size", default="16KiB", help="value size for YCSB (%(default)s)")
        add("--memory-systems", default=default["memory_systems"], help="systems for the memory limit, or none (%(default)s)")
        add("--memory-size", default="16KiB", help="value size with the memory limit (%(default)s)")
        add("--memory-limit", default="1536MiB", help="memory of all three processes and their page cache (%(default)s)")
        add("--time-systems", default=default["time_systems"], help="systems for overwrites over time, or none (%(default)s)")
        add("--volume", default=default["volume"], help="bytes to load before the measurements (%(default)s)")
        add("--keys-min", type=int, default=default["keys_min"], help="minimum number of keys to load (%(default)s)")
        add("--keys-max", type=int, default=default["keys_max"], help="maximum number of keys to load (%(default)s)")
        add("--memtables", default=default["memtables"], help="bytes to load even beyond --keys-max (%(default)s)")
        add("--clients", type=int, default=128, help="clients for puts, gets and YCSB (%(default)s)")
        add("--load-clients", type=int, default=default["load_clients"], help="clients that load values below 4 KiB (%(default)s)")
        add("--scan-clients", type=int, default=32, help="maximum clients for scans; at most 128 MiB of rows are in flight (%(default)s)")
        add("--scan-length", type=int, default=100, help="rows in each scan (%(default)s)")
        add("--repetitions", type=int, default=default["repetitions"], help="maximum number of repetitions (%(default)s)")
        add("--minutes", type=float, default=default["minutes"], help="time budget for all turns in --output (%(default)s)")
        add("--seconds", type=float, help="measured time of each phase (default: derived from --minutes)")
        add("--raw-seconds", type=float, default=1, help="measured time of each disk and loopback test (%(default)s)")
        add("--output", help="file for JSON lines (default: MODE.jsonl in --work-dir)")
        common.add_other_stores(sub)
        common.add_stage(sub, default)
    options = parser.parse_args(arguments)
    if options.ycsb_systems is None:
        options.ycsb_systems = options.systems if options.mode == "paper" else "none"
    for name in ("sizes", "systems", "ycsb_systems", "memory_systems", "time_systems"):
        read = parse_size if name == "sizes" else str
        text = getattr(options, name)
        setattr(options, name, [] if text == "none" else [read(word) for word in text.split(",")])
    for name in ("volume", "memtables", "ycsb_size", "memory_size", "memory_limit"):
        setattr(options, name, parse_size(getattr(options, name)))
    # A quarter more than the memory limit, so that not even the leader's data fits.
    options.memory_volume = options.memory_limit * 5 // 4
    return options


if __name__ == "__main__":
    common.run_script(lambda: run(parse(sys.argv[1:])))
