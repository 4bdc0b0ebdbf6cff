"""Watches of Nezha and etcd on clusters of three nodes: latency, CPU time and memory (mode `watch`)."""

import contextlib
import json
import os
import subprocess

import clusters
from clusters import ROOT, Failed, say
from report.figures import Spread, Table, text_of
from stage import Stage
from units import MIB, integers, median, number, parse_size, words

MODES = {"watch": {"help": "latency and memory of watches, in Nezha and etcd; about four minutes"}}
METHOD = """\
Both stores have the same client, which speaks HTTP/2 directly. It fails if an event is missing, repeated or
out of order. The leader receives the puts and serves all watches, unless a follower was chosen. CPU time per
event is that of the member with the watches, and includes its work for the put."""
# Options that must be the same for all results in one file.
# Watchers that do not read, in the part `memory`.
SLOW_WATCHERS = 100
FIXED = ("systems", "value_bytes", "repetitions", "seconds")
# Settings of Go for its packages from Debian, among them the source of etcd 3.4.
GO = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
# Most connections for watchers with a stream of their own.
CONNECTIONS = 100


def build(work):
    """Compiles the load generator. Returns its path."""
    command = ["go", "build", "-o", work / "watch", ROOT / "benches/watch/main.go"]
    try:
        subprocess.run(command, env=os.environ | GO | {"GOCACHE": str(work / "cache/go")}, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise Failed(f"cannot compile: {error}; install golang-go and golang-etcd-server-dev") from None
    return work / "watch"


class Load:
    """A running load generator. The process `member` serves its watches; the follower `other` has none."""

    def __init__(self, options, program, cluster, **flags):
        leader = cluster.leader()
        self.cluster, self.member, self.other = cluster, cluster.pids()[leader], cluster.pids()[leader - 1]
        flags |= {"leader": cluster.endpoint(leader), "member": cluster.endpoint(leader)}
        arguments = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
        self.process = subprocess.Popen(
            [program, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=clusters.die_with_parent,
        )

    def result(self):
        """Waits for the end of the current phase."""
        if not (line := self.process.stdout.readline()):
            raise Failed(f"load generator failed with {self.cluster.store}\n{self.cluster.log_tails()}")
        return json.loads(line)

    def next_phase(self):
        print("continue", file=self.process.stdin, flush=True)
        return self.result()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()


def latency_turn(options, program, cluster, watchers, connections):
    """Returns the latency of each put, and the CPU seconds of the member and of the load generator."""
    cluster.wait_idle(0, 10)
    flags = {"watchers": watchers, "connections": connections, "seconds": options.seconds}
    with Load(options, program, cluster, **flags) as load:
        load.result()
        pids = {"server": load.member, "client": load.process.pid}
        before = {name: clusters.cpu_seconds(pid) for name, pid in pids.items()}
        result = load.next_phase()
        return result | {name: clusters.cpu_seconds(pid) - before[name] for name, pid in pids.items()}


def latency(stage, program, results):
    """Measures each number of watchers on one stream, and on a stream for each. The systems take turns."""
    options = stage.options
    cells = {(count, 0) for count in options.watchers}
    cells |= {(count, min(count, CONNECTIONS)) for count in options.watchers if count > 1}
    cells -= {(line["watchers"], line["connections"]) for line in results.of_kind("latency")}
    with contextlib.ExitStack() as stack:
        started = {system: stack.enter_context(stage.cluster(system)) for system in options.systems}
        for watchers, connections in sorted(cells):
            say(f"latency: {watchers} watchers, {connections or 1} connections")
            turns = {system: [] for system in started}
            for repetition in range(options.repetitions):
                for system in options.systems[:: -1 if repetition % 2 else 1]:
                    turn = latency_turn(options, program, started[system], watchers, connections)
                    turns[system].append(turn)
            results.add("latency", watchers=watchers, connections=connections, turns=turns)


def latency_rows(line):
    watchers, turns = line["watchers"], line["turns"]
    for system, own in turns.items():
        times = sorted(each for turn in own for each in turn["milliseconds"])
        pairs = zip(own, turns.get("etcd", []))
        ratio = Spread.of(median(turn["milliseconds"]) / median(etcd["milliseconds"]) for turn, etcd in pairs)
        cpu = [sum(turn[name] for turn in own) * 1e6 / len(times) / watchers for name in ("server", "client")]
        row = [str(watchers), str(watchers if line["connections"] else 1), system, str(len(times))]
        row += [number(median(times)), number(times[len(times) * 99 // 100]), text_of(ratio)]
        yield row + [number(each) for each in cpu]


def mebibytes(pid, field):
    return clusters.proc_value(pid, "status", field) // 1024


def resident(pid):
    """Returns the resident MiB of a process, and the part of them that maps no file."""
    return f"{mebibytes(pid, 'VmRSS:')} ({mebibytes(pid, 'RssAnon:')})"


def memory(stage, program, results):
    """Measures the memory of a member while some of its watchers do not read."""
    options = stage.options
    flags = {"watchers": max(options.watchers), "slow": SLOW_WATCHERS, "value_bytes": options.value_bytes}
    done = [line["row"]["system"] for line in results.of_kind("memory")]
    for system in [system for system in options.systems if system not in done]:
        say(f"memory: {system}")
        with stage.cluster(system) as cluster:
            idle = {pid: resident(pid) for pid in cluster.pids()}
            with Load(options, program, cluster, connections=CONNECTIONS, **flags) as load:
                load.result()
                row = {"system": system, "watchers": flags["watchers"], "idle": idle[load.member]}
                row["with watchers"] = resident(load.member)
                row["MiB written"] = load.next_phase()["bytes_written"] // MIB
                row["after the puts"] = resident(load.member)
                row["follower without watchers"] = resident(load.other)
                late = load.next_phase()
                row |= {"events read late": late["events"], "seconds to read them": number(late["seconds"])}
                row["peak"] = mebibytes(load.member, "VmHWM:")
        results.add("memory", row=row)


def measure(options, results, fixed):
    results.plan(fixed)
    stage = Stage(options)
    program = build(stage.work)
    for part in (latency, memory):
        if options.only in (None, part.__name__):
            part(stage, program, results)


def tables_of(results):
    tables = []
    if rows := [row for line in results.of_kind("latency") for row in latency_rows(line)]:
        columns = ["watchers", "streams", "system", "puts", "median ms", "p99 ms", "median / etcd's"]
        columns += ["server µs CPU/event", "client µs CPU/event"]
        tables.append(Table("Latency", "From a put until the last watcher has its event.", columns, rows))
    if rows := [line["row"] for line in results.of_kind("memory")]:
        note = "Resident MiB of the member with the watchers; in brackets without mapped files."
        tables.append(Table("Memory", note, list(rows[0]), [list(map(str, row.values())) for row in rows]))
    return tables


def add_options(add, _mode):
    add("--only", None, "run only this part", type=str, choices=["latency", "memory"])
    add("--systems", "nezha,etcd", "systems to measure", type=words)
    add("--watchers", "1,1000,10000", "numbers of watchers; the part memory uses the largest", type=integers)
    add("--value-bytes", "32KiB", "size of the values in the part memory", type=parse_size)
    add("--repetitions", 3, "turns of each system for each row of the part latency")
    add("--seconds", 2.5, "measured time of each turn")
