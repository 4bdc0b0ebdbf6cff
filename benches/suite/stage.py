"""Creates the clusters of a benchmark, and runs the load generator and kvctl against them."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import threading
import time

import clusters
from clusters import NODES, Failed, say
from units import GIB, KIB

# How to measure an operation: the phase of YCSB, its latency series, and properties.
OPERATIONS = {
    # Writes each key once, and repeats failed writes.
    "put": (
        "--load",
        "INSERT",
        {"core_workload_insertion_retry_limit": 1000000, "core_workload_insertion_retry_interval": 0.005},
    ),
    "overwrite": ("--run", "UPDATE", {"readproportion": 0, "updateproportion": 1, "writeallfields": "true"}),
    "get": ("--run", "READ", {"readproportion": 1, "updateproportion": 0}),
    "scan": ("--run", "SCAN", {"readproportion": 0, "updateproportion": 0, "scanproportion": 1}),
}
# Number of keys for puts that end after a time.
UNLIMITED = 1 << 40
# Time limit for loading keys, in seconds.
LOAD_LIMIT = 3600
# Maximum bytes of values in flight during a load. More clients load small values, which would otherwise take
# most of the time.
LOADED_BYTES = 512 * KIB
# Systems by name: nodes, and driver of the load generator. All other systems are baselines.
SYSTEMS = {
    "nezha": (clusters.Nezha, "nezha"),
    # Through the etcd API.
    "nezha-etcd": (clusters.Nezha, "etcd"),
    "etcd": (clusters.Etcd, "etcd"),
}


class Stage:
    """The options of a run, its work directory, and its programs."""

    def __init__(self, options):
        self.options = options
        # An absolute path, because the processes may have other working directories.
        self.work = options.work_dir.resolve()
        self.work.mkdir(parents=True, exist_ok=True)

    def program(self, name):
        """Returns the absolute path of h2load or of a program of this project. Raises Failed if it is missing."""
        if name == "h2load":
            if path := shutil.which(name):
                return path
            raise Failed("h2load not found; install it with: deploy/setup/deps.sh bench")
        path = self.options.kvd if name == "kvd" and self.options.kvd else self.options.bin_dir / name
        if not os.path.exists(path):
            raise Failed(f"{path} not found; `make bench` builds it")
        return os.path.abspath(path)

    def cluster(self, system, node_count=NODES):
        """Creates a cluster of one of SYSTEMS, or of a baseline such as original:tuned. Does not start it."""
        options = self.options.kvd_options.split()
        match system.split(":"):
            case [name] if name in SYSTEMS:
                (kind, driver), program = SYSTEMS[name], "kvd"
            case [engine, settings]:
                kind, driver, program = clusters.Nezha, "nezha", "baseline"
                options += [f"--system={engine}", f"--settings={settings}"]
            case _:
                raise Failed(f"unknown system {system}: choose {', '.join(SYSTEMS)} or SYSTEM:SETTINGS")
        if kind is clusters.Etcd:
            binary, options = self.options.etcd or clusters.find_etcd(self.work / "cache"), []
        else:
            binary = self.program(program)
        cluster = kind(binary, self.work / "data" / system.replace(":", "-"), node_count)
        cluster.store, cluster.driver, cluster.options = system, driver, options
        return cluster

    def run(self, program, arguments, cluster=None, timeout=600):
        """Runs a program, and returns its output. Raises Failed after a timeout or with an exit code."""
        words = [str(word) for word in arguments]
        endpoints = {"KVCTL_ENDPOINTS": ",".join(cluster.endpoints())} if cluster else {}
        try:
            done = subprocess.run(
                [self.program(program), *words],
                env=dict(os.environ, RUST_BACKTRACE="0", **endpoints),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=timeout,
                preexec_fn=clusters.die_with_parent,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Failed(f"{program} {' '.join(words)}: timeout after {timeout} s") from None
        if done.returncode != 0:
            reason = done.stderr.strip()[:1000] or f"exit code {done.returncode}"
            raise Failed(f"{program} {' '.join(words)}: {reason}\n{done.stdout}")
        return done.stdout

    def json(self, *arguments, **options):
        """As `run`, but parses the output."""
        return json.loads(self.run(*arguments, **options))

    def check_disk(self, needed=0):
        """Raises Failed unless the disk has `needed` free bytes, and a reserve."""
        free, needed = shutil.disk_usage(self.work).free, needed + 4 * GIB
        if free < needed:
            raise Failed(f"{free / GIB:.0f} GiB free in {self.work}, {needed / GIB:.0f} GiB needed: choose another --work-dir")

    def ycsb(self, cluster, phase, clients, properties, warmup=None):
        """Runs one phase of YCSB; returns its JSON, with the latencies of each series in `latency_us`."""
        self.check_disk()
        warmup = self.options.warmup if warmup is None else warmup
        # A system that stalls still has a throughput. The report names the phases with errors.
        arguments = [*phase, "--json", "--allow-failures"]
        arguments += ["--threads", clients, "--warmup", warmup, "--connections", self.options.connections]
        arguments += ["--pids", ",".join(map(str, cluster.pids()))]
        arguments += [f"-p{name}={value}" for name, value in properties.items()]
        if cluster.driver == "nezha":
            program, command = "kvctl", ["bench", "ycsb"]
        else:
            program, command = "ycsb", ["--driver", cluster.driver, "--members", cluster.members or self.options.members]
        result = self.json(program, command + arguments, cluster, timeout=properties["maxexecutiontime"] + warmup + 180)
        return result | {"latency_us": {name: op["latency_us"] for name, op in result["operations"].items()}}

    def load(self, cluster, operation, size, clients, seconds, keys=UNLIMITED, warmup=None, **properties):
        """Measures one of OPERATIONS with values of `size` bytes; returns the JSON, with MB/s added."""
        phase, series, fixed = OPERATIONS[operation]
        properties |= {"recordcount": keys, "fieldcount": 1, "fieldlength": size, "maxexecutiontime": seconds}
        read, read_calls = cluster.read(), cluster.read_calls()
        result = self.ycsb(cluster, [phase], clients, fixed | properties, warmup)
        measured_share = result["seconds"] / (result["seconds"] + result.get("warmup_seconds", 0))
        value_bytes = result["bytes_read"] or result["ops"] * size
        return result | {
            "latency_us": result["latency_us"][series],
            "mb_per_second": value_bytes / 1e6 / result["seconds"],
            "disk_read": (cluster.read() - read) / max(value_bytes, 1) * measured_share,
            "read_calls": (cluster.read_calls() - read_calls) / max(result["ops"], 1) * measured_share,
        }

    def fill(self, cluster, size, first, end, timeout=LOAD_LIMIT, **properties):
        """Puts the keys with the numbers from `first` to `end`, and returns the result of `load`."""
        options = self.options
        clients = max(options.clients, min(options.load_clients, LOADED_BYTES // size))
        result = self.load(cluster, "put", size, clients, timeout, end, 0, insertstart=first, **properties)
        if result["ops"] < end - first:
            raise Failed(f"only {result['ops']} of {end - first} keys were loaded within {timeout} s")
        return result

    def scan_all(self, cluster, value_bytes, timeout=600):
        """Reads all keys of the first node in one scan, and returns the metrics.

        The client is h2load, which only counts bytes. The load generator would buffer and verify all rows
        within the measured time.
        """
        request = cluster.directory / "scan-request"
        # An empty gRPC message selects all keys.
        request.write_bytes(bytes(5))
        # One call, with windows of 16 MiB and frames of up to 256 KiB.
        arguments = ["-n", 1, "-w", 24, "-W", 24, "-f", "256K", "-d", request]
        arguments += ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        arguments += [f"http://{cluster.endpoint(0)}/nezha.v1.KvService/Scan"]

        def counters():
            return time.monotonic(), cluster.cpu_seconds(), cluster.read()

        before = counters()
        output = self.run("h2load", arguments, timeout=timeout)
        seconds, cpu, read = (b - a for a, b in zip(before, counters()))
        received = re.search(r"\((\d+)\) data", output)
        if not received or int(received[1]) < value_bytes:
            raise Failed(f"incomplete scan: expected at least {value_bytes} bytes of data\n{output}")
        return {
            "rate": 1 / seconds,
            "mb": value_bytes / 1e6 / seconds,
            "cpu_seconds_per_gb": cpu * 1e9 / value_bytes,
            "disk_read": read / value_bytes,
        }


@contextlib.contextmanager
def sampling(read):
    """Calls `read` once a second in the background. Yields a growing list of (Unix time, result)."""
    samples, stop = [], threading.Event()

    def sample():
        while not stop.wait(1):
            try:
                samples.append((time.time(), read()))
            except Failed as failure:
                say(failure)

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield samples
    finally:
        stop.set()
        thread.join()


def figures_of(result):
    """Returns the metrics of one phase that the results file contains."""
    return {
        "rate": result["ops_per_second"],
        "seconds": result["seconds"],
        "mb": result.get("mb_per_second"),
        "disk_read": result.get("disk_read"),
        "read_calls": result.get("read_calls"),
        "latency_us": result["latency_us"],
        "cpu_us": sum(process["cpu_us_per_op"] or 0 for process in result["processes"]),
        "client_cpu_us": result["client_cpu_seconds"] * 1e6 / max(result["ops"], 1),
        "rss_peak": max((process["rss_peak_bytes"] for process in result["processes"]), default=None),
        "errors": sum(result["errors"].values()),
        "seed": result.get("seed"),
    }


def add_load_options(add, warmup, settle, load_clients):
    """Adds the options of the benchmarks that run the load generator."""
    add("--clients", 128, "clients that measure")
    add("--load-clients", load_clients, "clients that load values below 4 KiB")
    add("--connections", 4, "connections of the load generator")
    add("--members", "leader", "members that clients of the etcd API call", choices=["leader", "all"])
    add("--warmup", float(warmup), "seconds of load before each measurement")
    add("--settle", float(settle), "seconds to wait after a load or a restart")
