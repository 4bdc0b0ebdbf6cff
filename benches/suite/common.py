"""Shared code of the benchmark scripts: sizes, tables, the load generator, options, output files, signals."""

import json
import os
import pathlib
import platform
import shlex
import shutil
import signal
import statistics
import subprocess
import sys
import time

import clusters
from clusters import NODES, Failed, say

ROOT = pathlib.Path(__file__).resolve().parents[2]
KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
# How to measure an operation: the phase of YCSB, its latency series, and properties.
OPERATIONS = {
    # Writes each key once, and repeats failed writes.
    "put": (
        "--load",
        "INSERT",
        {"core_workload_insertion_retry_limit": 1_000_000, "core_workload_insertion_retry_interval": 0.005},
    ),
    "overwrite": ("--run", "UPDATE", {"readproportion": 0, "updateproportion": 1, "writeallfields": "true"}),
    "get": ("--run", "READ", {"readproportion": 1, "updateproportion": 0}),
    "scan": ("--run", "SCAN", {"readproportion": 0, "updateproportion": 0, "scanproportion": 1}),
}
# Number of keys for puts that end after a time.
UNLIMITED = 1 << 40
UNITS = {"": 1, "B": 1, "KiB": KIB, "MiB": MIB, "GiB": GIB}


def parse_size(text):
    """Parses a size such as 256, 64KiB or 1GiB into bytes."""
    digits = text.rstrip("BKMGi")
    return int(digits) * UNITS[text[len(digits):]]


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


def spread(values):
    """Lowest and highest."""
    values = [value for value in values if value is not None]
    return f"{min(values):.2f}-{max(values):.2f}" if values else "-"


class Stage:
    """Runs clusters and loads: options, work directory, load generator."""

    def __init__(self, options):
        self.options = options
        self.work = pathlib.Path(options.work_dir)
        self.work.mkdir(parents=True, exist_ok=True)
        self.bench = clusters.Bench(shlex.split(options.bench))

    def cluster(self, store, node_count=NODES):
        """Creates a cluster without starting it. See `clusters.create` for the names."""
        binary = self.options.baseline if store.startswith("baseline:") else self.options.kvd
        if store in ("etcd", "etcd-txn"):
            binary = self.options.etcd or clusters.find_etcd(self.work / "cache")
        elif not pathlib.Path(binary).exists():
            raise Failed(f"{binary} not found; build it with: cargo build --release --workspace")
        # An absolute path, because the processes may have other working directories.
        directory = (self.work / "data" / store.replace(":", "-")).resolve()
        cluster = clusters.create(store, binary, self.bench, directory, node_count)
        if self.has_baselines():
            cluster.options = ("--history=off",)
        return cluster

    def has_baselines(self):
        """Whether Nezha is compared with baselines. They have no history, so Nezha runs without it, too."""
        return any(store.startswith("baseline:") for store in getattr(self.options, "stores", ()))

    def check_disk(self):
        used = clusters.tree_bytes(self.work)
        limit = self.options.disk_limit_gib * GIB
        if used > limit:
            raise Failed(f"{self.work} uses {used / GIB:.1f} GiB, more than --disk-limit-gib; cell skipped")
        if shutil.disk_usage(self.work).free < 4 * GIB:
            raise Failed(f"less than 4 GiB free on the disk of {self.work}; cell skipped")

    def ycsb_arguments(self, cluster, phase, clients, properties, warmup=0, op_timeout=10):
        """Arguments of the load generator; `properties` are those of YCSB."""
        arguments = ["ycsb", *phase, "--json", "--driver", cluster.driver, "--threads", clients]
        arguments += ["--warmup", warmup, "--op-timeout", op_timeout, "--connections", self.options.connections]
        arguments += ["--members", self.options.etcd_target if isinstance(cluster, clusters.Etcd) else "leader"]
        for name, value in properties.items():
            arguments += ["-p", f"{name}={value}"]
        return arguments

    def ycsb(self, cluster, phase, clients, properties, warmup=None, op_timeout=10):
        """Runs one phase of YCSB; returns its JSON, with the latencies of each series in `latency_us`."""
        self.check_disk()
        warmup = self.options.warmup if warmup is None else warmup
        arguments = self.ycsb_arguments(cluster, phase, clients, properties, warmup, op_timeout)
        arguments += ["--pids", ",".join(str(process.pid) for process in cluster.processes if process.poll() is None)]
        timeout = properties["maxexecutiontime"] + warmup + 180
        result = self.bench.json(arguments, cluster.endpoints(), timeout)
        return result | {"latency_us": {name: op["latency_us"] for name, op in result["operations"].items()}}

    def load(
        self, cluster, operation, size, clients, keys=UNLIMITED, seconds=None, warmup=None, op_timeout=10, **properties
    ):
        """Measures one of OPERATIONS with values of `size` bytes; returns the JSON, with its latencies and MB/s."""
        seconds = self.options.seconds if seconds is None else seconds
        phase, series, fixed = OPERATIONS[operation]
        fixed = {"recordcount": keys, "fieldcount": 1, "fieldlength": size, "maxexecutiontime": seconds} | fixed
        result = self.ycsb(cluster, [phase], clients, fixed | properties, warmup, op_timeout)
        value_bytes = result["bytes_read"] or result["ops"] * size
        return result | {
            "latency_us": result["latency_us"][series],
            "mb_per_second": value_bytes / 1e6 / result["seconds"],
        }


