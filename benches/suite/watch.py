#!/usr/bin/env python3
"""Measures the watches of Nezha and etcd on clusters of three nodes: latency, CPU time and memory. See README.md."""

import argparse
import contextlib
import json
import os
import subprocess

import clusters
import common
from clusters import Failed
from common import MIB, ROOT, median, number

# Settings of Go for its packages from Debian, among them the source of etcd 3.4.
GO = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
# Most connections for watchers with a stream of their own.
CONNECTIONS = 100


def build(run):
    """Compiles the load generator. Returns its path."""
    work = run.work.resolve()
    command = ["go", "build", "-o", work / "watch", ROOT / "benches/watch/main.go"]
    try:
        subprocess.run(command, env=os.environ | GO | {"GOCACHE": str(work / "cache/go")}, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise Failed(f"cannot compile the load generator: {error}; install golang-go and golang-etcd-server-dev") from None
    return work / "watch"


class Load:
    """A running load generator. `member` is the process that serves its watches, and `other` a follower without watches."""

    def __init__(self, run, program, cluster, **flags):
        leader = cluster.leader()
        member = (leader + run.options.follower) % len(cluster.nodes)
        self.cluster, self.member, self.other = cluster, cluster.pids()[member], cluster.pids()[leader - 1]
        flags |= {"leader": cluster.endpoint(leader), "member": cluster.endpoint(member)}
        arguments = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
        self.process = subprocess.Popen(
            [program, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, preexec_fn=clusters.die_with_parent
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


def latency_turn(run, program, cluster, watchers, connections):
    """Returns the latency of each put, and the CPU seconds of the member and of the load generator."""
    cluster.wait_idle(0, 10)
    with Load(run, program, cluster, watchers=watchers, connections=connections, seconds=run.options.seconds) as load:
        load.result()
        pids = {"server": load.member, "client": load.process.pid}
        before = {name: clusters.cpu_seconds(pid) for name, pid in pids.items()}
        return load.next_phase() | {name: clusters.cpu_seconds(pid) - before[name] for name, pid in pids.items()}


def latency(run, program):
    options = run.options
    columns = ["watchers", "streams", "store", "puts", "median ms", "p99 ms", "median / etcd's"]
    run.table("Time from a put until the last watcher has its event", [*columns, "server µs CPU/event", "client µs CPU/event"])
    with contextlib.ExitStack() as stack:
        started = {store: stack.enter_context(run.cluster(store)) for store in options.stores}
        for watchers in options.watchers:
            for connections in [0] + [min(watchers, CONNECTIONS)] * (watchers > 1):
                turns = {store: [] for store in started}
                for repetition in range(options.repetitions):
                    for store in options.stores[:: -1 if repetition % 2 else 1]:
                        turn = latency_turn(run, program, started[store], watchers, connections)
                        run.record(part="latency", store=store, watchers=watchers, connections=connections, result=turn)
                        turns[store].append(turn)
                for store, own in turns.items():
                    times = sorted(each for turn in own for each in turn["milliseconds"])
                    pairs = zip(own, turns.get("etcd", []))
                    ratios = [median(turn["milliseconds"]) / median(etcd["milliseconds"]) for turn, etcd in pairs]
                    cpu = [sum(turn[name] for turn in own) * 1e6 / len(times) / watchers for name in ("server", "client")]
                    run.row(
                        watchers, watchers if connections else 1, store, len(times),
                        number(median(times)), number(times[len(times) * 99 // 100]),
                        f"{number(median(ratios))} ({common.spread(ratios)})", *map(number, cpu),
                    )


def resident(pid):
    """Returns the resident MiB of a process, and the part of them that maps no file."""
    return "{} ({})".format(*(clusters.proc_value(pid, "status", field) // 1024 for field in ("VmRSS:", "RssAnon:")))


def memory(run, program):
    options = run.options
    watchers = max(options.watchers)
    run.table(
        f"Resident MiB (without mapped files) of a member with {watchers} watchers, of which {options.slow} do not read",
        ["store", "idle", "with watchers", "MiB written", "after the puts", "follower without watchers"]
        + ["events read late", "seconds to read them", "peak"],
    )
    flags = {"watchers": watchers, "slow": options.slow, "connections": CONNECTIONS, "value_bytes": options.value_bytes}
    for store in options.stores:
        with run.cluster(store) as cluster:
            idle = {pid: resident(pid) for pid in cluster.pids()}
            with Load(run, program, cluster, **flags) as load:
                load.result()
                cells = [store, idle[load.member], resident(load.member), load.next_phase()["bytes_written"] // MIB]
                cells += [resident(load.member), resident(load.other)]
                late = load.next_phase()
                cells += [late["events"], number(late["seconds"]), clusters.proc_value(load.member, "status", "VmHWM:") // 1024]
        run.record(part="memory", row=cells)
        run.row(*cells)


PARTS = {"latency": latency, "memory": memory}


def measure(run):
    program = build(run)
    for part in run.options.parts:
        PARTS[part](run, program)


def parse():
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--parts", default=",".join(PARTS), help="parts to run (%(default)s)")
    add("--stores", default="nezha,etcd", help="stores to measure (%(default)s)")
    add("--watchers", default="1,1000,10000", help="numbers of watchers; the part memory uses the largest (%(default)s)")
    add("--follower", action="store_true", help="watch on a follower instead of the leader")
    add("--slow", type=int, default=100, help="watchers that do not read, in the part memory (%(default)s)")
    add("--value-bytes", type=common.parse_size, default="32KiB", help="size of the values in the part memory (%(default)s)")
    add("--repetitions", type=int, default=3, help="turns of each store for each row of the part latency (%(default)s)")
    add("--seconds", type=float, default=2.5, help="measured time of each turn (%(default)s)")
    add("--kvd", default=str(ROOT / "target/release/kvd"), help="kvd binary (%(default)s)")
    add("--bench", default=f"{ROOT / 'target/release/kvctl'} bench", help="program that finds the leader (%(default)s)")
    add("--etcd", help="etcd binary (default: from Debian 13, unpacked in --work-dir)")
    add("--work-dir", default=str(ROOT / "target/bench"), help="directory on the measured disk (%(default)s)")
    add("--output", help="file for JSON lines (default: watch-DATE.jsonl in --work-dir)")
    parser.set_defaults(mode="watch")
    options = common.split_lists(parser.parse_args(), {"parts": str, "stores": str, "watchers": int})
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown part {', '.join(unknown)}; choose from {', '.join(PARTS)}")
    return options


if __name__ == "__main__":
    common.main(parse(), {"watch": [measure]})
