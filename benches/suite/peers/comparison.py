"""Nezha next to PostgreSQL, MongoDB, NATS and Ceph, with large random and JSON values (mode `peers`)."""

import base64
import math
import os
import pathlib
import subprocess
import time

from clusters import NODES, ROOT, Failed, say
from peers.stores import MONGODB, POSTGRESQL, SCAN_ROWS, SID, STORES, Dataset, Nezha
from report.figures import Figures, Table, highest, of, text_of
from stage import Stage
from units import MIB, number, parse_size, size_name, sizes, words

MODES = {"peers": {"help": "Nezha, PostgreSQL, MongoDB, NATS and Ceph with large values; 25 minutes"}}
METHOD = """\
Each run starts three members of one store, with its default compression, and the stores take turns. The clients
load new keys, once for each value format and size. After each load, all members write what they have postponed,
which counts as bytes written but not as time. The clients then read each key once to fill the caches, and
measure gets and finally scans. Stored bytes leave out preallocated space and the logs that the other stores
recycle or trim. Nezha's log counts, because it holds the values."""
# Options that must be the same for all results in one file.
FIXED = ("sizes", "volume", "clients", "seconds", "warmup")
# The value formats of `kvctl bench ycsb`, in the order of the loads.
FORMATS = {"json": "JSON", "random": "random"}
# A load grows beyond --volume if it would otherwise consist mostly of its start and its end.
PUTS_PER_CLIENT_MIN = 16
SCAN_CLIENTS = 4
# The pool of each format consists of this many values of 1 MiB, which far exceeds any compressor's window.
POOL_VALUES = 32


