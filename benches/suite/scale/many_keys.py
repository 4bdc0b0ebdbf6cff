"""Gets and puts on one node with growing numbers of keys (mode `keys`).

A resumed run loads the keys again, but measures only the missing numbers of keys.
"""

import re
import time

from clusters import proc_value, say, tree_bytes
from report.figures import Figures, Table, median_of_turns
from stage import Stage, add_load_options, figures_of
from units import KIB, MIB, integers, number, parse_size, size_name

MODES = {"keys": {"help": "one node with up to 50 million keys; about an hour"}}
METHOD = """\
The script loads the keys by puts, so that log, index and gc are in the same state as on a node in production.
One store grows from each number of keys to the next. Before each measurement, the script waits until the node
is idle. CPU time per loaded key includes the compaction and gc after the load."""
# Options that must be the same for all results in one file.
FIXED = ("value_bytes", "clients", "load_clients", "repetitions", "seconds", "warmup")
# Keys to load before the script reports progress again.
LOAD_STEP = 1_000_000
# The warm-up before the measurement takes one second for this number of keys.
WARMUP_KEYS_PER_SECOND = 1_000_000
# Maximum time to wait for compaction and gc after a load or a measurement, in seconds.
IDLE_LIMIT = 1800
GC_JOB = re.compile(r"gc job ended .*\bseconds=(\S+)")
# Operations of the load generator, by their names in the results.
OPERATIONS = {"get": "get", "put": "overwrite"}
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


class ManyKeys(Stage):
    """Grows and measures one node."""

    def step(self, cluster, before, keys):
        """Grows the store from `before` to `keys` keys. Measures gets, and then puts of existing keys."""
        measured = {"load": self.grow(cluster, before, keys), "memory_loaded": memory(cluster)}
        measured["index_bytes"] = sum(map(tree_bytes, cluster.data_dir(0).glob("store-*/index")))
        seconds = max(1, keys / WARMUP_KEYS_PER_SECOND)
        # Fill the index cache, as on a node that has run for a while. A load fills only a part.
        self.load(cluster, "get", self.options.value_bytes, self.options.clients, seconds, keys, warmup=0)
        self.wait_idle(cluster)
        turns = {"get": self.turns(cluster, "get", keys)}
        status = self.json("kvctl", ["status", "-w", "json"], cluster)["members"][0]
        measured |= {"memory_read": memory(cluster), "hit_rate": status["index_hit_rate"]}
        turns["put"] = self.turns(cluster, "put", keys)
        log = (cluster.directory / "n1.log").read_text(errors="replace")
        return measured | {"gc_seconds": last_gc_seconds(log), "turns": turns}

    def grow(self, cluster, before, keys):
        """Puts the missing keys, and waits until the node is idle. CPU time includes compaction and gc."""
        cpu, began = cluster.cpu_seconds(), time.monotonic()
        for first in range(before, keys, LOAD_STEP):
            end = min(first + LOAD_STEP, keys)
            rate = self.fill(cluster, self.options.value_bytes, first, end)["ops_per_second"]
            say(f"{end:,} of {keys:,} keys, {rate:,.0f}/s, {(keys - end) / rate / 60:.0f} min left")
        loaded = keys - before
        rate = loaded / (time.monotonic() - began)
        idle = self.wait_idle(cluster)
        return {"rate": rate, "idle_seconds": idle, "cpu_us": (cluster.cpu_seconds() - cpu) * 1e6 / loaded}

    def turns(self, cluster, name, keys):
        """Measures an operation several times, and waits after each time until the node is idle."""
        options, size = self.options, self.options.value_bytes
        turns = []
        for _ in range(options.repetitions):
            result = self.load(cluster, OPERATIONS[name], size, options.clients, options.seconds, keys)
            turns.append(figures_of(result))
            self.wait_idle(cluster)
            say(f"{keys:,} keys: {turns[-1]['rate']:,.0f} {name}s/s, {turns[-1]['cpu_us']:.1f} us CPU each")
        return turns

    def wait_idle(self, cluster):
        return cluster.wait_idle(self.options.settle, IDLE_LIMIT)


def memory(cluster):
    """Returns the resident bytes of the node."""
    return proc_value(cluster.pids()[0], "status", "VmRSS:") * KIB


def last_gc_seconds(log):
    """Returns the duration of the last gc job in a log, or None. `kvctl gc status` has only a running job."""
    seconds = GC_JOB.findall(log)
    return float(seconds[-1]) if seconds else None


def measure(options, results, fixed):
    """Measures the missing numbers of keys."""
    results.plan(fixed)
    missing = sorted(set(options.keys) - {line["keys"] for line in results.of_kind("keys")})
    if not missing:
        return
    stage = ManyKeys(options)
    with stage.cluster("nezha", node_count=1) as cluster:
        for before, keys in zip([0, *missing], missing):
            results.add("keys", keys=keys, **stage.step(cluster, before, keys))


def tables_of(results):
    """Returns a table with a column for each number of keys."""
    figures = Figures(results.lines)
    if not (lines := figures.by_keys):
        return []
    rows = [
        [metric.format(name)] + [number(median_of_turns(line, name, read)) for line in lines]
        for name in OPERATIONS
        for metric, read in OF_OPERATION.items()
    ]
    rows += [[metric] + [number(read(line)) for line in lines] for metric, read in OF_NODE.items()]
    size = size_name(figures.plan["fixed"]["value_bytes"])
    note = f"One node, values of {size}. Gets and puts choose random keys. Medians."
    return [Table("Many keys", note, ["keys"] + [f"{line['keys']:,}" for line in lines], rows)]


def add_options(add, _mode):
    add("--keys", "200000,1000000,10000000,50000000", "numbers of keys", type=integers)
    add("--value-bytes", "64", "size of the values", type=parse_size)
    add("--repetitions", 3, "measurements of each operation for each number of keys")
    add("--seconds", 10.0, "length of each measurement")
    add_load_options(add, warmup=2, settle=2, load_clients=512)
