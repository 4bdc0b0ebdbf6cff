#!/usr/bin/env python3
"""Measures garbage collection and snapshots of a three-node cluster on this machine. See --help.

Modes and output are as in compare.py: a markdown table on stdout, progress on stderr, and JSON lines in --output.
"""

import argparse
import concurrent.futures
import json
import os
import signal
import subprocess
import sys
import threading
import time

import clusters
import common
from clusters import NODES, Failed, say
from common import GIB, KIB, MIB, median, number, size_name, spread


# Rate at which a member catches up while clients write, in bytes per second.
CATCH_UP_RATE = 64 * MIB


def cluster(run, *options):
    """A cluster with additional options of kvd. It has no history, which would keep the garbage that gc is to free."""
    result = run.cluster("nezha")
    result.options = ("--history=off", *options)
    return result


class Watch:
    """Samples the gc status of every node once a second."""

    def __init__(self, members):
        self.members = members
        self.samples = []
        self.stop = threading.Event()
        self.thread = threading.Thread(target=self.work, daemon=True)

    def work(self):
        while not self.stop.wait(1):
            try:
                self.samples.append((time.time(), self.members.gc_status()))
            except (Failed, subprocess.TimeoutExpired, ValueError) as failure:
                say(f"gc status: {failure}")

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stop.set()
        self.thread.join()

    def peak(self):
        """Returns the highest ratios of file bytes to live bytes, and to the space limit, of any node."""
        nodes = [node for _, sample in self.samples for node in sample if node["error"] is None]
        loaded = [node for node in nodes if node["live_bytes"] > 0]
        amplification = max((node["file_bytes"] / node["live_bytes"] for node in loaded), default=None)
        limited = [node for node in loaded if node["space"]["limit_bytes"] > 0]
        share_of_limit = max((node["file_bytes"] / node["space"]["limit_bytes"] for node in limited), default=None)
        return amplification, share_of_limit

    def busy(self):
        """Returns the share of samples with a running gc job on at least one node."""
        busy = [any(node.get("job") for node in sample) for _, sample in self.samples]
        return sum(busy) / len(busy) if busy else 0


def load_all(run, members, size, keys):
    began = time.monotonic()
    result = run.load(members, "put", size, 64, keys, seconds=1200, warmup=0)
    if result["ops"] < keys:
        raise Failed(f"only {result['ops']} of {keys} values were loaded")
    say(f"loaded {keys} values of {size_name(size)} in {time.monotonic() - began:.0f} s")
    return result


def overwrites(run):
    """Overwrite a whole data set several times, and measure space over time, written bytes and latency."""
    options = run.options
    run.table(
        "Overwrites with gc",
        [
            "key distribution",
            "data set",
            "volume overwritten",
            "peak files/live",
            "peak files/limit",
            "final files/live per node",
            "written per logical byte and replica",
            "MB/s",
            "p50 ms",
            "p99 ms",
            "writes delayed",
            "writes rejected",
        ],
    )
    for distribution in options.distributions:
        for size in options.sizes:
            try:
                with cluster(run, *options.kvd_options.split()) as members:
                    overwrite(run, members, distribution, size)
            except Failed as failure:
                say(f"{distribution}: {failure}")
                run.record(distribution=distribution, size=size, failed=str(failure))


def overwrite(run, members, distribution, size):
    options = run.options
    keys = options.volume // size
    load_all(run, members, size, keys)
    written, logical, turns = members.written(), 0, []
    with Watch(members) as watch:
        while logical < options.rounds * options.volume:
            result = run.load(
                members, "overwrite", size, options.clients[0], keys, warmup=0, requestdistribution=distribution
            )
            logical += result["bytes_put"]
            turns.append(result)
            node = watch.samples[-1][1][0] if watch.samples else {}
            say(
                f"{distribution}: {logical / GIB:.1f} GiB, {result['mb_per_second']:.0f} MB/s, "
                f"p99 {result['latency_us']['p99'] / 1000:.1f} ms, errors {result['errors'] or 'none'}, "
                f"files/live {node.get('space_amplification') or 0:.2f}"
            )
            run.record(distribution=distribution, size=size, result=result, status=watch.samples[-1:])
        # These writes also caused the remaining garbage, so that its gc counts too.
        time.sleep(options.settle)
        after = members.written()
    amplification, share_of_limit = watch.peak()
    end = members.gc_status()
    per_byte = [(b - a) / logical for a, b in zip(written, after)]
    stalls = [sum(node["space"][name] for node in end) for name in ("writes_delayed", "writes_rejected")]
    run.record(
        distribution=distribution, size=size, logical=logical, written=per_byte, end=end,
        series=[(at, [(n["file_bytes"], n["live_bytes"], bool(n["job"])) for n in s]) for at, s in watch.samples],
    )
    run.row(
        distribution,
        f"{options.volume / GIB:.1f} GiB of {size_name(size)}",
        f"{logical / options.volume:.1f} times",
        f"{amplification:.2f}",
        f"{share_of_limit:.2f}",
        " ".join(f"{node['space_amplification']:.2f}" for node in end),
        " ".join(f"{ratio:.2f}" for ratio in per_byte),
        number(median(turn["mb_per_second"] for turn in turns), 1),
        *(number(median(turn["latency_us"][q] / 1000 for turn in turns)) for q in ("p50", "p99")),
        *stalls,
    )