class Run(Stage):
    """A Stage with an output file and a table, for the modes of a comparison."""

    def __init__(self, options):
        super().__init__(options)
        path = pathlib.Path(options.output or self.work / f"{options.mode}-{time.strftime('%Y%m%d-%H%M%S')}.jsonl")
        self.output = open(path, "a")
        say(f"results go to {path}")
        self.turns = 0

    def record(self, **fields):
        fields = {"mode": self.options.mode, "unix": round(time.time(), 3), "load": os.getloadavg()[0]} | fields
        self.output.write(json.dumps(fields) + "\n")
        self.output.flush()

    def table(self, title, columns):
        print(f"\n### {title}\n\n| {' | '.join(columns)} |\n|{'---|' * len(columns)}", flush=True)

    def row(self, *cells):
        print(f"| {' | '.join(str(cell) for cell in cells)} |", flush=True)

    def new_table(self):
        """A table of YCSB whose keys no earlier turn has written."""
        self.turns += 1
        return f"t{self.turns:04}"


def cpu_model():
    """Returns the CPU model from the kernel, or else the architecture."""
    with open("/proc/cpuinfo") as lines:
        names = [line.split(":", 1)[1].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


def disk_of(path):
    """Returns device and file system of `path`."""
    here = str(pathlib.Path(path).resolve())
    with open("/proc/mounts") as lines:
        mounts = [line.split() for line in lines]
    within = [m for m in mounts if here == m[1] or here.startswith(m[1].rstrip("/") + "/")]
    if not within:
        return "unknown"
    # If a directory has several mounts, the last one is visible.
    mount = max(reversed(within), key=lambda m: len(m[1]))
    return f"{mount[0]} {mount[2]}"


def version_of(binary):
    """Returns the first line of the binary's --version output. None if the binary does not exist."""
    if not pathlib.Path(binary).exists():
        return None
    done = subprocess.run([binary, "--version"], capture_output=True, text=True, timeout=10)
    return (done.stdout.strip().splitlines() or [""])[0]


def machine_facts(stage):
    """Returns the hardware and versions that readers need to interpret the results."""
    facts = {
        "date": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime()),
        "cpus": os.cpu_count(),
        "cpu": cpu_model(),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / GIB, 1),
        "kernel": platform.release(),
        "disk": disk_of(stage.work),
        "arguments": sys.argv[1:],
    }
    kvd = version_of(stage.options.kvd)
    return facts | ({"kvd": kvd} if kvd else {})


def header(run):
    """Records and prints hardware and versions."""
    facts = machine_facts(run)
    run.record(facts=facts)
    print(", ".join(f"{key} {value}" for key, value in facts.items()), flush=True)


def probe_disk(bench, work, size, seconds, *options):
    """Measures the raw disk. First deletes the files of an interrupted run, because the probe overwrites none."""
    directory = work / "disk"
    shutil.rmtree(directory, ignore_errors=True)
    arguments = ["disk", "--json", "--dir", directory, "--size", size, "--writers", NODES, "--seconds", seconds]
    return bench.json([*arguments, *options], [], 120)


def add_stage(sub, default):
    """Adds the options of all scripts that run clusters."""
    add = sub.add_argument
    add("--warmup", type=float, default=default["warmup"], help="seconds of load before each measurement (%(default)s)")
    add("--connections", type=int, default=4, help="connections of the load generator (%(default)s)")
    add("--settle", type=float, default=default["settle"], help="seconds to wait after a turn or kill (%(default)s)")
    add("--kvd", default=str(ROOT / "target/release/kvd"), help="kvd binary (%(default)s)")
    add("--bench", default=f"{ROOT / 'target/release/kvctl'} bench", help="load generator (%(default)s)")
    add("--work-dir", default=str(ROOT / "target/bench"), help="directory on the measured disk (%(default)s)")
    add("--disk-limit-gib", type=float, default=40, help="maximum size of --work-dir (%(default)s)")


def add_other_stores(sub):
    """Adds the options of the scripts that also measure baselines and etcd."""
    add = sub.add_argument
    add("--baseline", default=str(ROOT / "target/release/baseline"), help="binary of the baselines (%(default)s)")
    add("--etcd-target", choices=["leader", "all"], default="leader", help="members that receive requests (%(default)s)")
    add("--etcd", help="etcd binary (default: from Debian 13, unpacked in --work-dir)")


def split_lists(options, readers):
    """Parses the options that are comma-separated lists."""
    for name, read in readers.items():
        if hasattr(options, name):
            setattr(options, name, [read(word) for word in getattr(options, name).split(",")])
    return options


def main(options, modes):
    """Runs the chosen mode as the main function of a script."""

    def measure():
        run = Run(options)
        header(run)
        modes[options.mode][0](run)

    run_script(measure, "interrupted")


def run_script(measure, interrupted="interrupted; run the same command to resume"):
    """Runs `measure`. On failure, ends the script with a message instead of a traceback."""
    end_orderly_on_signals()
    try:
        measure()
    except Failed as failure:
        sys.exit(f"{pathlib.Path(sys.argv[0]).name}: {failure}")
    except KeyboardInterrupt:
        sys.exit(interrupted)


def end_orderly_on_signals():
    """Lets signals end the script through its `finally` blocks, which stop clusters and remove their directories."""
    for number_ in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number_, lambda *_: sys.exit(1))
