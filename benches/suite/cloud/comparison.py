"""Nezha and etcd on the emulated disks and links of a cloud (mode `cloud`). Needs root."""

import contextlib
import dataclasses
import pathlib
import tempfile

from cloud import devices
from clusters import NODES, Failed, Nezha, find_etcd, say
from report.figures import Spread, Table
from stage import Stage, add_load_options, figures_of
from units import KIB, median, number, words

MODES = {"cloud": {"help": "Nezha and etcd on emulated disks and links of a cloud; ten minutes, needs root"}}
METHOD = """\
Each of three members has its own emulated disk: a real file system with a journal, on a device in memory that
takes 1 ms for each request, and at most 3,000 requests and 125 MB per second. Another process delays the IP
packets. The emulation shares the cores with the members and the clients. Each turn starts a new cluster, and
the stores alternate. The clients call the leader, and overwrite or read random keys. The device counts the
written bytes, including those of the journal and the zeros that Nezha writes ahead of its log."""
# Options that must be the same for all results in one file.
FIXED = ("file_system", "seconds", "warmup")
STORES = ("nezha", "etcd")


@dataclasses.dataclass(frozen=True)
class Case:
    title: str
    clients: int
    size: int = 256
    operation: str = "overwrite"
    keys: int = 10_000
    peer_round_trip_ms: int = 1
    client_round_trip_ms: int = 0
    # Selects the client for Nezha: see stage.SYSTEMS.
    nezha_system: str = "nezha-etcd"


CASES = {
    "put-1": Case("Puts of 256 B", 1),
    "put-16": Case("Puts of 256 B", 16),
    "put-128": Case("Puts of 256 B", 128),
    "upload": Case("Puts of 1 MB, client 30 ms away", 1, size=10**6, client_round_trip_ms=30),
    "stream": Case(
        "Puts of 16 KiB, each store's own client 50 ms away", 128, size=16 * KIB, client_round_trip_ms=50, nezha_system="nezha"
    ),
    "get": Case("Gets of 256 B, members 10 ms apart", 16, operation="get", keys=1000, peer_round_trip_ms=10),
}


@contextlib.contextmanager
def emulation(case, file_system):
    """Yields the folders of the members' disks, and these disks."""
    with contextlib.ExitStack() as stack:
        root = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(devices.links(case.peer_round_trip_ms, case.client_round_trip_ms))
        folders = [root / f"n{node + 1}" for node in range(NODES)]
        yield folders, [stack.enter_context(devices.mounted_disk(folder, file_system)) for folder in folders]


class Comparison(Stage):
    def turn(self, case, store):
        """Measures a new cluster, and returns its figures."""
        cluster = self.cluster(case.nezha_system if store == "nezha" else store)
        cluster.listen_host = devices.LISTEN_HOST
        cluster.peer_host = devices.PEER_HOST
        cluster.client_host = devices.DISTANT_HOST if case.client_round_trip_ms else devices.LISTEN_HOST
        if isinstance(cluster, Nezha):
            # The network belongs to this process.
            cluster.options.append("--insecure")
        with emulation(case, self.options.file_system) as (folders, disks):
            cluster.data_dir = lambda node: folders[node] / "data"
            with cluster:
                return self.run_case(case, cluster, disks)

    def run_case(self, case, cluster, disks):
        def written_bytes():
            return sum(disk.written_bytes.value for disk in disks) / NODES

        if case.operation == "get":
            self.fill(cluster, case.size, 0, case.keys)
        before = written_bytes()
        result = self.load(cluster, case.operation, case.size, case.clients, self.options.seconds, case.keys)
        if result["failed"]:
            raise Failed(f"{result['failed']} requests to {cluster.store} failed: {result['errors']}")
        write_ms = 0 if case.operation == "get" else 1000 * devices.DISK_LATENCY_SECONDS
        delays_ms = case.peer_round_trip_ms + case.client_round_trip_ms + write_ms
        if (median_ms := result["latency_us"]["p50"] / 1000) < delays_ms:
            raise Failed(f"{cluster.store} bypassed the emulation: a call took {median_ms} ms, and the delays are {delays_ms} ms")
        # The bytes include those of the warm-up.
        calls = result["ops_per_second"] * (result["seconds"] + self.options.warmup)
        return figures_of(result) | {"written_per_call": (written_bytes() - before) / calls}


