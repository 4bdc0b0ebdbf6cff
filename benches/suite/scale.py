#!/usr/bin/env python3
"""Measures gets and puts on one node with growing numbers of keys, and plots their cost and the memory. See --help.

The script loads the keys by puts, so that log, index and gc are in the same state as on a node in production. One store grows from
each number of keys to the next. For each number, the script appends a JSON line to --output. To continue an interrupted run,
start it again with the same options: it loads the keys again, but measures only the missing numbers. To start from the beginning,
remove the file. Needs matplotlib and Jinja2, which deploy/setup/python.sh finds.
"""

import argparse
import json
import re
import sys
import time

import common
from report import plots
import plan as suite
from clusters import Failed, proc_value, say, tree_bytes
from common import KIB, MIB, median, number, size_name
from report.figures import Table
from report.page import svg
from paper import LOAD_LIMIT, figures_of

# Keys to load before the script reports progress again.
LOAD_STEP = 1_000_000
# The warm-up before the measurement takes one second for this number of keys.
WARMUP_KEYS_PER_SECOND = 1_000_000
# Maximum time to wait for compaction and gc after a load or a measurement, in seconds.
IDLE_LIMIT = 1800
GC_JOB = re.compile(r"gc job ended .*\bseconds=(\S+)")
# Measured operations by their name in the results: the operation of the load generator, colour and marker.
OPERATIONS = {"get": ("get", "#0072B2", "o"), "put": ("overwrite", "#D55E00", "^")}
# Metrics of each operation, and of the node: name in the table, and how to read them.
OF_OPERATION = {
    "{}s per second": lambda turn: turn["rate"],
    "server CPU per {}, us": lambda turn: turn["cpu_us"],
    "50th percentile of the {} latency, ms": lambda turn: turn["latency_us"]["p50"] / 1000,
    "99th percentile of the {} latency, ms": lambda turn: turn["latency_us"]["p99"] / 1000,
}
OF_NODE = {
    "memory after the load, MiB": lambda line: line["memory_loaded"] / MIB,
    "memory after the gets, MiB": lambda line: line["memory_read"] / MIB,
    "index on disk, MiB": lambda line: line["index_bytes"] / MIB,
    "hit rate of the index cache": lambda line: line["hit_rate"],
    "last gc job, s": lambda line: line["gc_seconds"],
    "keys loaded per second": lambda line: line["load"]["rate"],
    "server CPU per loaded key, us": lambda line: line["load"]["cpu_us"],
}


class Results(suite.Results):
    """The results file, with one line for each number of keys."""

    FIXED = ("value_bytes", "clients", "load_clients", "repetitions", "seconds", "warmup", "kvd", "kvd_options")

    def numbers(self):
        """Returns the results by number of keys, in ascending order."""
        return sorted(self.of_kind("keys"), key=lambda line: line["keys"])


class Scale(common.Stage):
    """Grows and measures one node."""

    def run(self, cluster, before, keys):
        """Grows the store from `before` to `keys` keys. Measures gets, and then puts that overwrite existing keys."""
        measured = {"load": self.grow(cluster, before, keys), "memory_loaded": memory(cluster)}
        measured["index_bytes"] = sum(tree_bytes(index) for index in cluster.data_dir(0).glob("store-*/index"))
        seconds = max(1, keys / WARMUP_KEYS_PER_SECOND)
        # Fill the index cache, as on a node that has run for a while. After a load it has only a part of the index.
        self.load(cluster, "get", self.options.value_bytes, self.options.clients, keys, seconds=seconds, warmup=0)
        self.wait_idle(cluster)
        turns = {"get": self.turns(cluster, "get", keys)}
        measured |= {"memory_read": memory(cluster), "hit_rate": hit_rate(cluster)}
        turns["put"] = self.turns(cluster, "put", keys)
        log = (cluster.directory / "n1.log").read_text(errors="replace")
        return measured | {"gc_seconds": last_gc_seconds(log), "turns": turns}

    def grow(self, cluster, before, keys):
        """Puts the missing keys, and waits until the node is idle. The CPU time includes compaction and gc."""
        size = self.options.value_bytes
        clients = suite.load_clients_of(self.options, size)
        cpu, began = cluster.cpu_seconds(), time.monotonic()
        for first in range(before, keys, LOAD_STEP):
            end = min(first + LOAD_STEP, keys)
            result = self.load(cluster, "put", size, clients, end, seconds=LOAD_LIMIT, warmup=0, insertstart=first)
            if result["ops"] < end - first:
                raise Failed(f"only {result['ops']} of {end - first} keys were loaded within {LOAD_LIMIT} s")
            rate = result["ops_per_second"]
            say(f"{end:,} of {keys:,} keys, {rate:,.0f}/s, {(keys - end) / rate / 60:.0f} min left")
        loaded = keys - before
        rate = loaded / (time.monotonic() - began)
        idle = self.wait_idle(cluster)
        return {"rate": rate, "idle_seconds": idle, "cpu_us": (cluster.cpu_seconds() - cpu) * 1e6 / loaded}

    def turns(self, cluster, name, keys):
        """Measures an operation several times, and waits after each time until the node is idle."""
        options = self.options
        turns = []
        for _ in range(options.repetitions):
            result = self.load(cluster, OPERATIONS[name][0], options.value_bytes, options.clients, keys)
            turns.append(figures_of(result))
            self.wait_idle(cluster)
            say(f"{keys:,} keys: {result['ops_per_second']:,.0f} {name}s/s, {turns[-1]['cpu_us']:.1f} us of server CPU each")
        return turns

    def wait_idle(self, cluster):
        return cluster.wait_idle(self.options.settle, IDLE_LIMIT)