def interference(run):
    """Measure the latency of puts with running and with paused gc, in alternating turns on the same cluster."""
    options = run.options
    run.table(
        "Puts with and without gc",
        ["value", "clients", "gc", "ops/s", "p50 ms", "p99 ms", "share of samples with a job", "ratio of p99", "ratios of the turns"],
    )
    size = options.sizes[0]
    keys = options.volume // size
    for clients in options.clients:
        with cluster(run, *options.kvd_options.split()) as members:
            load_all(run, members, size, keys)
            pairs = [interference_pair(run, members, size, keys, clients) for _ in range(options.repetitions)]
        ratios = [busy["latency_us"]["p99"] / idle["latency_us"]["p99"] for (busy, _), (idle, _) in pairs]
        for at, name in ((0, "running"), (1, "paused")):
            turns = [pair[at] for pair in pairs]
            run.row(
                size_name(size), clients, name,
                number(median(turn["ops_per_second"] for turn, _ in turns)),
                *(number(median(turn["latency_us"][q] / 1000 for turn, _ in turns)) for q in ("p50", "p99")),
                f"{median(busy for _, busy in turns):.2f}",
                number(median(ratios)) if at == 0 else "",
                spread(ratios) if at == 0 else "",
            )


def interference_pair(run, members, size, keys, clients):
    """Runs a turn without gc, which leaves garbage, and then a turn with gc."""
    def turn(order):
        for node in range(NODES):
            members.kvctl("gc", order, nodes=[node])
        with Watch(members) as watch:
            result = run.load(members, "overwrite", size, clients, keys)
        say(f"gc {order}: p99 {result['latency_us']['p99'] / 1000:.1f} ms, a job in {watch.busy():.0%} of the samples")
        run.record(order=order, clients=clients, result=result, busy=watch.busy())
        return result, watch.busy()

    idle = turn("pause")
    busy = turn("resume")
    return busy, idle


def unique(run):
    """Measure the throughput of puts of new keys with and without gc, in alternating turns on new clusters."""
    options = run.options
    run.table("Puts of new keys, gc on and off", ["value", "clients", "gc on, ops/s", "gc off, ops/s", "ratio", "ratios of the turns"])
    for size in options.sizes:
        for clients in options.clients:
            pairs = []
            for repetition in range(options.repetitions):
                rates = {}
                for mode in ("auto", "manual") if repetition % 2 == 0 else ("manual", "auto"):
                    with cluster(run, "--gc", mode) as members:
                        result = run.load(members, "put", size, clients)
                    rates[mode] = result["ops_per_second"]
                    run.record(size=size, clients=clients, gc=mode, result=result)
                say(f"{size_name(size)} C={clients}: {rates}")
                pairs.append((rates["auto"], rates["manual"]))
            ratios = [on / off for on, off in pairs]
            run.row(
                size_name(size), clients,
                *(number(median(pair[at] for pair in pairs)) for at in (0, 1)),
                number(median(ratios)), spread(ratios),
            )


def snapshot(run):
    """Measure the time to build, send and install a snapshot for a member that needs purged entries."""
    options = run.options
    run.table(
        "Snapshot transfer",
        [
            "data set", "gc before", "build and purge s", "written during the build MiB",
            "transfer s", "MB/s", "longest interval between responses of the receiver, ms", "peak RSS sender MiB (idle)", "peak RSS receiver MiB",
        ],
    )
    size = options.sizes[0]
    keys = options.volume // size
    for collected in (False, True):
        with cluster(run, "--lagging-log-bytes-max=1MiB", "--gc", "manual") as members:
            load_all(run, members, size, keys)
            if collected:
                for node in range(NODES):
                    members.kvctl("gc", "run", "--wait", nodes=[node], timeout=1800)
            send_snapshot(run, members, size, collected)


