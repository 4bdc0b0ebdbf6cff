"""Members with a memory limit each, and the base class of the steps that measure them."""

import contextlib
import json
import shutil
import signal
import subprocess
import time

from clusters import NODES, Exited, Failed, Nezha, die_with_parent, proc_value, say, wait_for
from scale.memory_limit import MemoryLimit
from stage import Stage
from units import KIB, MIB, number

# Timeout of long commands, in seconds. --step-minutes ends them earlier.
NO_TIMEOUT = 7 * 24 * 3600


class Members(Nezha):
    """A cluster in which each member has its own control group."""

    driver = "nezha"

    def __init__(self, binary, directory, limits, ports):
        super().__init__(binary, directory, len(limits), ports)
        self.limits = limits
        # The options that replace --initial-cluster, for each node that was added later.
        self.join_options = {}

    def command(self, node):
        # The default sizes of the caches must follow from the whole limit, as on a machine of that size.
        command = [*super().command(node), "--machine-nodes=1"]
        if node not in self.join_options:
            return command
        return [word for word in command if not word.startswith("--initial-")] + self.join_options[node]

    def execute(self, node):
        self.join = self.limits[node].join
        super().execute(node)

    def pids(self):
        return [self.processes[node].pid for node in self.nodes]

    def wait_serving(self, node):
        """Waits until a node serves a linearizable get."""

        def serves():
            self.check_running([node])
            return self.request(node, "/v3/kv/range", {"key": "AA=="})

        wait_for(f"a get at n{node + 1}", serves, NO_TIMEOUT, 0.05)


class Step(Stage):
    """One cluster, from its start until its data is deleted. Subclasses define `measure`.

    Each phase returns its figures by their names in the table.
    """

    node_count = 1
    kvd_options = ()

    def __init__(self, options, results, name):
        super().__init__(options)
        self.results, self.name = results, name
        self.memory, self.disk_bytes = options.memory, 0
        self.failures = []

    def execute(self):
        """Runs the step. Raises Failed if a phase has failed. Keeps only the logs of the members."""
        directory = self.work / "data" / "scale"
        # A killed run leaves its data.
        shutil.rmtree(directory, ignore_errors=True)
        self.check_disk(self.disk_bytes)
        with contextlib.ExitStack() as stack:
            limits = [stack.enter_context(MemoryLimit(self.memory)) for _ in range(self.node_count)]
            self.members = Members(self.program("kvd"), directory, limits, self.options.ports)
            self.members.options = [*self.kvd_options, *self.options.kvd_options.split()]
            # A further node starts only when the step adds it.
            self.members.nodes = self.members.nodes[:NODES]
            stack.enter_context(self.members)
            try:
                self.measure()
            finally:
                kills = sum(limit.oom_kills() for limit in limits)
                self.record("memory", {"limit, MiB": self.memory // MIB, "OOM kills": kills})
                for log in directory.glob("*.log"):
                    shutil.copy(log, self.work / f"scale-{self.name.replace(':', '-')}-{log.name}")
        self.expect(kills, 0, "OOM kills")
        if self.failures:
            raise Failed("; ".join(self.failures))

    def record(self, phase, figures):
        self.results.add("phase", step=self.name, phase=phase, figures=figures)
        say(f"{self.name} {phase}: " + "; ".join(f"{name} {cell(each)}" for name, each in figures.items()))

    def phase(self, name, measure):
        """Records the figures of a phase. After a failure, the step continues if all members still run."""
        try:
            self.record(name, measure())
        except Exited:
            raise
        except (Failed, OSError) as failure:
            self.fail(f"{name}: {failure}")

    def fail(self, problem):
        say(f"{self.name} FAILED: {problem}")
        self.failures.append(problem)

    def expect(self, found, expected, what):
        if found != expected:
            self.fail(f"{what}: expected {expected:,}, found {found:,}")

    def kvctl(self, *words):
        return self.json("kvctl", [*words, "-w", "json"], self.members, timeout=NO_TIMEOUT)

    @contextlib.contextmanager
    def kvctl_process(self, *words, stdout=subprocess.PIPE):
        """Runs kvctl in the background, at most until the end of the block."""
        command = [self.program("kvctl"), "--endpoints", ",".join(self.members.endpoints()), *map(str, words)]
        with subprocess.Popen(command, stdout=stdout, preexec_fn=die_with_parent) as process:
            try:
                yield process
            finally:
                process.kill()

    def rows(self, *options):
        """Yields the rows of `kvctl scan` as they arrive."""
        with self.kvctl_process("scan", "-w", "jsonl", *options) as scan:
            yield from map(json.loads, scan.stdout)
            check_exit(scan)

    def load_keys(self, size, keys):
        """Loads the keys in random order, and returns the figures."""
        result = self.fill(self.members, size, 0, keys, NO_TIMEOUT)
        self.expect(sum(result["errors"].values()), 0, "failed puts of the load")
        resident = max(proc_value(pid, "status", "VmHWM:") for pid in self.members.pids()) * KIB
        return {
            "seconds": result["seconds"],
            "MB/s": result["mb_per_second"],
            "p99, ms": result["latency_us"]["p99"] / 1000,
            "CPU per put, us": self.members.cpu_seconds() * 1e6 / keys,
            "written per byte": max(self.members.written()) / (keys * size),
            "peak resident memory, MiB": resident // MIB,
        }

    def remove_member(self, node):
        self.members.signal(node, signal.SIGKILL)
        self.kvctl("member", "remove", f"n{node + 1}")
        shutil.rmtree(self.members.data_dir(node))

    def add_member(self, node, leader, *options):
        """Adds an empty node as a learner, and waits until it has caught up. Both programs get `options`."""
        members = self.members
        peer, leader_peer = (f"127.0.0.1:{members.peer_ports[each]}" for each in (node, leader))
        addresses = ["--peer-addr", peer, "--client-addr", members.endpoint(node)]
        self.kvctl("member", "add", f"n{node + 1}", *addresses, "--no-wait", *options)
        members.join_options[node] = [f"--join={leader_peer}", *options]
        members.execute(node)
        members.wait_serving(node)


def check_exit(process):
    """Waits for the end of `kvctl_process`. Raises Failed unless it has succeeded."""
    if process.wait():
        raise Failed(f"{' '.join(map(str, process.args))}: exit code {process.returncode}")


def seconds_of(action, *arguments):
    began = time.monotonic()
    action(*arguments)
    return time.monotonic() - began


def cell(value):
    return f"{value:,}" if isinstance(value, int) else number(value)