def memory(cluster):
    """Returns the resident bytes of the node."""
    return proc_value(cluster.pids()[0], "status", "VmRSS:") * KIB


def hit_rate(cluster):
    """Returns the share of reads that found their key in the index cache, since the start of the node."""
    return json.loads(cluster.kvctl("status", "-w", "json"))["members"][0]["index_hit_rate"]


def last_gc_seconds(log):
    """Returns the duration of the last gc job in a node's log, or None. `kvctl gc status` has only the running job."""
    seconds = GC_JOB.findall(log)
    return float(seconds[-1]) if seconds else None


def middle(line, name, read):
    """Returns the median of a metric of an operation."""
    return median(read(turn) for turn in line["turns"][name])


def table(lines, value_bytes):
    """Returns the results as a table with a column for each number of keys."""
    rows = [
        [metric.format(name)] + [number(middle(line, name, read)) for line in lines]
        for name in OPERATIONS
        for metric, read in OF_OPERATION.items()
    ]
    rows += [[metric] + [number(read(line)) for line in lines] for metric, read in OF_NODE.items()]
    note = f"One node, values of {size_name(value_bytes)}. Gets and puts choose random keys. Medians."
    return Table("Many keys", note, ["keys"] + [f"{line['keys']:,}" for line in lines], rows)


def plot(lines):
    """Returns an SVG with the CPU time per operation and the memory over the number of keys."""
    keys = [line["keys"] for line in lines]
    figure, (cost, resident) = plots.panels(2)
    for name, (_, colour, marker) in OPERATIONS.items():
        times = [middle(line, name, lambda turn: turn["cpu_us"]) for line in lines]
        cost.plot(keys, times, color=colour, marker=marker, label=f"{name}s")
    for (field, label), (_, colour, marker) in zip(
        {"memory_loaded": "after the load", "memory_read": "after the gets"}.items(), OPERATIONS.values()
    ):
        resident.plot(keys, [line[field] / MIB for line in lines], color=colour, marker=marker, label=label)
    for axis, title, label in ((cost, "CPU of the server", "us per operation"), (resident, "Memory of the server", "resident MiB")):
        plots.value_axis(axis, keys, [f"{count:,}" for count in keys], "keys")
        axis.set_ylim(bottom=0)
        axis.set_title(title)
        axis.set_ylabel(label)
        axis.legend()
    return svg(figure)


def run(options):
    """Measures the missing numbers of keys, and then prints and plots all results."""
    stage = Scale(options)
    results = Results(options.output or stage.work / "scale.jsonl")
    if results.plan(options) is None:
        results.add("plan", fixed=results.fixed(options))
    done = [line["keys"] for line in results.numbers()]
    missing = [keys for keys in options.keys if keys not in done]
    try:
        if missing:
            results.add("facts", **common.machine_facts(stage))
            measure(stage, results, missing)
    finally:
        lines = results.numbers()
        if lines:
            print(table(lines, options.value_bytes).markdown(), flush=True)
            path = results.path.with_suffix(".svg")
            path.write_bytes(plot(lines))
            say(f"results: {results.path}, plot: {path}")


def measure(stage, results, numbers):
    cluster = stage.cluster("nezha", node_count=1)
    cluster.options = stage.options.kvd_options.split()
    with cluster:
        before = 0
        for keys in numbers:
            results.add("keys", keys=keys, **stage.run(cluster, before, keys))
            before = keys


def key_counts(text):
    return sorted({int(keys) for keys in text.split(",")})


def parse(arguments):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--keys", type=key_counts, default="200000,1000000,10000000,50000000", help="numbers of keys (%(default)s)")
    add("--value-bytes", default="64", help="size of the values (%(default)s)")
    add("--clients", type=int, default=128, help="clients for gets and puts (%(default)s)")
    add("--load-clients", type=int, default=512, help="clients that load values below 4 KiB (%(default)s)")
    add("--repetitions", type=int, default=3, help="measurements of each operation for each number of keys (%(default)s)")
    add("--seconds", type=float, default=10, help="length of each measurement (%(default)s)")
    add("--kvd-options", default="", help="more options of kvd")
    add("--output", help="file for JSON lines; the plot has the same name with .svg (default: scale.jsonl in --work-dir)")
    common.add_stage(parser, {"warmup": 2, "settle": 2})
    options = parser.parse_args(arguments)
    options.value_bytes = common.parse_size(options.value_bytes)
    return options


if __name__ == "__main__":
    common.run_script(lambda: run(parse(sys.argv[1:])))