def measure(options, results, fixed):
    if unknown := set(options.cases) - CASES.keys():
        raise Failed(f"unknown cases: {', '.join(unknown)}; choose from {', '.join(CASES)}")
    results.plan(fixed, disk=f"emulated, {options.file_system} with a journal")
    try:
        # The download needs the network of the machine.
        options.etcd = options.etcd or find_etcd(options.work_dir / "cache")
        devices.isolate()
        with emulation(CASES["put-1"], options.file_system):
            pass
    except (OSError, Failed) as error:
        say(f"leaving out the disks and distances of a cloud: {error}")
        results.add("omitted", reason=str(error))
        return
    comparison = Comparison(options)
    for repetition in range(options.repetitions):
        for name in options.cases:
            for store in STORES if repetition % 2 == 0 else reversed(STORES):
                if repetition not in turns_of(results, name, store):
                    run_turn(comparison, results, name, store, repetition)


def run_turn(comparison, results, case, store, repetition):
    """Records the figures of a turn, or its failure. The next run repeats a failed turn."""
    name = f"repetition {repetition + 1}, {case}, {store}"
    try:
        figures = comparison.turn(CASES[case], store)
    except Failed as failure:
        results.add("cloud-failure", case=case, store=store, repetition=repetition, reason=str(failure))
        say(f"{name}: FAILED: {failure}")
        return
    results.add("cloud", case=case, store=store, repetition=repetition, **figures)
    say(f"{name}: {number(figures['rate'])} per second")


def failure_tables(results):
    """Returns a table of the turns that have failed, if there are any."""
    rows = [[line["case"], line["store"], str(line["repetition"] + 1), line["reason"]] for line in results.of_kind("cloud-failure")]
    note = "The figures do not include these attempts. The same command repeats the turns that have no result."
    return [Table("Failed turns", note, ["case", "store", "repetition", "error"], rows)] if rows else []


def turns_of(results, case, store):
    """Returns the results by repetition."""
    return {line["repetition"]: line for line in results.of_kind("cloud") if (line["case"], line["store"]) == (case, store)}


def tables_of(results):
    title, rows = "The disks and distances of a cloud", []
    figures = {
        "calls per second": lambda turn: turn["rate"],
        "median, ms": lambda turn: turn["latency_us"]["p50"] / 1000,
        "p99, ms": lambda turn: turn["latency_us"]["p99"] / 1000,
        "kB written per call": lambda turn: turn["written_per_call"] / 1000,
    }
    for name, case in CASES.items():
        nezha, etcd = (turns_of(results, name, store) for store in STORES)
        if ratio := Spread.of(nezha[each]["rate"] / etcd[each]["rate"] for each in nezha.keys() & etcd.keys()):
            medians = ([median(map(read, turns.values())) for turns in (nezha, etcd)] for read in figures.values())
            rows.append([case.title, str(case.clients), ratio.text(), *("; ".join(map(number, pair)) for pair in medians)])
    if rows:
        note = "Cells with two figures have those of Nezha and of etcd. Written bytes are those of one member's disk."
        return [Table(title, note, ["case", "clients", "Nezha over etcd", *figures], rows), *failure_tables(results)]
    if omitted := results.of_kind("omitted"):
        note = "These measurements were left out. They need etcd, root, FUSE, TUN, loop devices, ip and mkfs."
        return [Table(title, note, ["error"], [[omitted[-1]["reason"]]])]
    return failure_tables(results)


def add_options(add, _mode):
    add("--cases", ",".join(CASES), "cases to measure", type=words)
    add("--file-system", "ext4", "file system of the emulated disks", choices=list(devices.MKFS_OPTIONS))
    add("--seconds", 10.0, "length of each measurement")
    add("--repetitions", 3, "turns of each store")
    add_load_options(add, warmup=2, settle=0, load_clients=128)