def send_snapshot(run, members, size, collected):
    leader = members.leader()
    away = (leader + 1) % NODES
    members.signal(away, signal.SIGKILL)
    phase, _, properties = common.OPERATIONS["put"]
    properties = properties | {"recordcount": common.UNLIMITED, "fieldcount": 1, "fieldlength": size, "table": "more"}
    more = run.ycsb_arguments(members, [phase], 32, properties | {"maxexecutiontime": 2}, warmup=1)
    run.bench.json(more, [members.endpoint(node) for node in range(NODES) if node != away], 120)
    before = members.written_by(leader)
    idle = clusters.proc_value(members.pids()[leader], "status", "VmRSS:") / KIB
    began = time.monotonic()
    members.kvctl("--timeout", "120s", "purge", nodes=[leader])
    built = time.monotonic() - began
    foreground = (members.written_by(leader) - before) / MIB
    # Resets the peak.
    open(f"/proc/{members.pids()[leader]}/clear_refs", "w").write("5")
    sent, longest = restart(members, leader, away)
    sender, receiver = (clusters.proc_value(members.pids()[n], "status", "VmHWM:") / KIB for n in (leader, away))
    log = (members.directory / f"n{away + 1}.log").read_text(errors="replace")
    lines = [line for line in log.splitlines() if "snapshot" in line or "transfer" in line]
    say("\n".join(lines[-4:]))
    bytes_sent = run.options.volume
    run.record(collected=collected, built=built, foreground=foreground, sent=sent, longest=longest, lines=lines[-6:])
    run.row(
        f"{bytes_sent / GIB:.1f} GiB of {size_name(size)}", "yes" if collected else "no",
        f"{built:.2f}", number(foreground, 1), f"{sent:.1f}", number(bytes_sent / sent / 1e6),
        number(longest * 1000), f"{sender:.0f} ({idle:.0f})", f"{receiver:.0f}",
    )


def restart(members, leader, away, interval=0.1):
    """Restarts a member, and waits until it has applied what the leader has applied now.

    Requests its status every `interval` seconds.

    Returns the seconds, and the longest time between two responses of the member.
    """
    goal = members.status([leader])["members"][members.endpoint(leader)]["applied_index"]
    began = time.monotonic()
    members.execute(away)
    longest, last = 0, None
    while True:
        now = time.monotonic()
        if now - began > 600:
            raise Failed("the member did not catch up within 600 s\n" + members.log_tails())
        try:
            member = members.status([away])["members"][members.endpoint(away)]
        except Failed:
            continue
        if last is not None:
            longest = max(longest, time.monotonic() - last)
        last = time.monotonic()
        if (member.get("applied_index") or 0) >= goal:
            return time.monotonic() - began, longest
        time.sleep(interval)


def catchup(run):
    """Measure the time until a stopped member has caught up, compared with a copy of the files, and the client latency during it."""
    options = run.options
    run.table(
        "A member catches up",
        [
            "value", "missed MiB", "from", "caught up s", "copy s", "ratio", "in the turns",
            "p99 of puts over normal", "p99 of gets over normal",
        ],
    )
    for size in options.sizes:
        for source in options.sources:
            log_bytes_max = "64GiB" if source == "log" else "1MiB"
            with cluster(run, f"--lagging-log-bytes-max={log_bytes_max}", "--gc", "manual") as members:
                catchup_turns(run, members, size, source)


def catchup_turns(run, members, size, source):
    options = run.options
    keys = options.volume // size
    load_all(run, members, size, keys)
    copies, latencies = [], []
    for with_clients in [False] * options.repetitions + [True] * options.client_repetitions:
        leader = members.leader()
        away = (leader + 1) % NODES
        members.signal(away, signal.SIGKILL)
        load_all(run, members, size, keys)
        if source == "snapshot":
            members.kvctl("gc", "run", "--wait", nodes=[leader], timeout=1800)
            members.kvctl("--timeout", "120s", "purge", nodes=[leader])
        if with_clients:
            with concurrent.futures.ThreadPoolExecutor(1) as pool:
                load = pool.submit(moderate_load, run, members, size, keys)
                # The clients connect before the member starts.
                time.sleep(1)
                # Each status request starts a process, which would delay the clients.
                caught_up, _ = restart(members, leader, away, interval=2)
                latency = load.result()
            # Soon afterwards, because the latency of the disk changes over time.
            members.wait_idle(options.settle, 600)
            normal = moderate_load(run, members, size, keys)
            latencies.append((latency, normal))
            say(f"{size_name(size)} from the {source}: {caught_up:.2f} s, p99 in us {latency}, normal {normal}")
            run.record(size=size, source=source, caught_up=caught_up, normal=normal, latency=latency)
        else:
            copied = copy_seconds(run, members.data_dir(leader), options.volume)
            caught_up, _ = restart(members, leader, away)
            copies.append((caught_up, copied))
            say(f"{size_name(size)} from the {source}: {caught_up:.2f} s, copy {copied:.2f} s")
            run.record(size=size, source=source, caught_up=caught_up, copied=copied)
    ratios = [caught_up / copied for caught_up, copied in copies]
    slower = [median(latency[name] / normal[name] for latency, normal in latencies) for name in ("UPDATE", "READ")]
    run.row(
        size_name(size), number(options.volume / MIB), source,
        *(number(median(turn[at] for turn in copies)) for at in (0, 1)), number(median(ratios)), spread(ratios),
        *(number(ratio) for ratio in slower),
    )