def build_load_generator(work):
    """Compiles the load generator of the other stores. Returns its path."""
    program, sources = work / "peers", sorted((ROOT / "benches/peers").glob("*.c"))
    try:
        flags = subprocess.check_output(["pkg-config", "--cflags", "--libs", "libpq", "libmongoc-1.0"], text=True).split()
        subprocess.run(["cc", "-O2", "-Wall", "-pthread", "-o", program, *sources, *flags, "-lnats", "-lrados"], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise Failed(f"cannot compile the load generator: {error}; run deploy/setup/deps.sh peers") from None
    return program


def device_written(path):
    """Returns the bytes written so far to the block device of `path`, after writing back the page cache.

    The counters of a process would overstate small writes, because the kernel adds a whole folio for each.
    """
    os.sync()
    device = path.stat().st_dev
    counters = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not counters.exists():
        raise Failed(f"cannot count the bytes written to {path}: choose a --work-dir on a block device, with ext4 or XFS")
    return int(counters.read_text().split()[6]) * 512


class Comparison(Stage):
    def __init__(self, options):
        super().__init__(options)
        self.datasets = [
            Dataset(value_format, size, self.keys_of(size), self.work / f"{value_format}.pool")
            for value_format in FORMATS
            for size in options.sizes
        ]

    def keys_of(self, size):
        return max(math.ceil(self.options.volume / size), PUTS_PER_CLIENT_MIN * self.options.clients)

    def write_pools(self):
        """Saves values that kvctl has generated, so that all stores get the same kind of data from one generator."""
        with Nezha(self) as cluster:
            for value_format, pool in {dataset.value_format: dataset.pool for dataset in self.datasets}.items():
                sample = Dataset(value_format, MIB, POOL_VALUES, pool)
                cluster.load("put", sample, clients=1)
                bounds = {"key": f"{sample.table}:", "range_end": f"{sample.table};"}
                request = {name: base64.b64encode(key.encode()).decode() for name, key in bounds.items()}
                rows = cluster.request(0, "/v3/kv/range", request, timeout=60)["kvs"]
                values = b"".join(base64.b64decode(row["value"]) for row in rows)
                if value_format == "json" and not values.isascii():
                    raise Failed(f"{self.program('kvctl')} ignores the property valueformat: use a newer build")
                pool.write_bytes(values)

    def turn(self, cluster):
        """Measures all datasets on one running cluster, and returns the figures of each."""
        # MongoDB can hold a value in its journal, its oplog and its collection.
        self.check_disk(NODES * 3 * sum(dataset.bytes for dataset in self.datasets))
        measured = {dataset: self.measure_load(cluster, dataset) for dataset in self.datasets}
        # Scans come last, because they make Nezha sort its values, which would disturb the other phases.
        for operation in cluster.reads:
            for dataset in self.datasets:
                if operation == "get":
                    self.visit_each_key(cluster, "get-all", dataset)
                clients = SCAN_CLIENTS if operation == "scan" else self.options.clients
                result = cluster.load(operation, dataset, clients, self.options.seconds, self.options.warmup)
                measured[dataset]["ops"][operation] = figures_of(result)
        # Two members are faster than three, so the results would be wrong.
        cluster.check_running()
        return measured

    def visit_each_key(self, cluster, operation, dataset):
        result = cluster.load(operation, dataset, self.options.clients)
        if result["ops"] != dataset.keys:
            raise Failed(f"{operation} reached {result['ops']} of {dataset.keys} keys in {result['seconds']:.0f} s")
        return result

    def measure_load(self, cluster, dataset):
        cluster.create(dataset.table)
        written_before = device_written(self.work)
        stored_before = [cluster.data_bytes(node) for node in cluster.nodes]
        result = self.visit_each_key(cluster, "put", dataset)
        cluster.flush()
        cluster.wait_idle(0)
        return {
            "keys": dataset.keys,
            "ops": {"put": figures_of(result)},
            "written": (device_written(self.work) - written_before) / NODES / dataset.bytes,
            "stored": [(cluster.data_bytes(node) - stored_before[node]) / dataset.bytes for node in cluster.nodes],
            "directory_bytes": cluster.stored(),
        }


def figures_of(result):
    return {"rate": result["ops"] / result["seconds"], "seconds": result["seconds"], "seed": result["seed"]}


def missing_turns(options, results):
    """Returns (repetition, system) of the runs without complete results. The order of the systems alternates."""
    figures = Figures(results.lines)
    return [
        (repetition, system)
        for repetition in range(options.repetitions)
        for system in (options.systems if repetition % 2 == 0 else options.systems[::-1])
        if not all(repetition in figures.turns(part, system, size) for part in FORMATS for size in options.sizes)
    ]


def unpack_nats_and_ceph():
    """Unpacks them with their own libraries from Debian unstable, which alone has their current versions."""
    if (SID / "installed").exists():
        return
    say(f"unpacking NATS and Ceph from Debian unstable into {SID}")
    command = [ROOT / "deploy/setup/debian.sh", "unpack-all-from", "sid", SID, "nats-server", "ceph-mon", "ceph-osd"]
    if subprocess.run(command, check=False).returncode != 0:
        raise Failed("cannot download NATS and Ceph from Debian unstable")
    (SID / "installed").touch()


def measure(options, results, fixed):
    if unknown := set(options.systems) - STORES.keys():
        raise Failed(f"unknown systems: {', '.join(unknown)}; choose from {', '.join(STORES)}")
    if missing := [path for path in (POSTGRESQL, MONGODB) if not path.exists()]:
        raise Failed(f"{missing[0]} not found; install it with: deploy/setup/deps.sh peers")
    results.plan(fixed)
    if not (turns := missing_turns(options, results)):
        return
    unpack_nats_and_ceph()
    comparison = Comparison(options)
    load_generator = build_load_generator(comparison.work)
    # MongoDB's library would leave a file with counters in shared memory whenever the load generator starts.
    os.environ["MONGOC_DISABLE_SHM"] = "1"
    comparison.write_pools()
    for repetition, system in turns:
        run_turn(comparison, results, STORES[system](comparison, load_generator), repetition)
    if failed := missing_turns(options, results):
        raise Failed(f"{len(failed)} runs failed; the same command repeats them")


def run_turn(comparison, results, cluster, repetition):
    """Records one line for each dataset, with its figures or with the failure of the run."""
    began = time.monotonic()
    head = {"system": cluster.store, "repetition": repetition, "seconds": comparison.options.seconds}
    try:
        with cluster:
            head["version"] = cluster.version()
            measured = comparison.turn(cluster)
        outcome = f"{time.monotonic() - began:.0f} s"
    except Failed as failure:
        measured = {dataset: {"failed": str(failure)} for dataset in comparison.datasets}
        outcome = f"FAILED: {failure}"
    for dataset, figures in measured.items():
        results.add("turn", part=dataset.value_format, size=dataset.size, **head, **figures)
    say(f"repetition {repetition + 1}, {cluster.title}: {outcome}")


def lead(figures, part, size, read, best):
    """Returns the factor by which Nezha beats the best other store. `best` is `max` for rates, `min` for costs."""
    medians = {system: figures.middle(part, system, size, read) for system in STORES if system != "nezha"}
    rivals = [system for system, value in medians.items() if value is not None]
    if not rivals:
        return None
    rival = best(rivals, key=medians.get)
    above, below = ("nezha", rival) if best is max else (rival, "nezha")
    return figures.ratio(part, above, below, size, read)


def tables_of(results):
    figures = Figures(results.lines)
    cells = [(part, size) for part in FORMATS for size in figures.option("sizes") or [] if size in figures.sizes(part)]
    if not cells:
        return []
    first_part, first_size = cells[0]
    turns = {system: found for system in STORES if (found := list(figures.turns(first_part, system, first_size).values()))}

    def row(title, part, size, read, best):
        medians = [number(figures.middle(part, system, size, read)) for system in turns]
        ratio = lead(figures, part, size, read, best) if best else None
        return [title, f"{size_name(size)} {FORMATS[part]}", *medians, text_of(ratio)]

    metrics = [
        ("Puts per second", of("put", "rate"), max),
        ("Gets per second", of("get", "rate"), max),
        ("Short scans per second", of("scan", "rate"), max),
        ("Write amplification", lambda turn: turn["written"], min),
        ("Bytes stored per byte put", highest("stored"), min),
    ]
    rows = [row(title, *cell, read, best) for title, read, best in metrics for cell in cells]
    # Only the first load starts with empty directories.
    loaded = next(iter(turns.values()))[0]["keys"] * first_size
    rows += [
        row(f"MiB of disk space after loading {size_name(loaded)}", *cells[0], lambda turn: max(turn["stored"]) * loaded / MIB, min),
        row("MiB with logs and preallocated space", *cells[0], lambda turn: max(turn["directory_bytes"]) / MIB, None),
    ]
    versions = ", ".join(f"{STORES[system].title} {own[0]['version']}" for system, own in turns.items())
    runs = ", ".join(str(len(own)) for own in turns.values())
    note = (
        f"{versions}. Medians; runs by column: {runs}. {figures.option('clients')} clients put and get, and "
        f"{SCAN_CLIENTS} clients scan {SCAN_ROWS} rows. Bytes are those of one member. The last column compares Nezha "
        "with the best other store in the row, and gives the extremes of the repetitions. Below 1, Nezha loses."
    )
    columns = ["", "Values", *(STORES[system].title for system in turns), "Nezha's lead"]
    return [Table("Nezha, PostgreSQL, MongoDB, NATS and Ceph", note, columns, rows)]


def add_options(add, _mode):
    add("--systems", ",".join(STORES), "systems to measure", type=words)
    add("--sizes", "16KiB,256KiB", "value sizes, up to 4 MiB", type=sizes)
    add("--volume", "256MiB", f"bytes of each load; at least {PUTS_PER_CLIENT_MIN} values per client", type=parse_size)
    add("--clients", 128, "clients that put and get")
    add("--connections", 4, "connections of Nezha's load generator")
    add("--seconds", 5.0, "measured time of gets and of scans")
    add("--warmup", 0.25, "seconds of gets or scans before each measurement")
    add("--repetitions", 3, "runs of each system")