def moderate_load(run, members, size, keys):
    """Runs 32 clients at a moderate rate, half of them reading, for as long as a member needs to catch up.

    Returns the p99 of both operations, in microseconds.
    """
    seconds = max(run.options.seconds, run.options.volume / CATCH_UP_RATE)
    properties = {
        "recordcount": keys, "fieldcount": 1, "fieldlength": size, "maxexecutiontime": seconds, "target": run.options.rate,
        "readproportion": 0.5, "updateproportion": 0.5, "writeallfields": "true",
    }
    result = run.ycsb(members, ["--run"], 32, properties, warmup=0)
    return {name: result["latency_us"][name]["p99"] for name in ("UPDATE", "READ")}


def copy_seconds(run, data_dir, size):
    """Seconds to copy `size` bytes of the newest value files, and to sync the copy. The files are evicted from memory first."""
    files = [path for path in data_dir.rglob("*") if path.suffix in (".log", ".val")]
    files = sorted(files, key=lambda path: path.stat().st_mtime, reverse=True)
    target = run.work / "copy"
    for path in files:
        with open(path, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    began = time.monotonic()
    with open(target, "wb", buffering=0) as copy:
        for path in files:
            with open(path, "rb", buffering=0) as file:
                while size > 0 and (block := file.read(min(size, MIB))):
                    copy.write(block)
                    size -= len(block)
        os.fdatasync(copy.fileno())
    seconds = time.monotonic() - began
    target.unlink()
    return seconds


MODES = {
    "overwrites": (overwrites, {"seconds": 15, "sizes": "4KiB", "clients": "64", "settle": 20}),
    "interference": (interference, {"seconds": 15, "sizes": "4KiB", "clients": "32", "volume": "1GiB"}),
    "unique": (unique, {"seconds": 10, "sizes": "1KiB,16KiB", "clients": "64"}),
    "snapshot": (snapshot, {"sizes": "16KiB", "clients": "64"}),
    "catchup": (catchup, {"sizes": "1KiB,16KiB", "clients": "32", "volume": "1GiB"}),
}
DEFAULTS = {"seconds": 10, "repetitions": 3, "warmup": 1, "settle": 2, "volume": "4GiB"}


def parse(arguments):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_subparsers(dest="mode", required=True, metavar="MODE")
    for name, (mode, own) in MODES.items():
        default = DEFAULTS | own
        sub = modes.add_parser(name, help=mode.__doc__, description=mode.__doc__)
        common.add_common(sub, default)
        add = sub.add_argument
        add("--sizes", default=default["sizes"], help="value sizes in bytes (%(default)s)")
        add("--clients", default=default["clients"], help="numbers of clients (%(default)s)")
        add("--volume", default=default["volume"], help="size of the data set in bytes (%(default)s)")
        add("--kvd-options", default="--gc auto", help="options of kvd on every node (%(default)s)")
        if name == "overwrites":
            add("--distributions", default="uniform,zipfian", help="(%(default)s)")
            add("--rounds", type=float, default=5, help="number of times to overwrite the data set (%(default)s)")
        if name == "catchup":
            add("--sources", default="log,snapshot", help="(%(default)s)")
            add("--rate", type=int, default=1000, help="operations per second of the clients (%(default)s)")
            add("--client-repetitions", type=int, default=3, help="measurements with clients (%(default)s)")
    options = parser.parse_args(arguments)
    options.volume = common.parse_size(options.volume)
    return common.split_lists(options, {"sizes": common.parse_size, "clients": int, "distributions": str, "sources": str})


if __name__ == "__main__":
    common.main(parse(sys.argv[1:]), MODES)
