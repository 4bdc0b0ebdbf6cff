"""Clusters of real processes on loopback, for the benchmark scripts.

The kernel kills every node when the script ends for any reason (PR_SET_PDEATHSIG). Nodes use free ports of 127.0.0.1.
"""

import ctypes
import json
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time

# Nodes of a cluster, unless a script chooses another number.
NODES = 3
PORTS = range(20000, 32000)
LIBC = ctypes.CDLL(None, use_errno=True)
PR_SET_PDEATHSIG = 1


class Failed(Exception):
    """A command or a cluster failed, so that the measurement cannot continue."""


def say(text):
    """Prints progress on stderr; results go to stdout."""
    print(f"[{time.strftime('%H:%M:%S')}] {text}", file=sys.stderr, flush=True)


def die_with_parent():
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def free_ports(count):
    """Free ports below the ephemeral range, so that no connection takes the port of a node while it restarts."""
    ports = []
    for port in random.sample(PORTS, len(PORTS)):
        if len(ports) == count:
            break
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
    if len(ports) < count:
        raise Failed(f"cannot find {count} free ports from {PORTS.start} to {PORTS.stop - 1}")
    return ports


def tree_bytes(path):
    """Allocated bytes below path, without files that are deleted during the count."""
    total = 0
    for folder, _, names in os.walk(path):
        for name in names:
            try:
                total += os.lstat(os.path.join(folder, name)).st_blocks * 512
            except FileNotFoundError:
                pass
    return total


def proc_value(pid, name, field):
    """Returns a number from /proc/PID/NAME in its original unit. None if the process has ended."""
    try:
        text = pathlib.Path(f"/proc/{pid}/{name}").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    for line in text.splitlines():
        if line.startswith(field):
            return int(line.split()[1])
    return None


def cpu_seconds(pid):
    """User and system time of a process so far."""
    # The second field, the name, may contain spaces and brackets.
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


# The nodes are idle if they use less than this share of a core in total, measured over this number of seconds.
IDLE_SHARE, IDLE_SECONDS = 0.1, 0.5


class Bench:
    """The load generator: the command of --bench, by default `kvctl bench`."""

    def __init__(self, command):
        self.command = command

    def environment(self, endpoints):
        named = {"KVCTL_ENDPOINTS": ",".join(endpoints)} if endpoints else {}
        return dict(os.environ, RUST_BACKTRACE="0", **named)

    def start(self, arguments, endpoints, **options):
        return subprocess.Popen(
            self.command + [str(a) for a in arguments],
            env=self.environment(endpoints),
            stdin=subprocess.DEVNULL,
            preexec_fn=die_with_parent,
            text=True,
            **options,
        )

    def json(self, arguments, endpoints, timeout):
        """Runs the command and returns its JSON line. Raises Failed after a timeout or with an exit code."""
        process = self.start(arguments, endpoints, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        try:
            out, err = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()
            raise Failed(f"{' '.join(map(str, arguments))}: timeout after {timeout} s") from None
        if process.returncode != 0:
            lines = [line for line in err.strip().splitlines() if line.strip()]
            raise Failed(f"{' '.join(map(str, arguments))}: {' '.join(lines[:6]) or process.returncode}\n{out}")
        return json.loads(out.strip().splitlines()[-1])


class Cluster:
    """The processes of one store. Subclasses define the command of a node.

    The benchmarks cannot use `kvd local`: it supports neither etcd nor baselines, and restarts nodes that the benchmarks kill.
    """

    # Name of the store in options and results, and driver of the load generator.
    store = ""
    driver = "nezha"
    # Called in each child process before exec.
    join = staticmethod(lambda: None)

    def __init__(self, binary, bench, directory, node_count=NODES):
        self.binary = str(binary)
        self.bench = bench
        self.directory = pathlib.Path(directory)
        ports = free_ports(2 * node_count)
        self.nodes = range(node_count)
        self.client_ports = ports[:node_count]
        self.peer_ports = ports[node_count:]
        self.processes = [None] * node_count
        # Whether the keys for gets and scans were loaded.
        self.loaded = False

    def command(self, node):
        raise NotImplementedError

    def data_dir(self, node):
        return self.directory / f"n{node + 1}"

    def endpoint(self, node):
        return f"127.0.0.1:{self.client_ports[node]}"

    def endpoints(self, nodes=None):
        """Returns the client endpoints of some nodes, by default of all."""
        return [self.endpoint(node) for node in (self.nodes if nodes is None else nodes)]

    def pids(self):
        return [process.pid for process in self.processes]

    def start(self):
        """Starts with empty directories and waits until all nodes are ready."""
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir(parents=True)
        for node in self.nodes:
            self.execute(node)
        self.wait_ready()
        return self

    def execute(self, node):
        log = open(self.directory / f"n{node + 1}.log", "ab")
        with log:
            self.processes[node] = subprocess.Popen(
                self.command(node),
                # Nodes share the memory of this machine. Older builds ignore this variable, but not the flag.
                env=dict(os.environ, KVD_MACHINE_NODES=str(len(self.nodes))),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=self.before_exec,
            )

    def before_exec(self):
        die_with_parent()
        self.join()

    def check_running(self):
        """Raises Failed if a node has ended, for example killed by the kernel for its memory."""
        ended = [node for node in self.nodes if self.processes[node].poll() is not None]
        if ended:
            raise Failed(f"{self.store}: {', '.join(f'n{node + 1}' for node in ended)} ended\n{self.log_tails()}")

    def written(self):
        """Returns the bytes that each node has written to disk so far. Raises Failed if one has ended."""
        self.check_running()
        return [self.written_by(node) for node in self.nodes]

    def written_by(self, node):
        """Returns the bytes that one node has written, even if others are stopped."""
        return proc_value(self.processes[node].pid, "io", "write_bytes:")

    def stored(self):
        """Bytes of each data directory."""
        return [tree_bytes(self.data_dir(node)) for node in self.nodes]

    def cpu_seconds(self):
        """CPU time of all nodes so far."""
        self.check_running()
        return sum(cpu_seconds(pid) for pid in self.pids())

    def wait_idle(self, least, most=60):
        """Waits until the nodes are idle, between `least` and `most` seconds. Returns the seconds.

        Otherwise, flushes and compactions in the background would affect the next phase.
        """
        began = time.monotonic()
        time.sleep(least)
        before = self.cpu_seconds()
        while time.monotonic() - began < most:
            time.sleep(IDLE_SECONDS)
            now = self.cpu_seconds()
            if now - before <= IDLE_SHARE * IDLE_SECONDS:
                break
            before = now
        return round(time.monotonic() - began, 1)

    def collect(self):
        """Runs a complete gc on every node. Does nothing for stores without such a command."""

    def signal(self, node, number, wait=30):
        """Sends a signal. If it ends the process, waits for the end. Returns the elapsed seconds."""
        began = time.monotonic()
        process = self.processes[node]
        process.send_signal(number)
        if number in (signal.SIGKILL, signal.SIGTERM):
            try:
                process.wait(wait)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
                raise Failed(f"{self.store} node {node + 1} did not stop within {wait} s") from None
        return time.monotonic() - began

    def status(self, nodes=None, wait=None):
        arguments = ["status", "--driver", self.driver]
        if wait is not None:
            arguments += ["--wait", wait]
        return self.bench.json(arguments, self.endpoints(nodes), (wait or 0) + 30)

    def wait_ready(self, wait=60):
        try:
            return self.status(wait=wait)
        except Failed as failure:
            raise Failed(f"{self.store} is not ready after {wait} s: {failure}\n{self.log_tails()}") from None

    def log_tails(self):
        tails = []
        for node in self.nodes:
            path = self.directory / f"n{node + 1}.log"
            lines = path.read_text(errors="replace").splitlines()[-4:] if path.exists() else []
            code = self.processes[node].poll() if self.processes[node] else None
            tails.append(f"  n{node + 1} (exit code {code}): " + " | ".join(lines))
        return "\n".join(tails)

    def leader(self, wait=30):
        """Returns the index of the leader. Raises Failed if there is no leader within `wait` seconds."""
        end = time.monotonic() + wait
        while time.monotonic() < end:
            leader = self.status()["leader"]
            if leader in self.endpoints():
                return self.endpoints().index(leader)
            time.sleep(0.1)
        raise Failed(f"{self.store} has no leader after {wait} s\n{self.log_tails()}")

    def stop(self):
        """Kills all nodes and removes their directories and logs."""
        for process in self.processes:
            if process is not None:
                process.kill()
                process.wait()
        shutil.rmtree(self.directory, ignore_errors=True)

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.stop()
            raise

    def __exit__(self, *_):
        self.stop()


class Nezha(Cluster):
    store = "nezha"
    # Options of kvd on every node.
    options = ()

    def command(self, node):
        members = ",".join(
            f"n{n + 1}=127.0.0.1:{self.peer_ports[n]}/127.0.0.1:{self.client_ports[n]}" for n in self.nodes
        )
        return [
            self.binary,
            f"--name=n{node + 1}",
            f"--data-dir={self.data_dir(node)}",
            f"--listen-client={self.endpoint(node)}",
            f"--listen-peer=127.0.0.1:{self.peer_ports[node]}",
            f"--initial-cluster={members}",
            *self.options,
        ]

    def kvctl(self, *words, nodes=None, timeout=600):
        """Runs kvctl with some nodes as endpoints, by default all, and returns its output."""
        environment = self.bench.environment(self.endpoints(nodes))
        command = self.bench.command[:-1] + [str(word) for word in words]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=timeout)
        if done.returncode != 0:
            raise Failed(f"{' '.join(command)}: {done.stderr.strip()[:500]}")
        return done.stdout

    def gc_status(self):
        return json.loads(self.kvctl("gc", "status", "-w", "json"))

    def collect(self):
        self.kvctl("gc", "run", "--wait")


class Baseline(Nezha):
    """Nezha with another storage engine. Its name is baseline:SYSTEM:SETTINGS."""

    def __init__(self, store, *arguments):
        super().__init__(*arguments)
        self.store = store
        match store.split(":"):
            case ["baseline", system, settings]:
                self.choice = [f"--system={system}", f"--settings={settings}"]
            case _:
                raise Failed(f"unknown store {store}: use baseline:SYSTEM:SETTINGS, such as baseline:original:tuned")

    def command(self, node):
        return super().command(node) + self.choice

    def collect(self):
        if "--system=nezha" in self.choice:
            super().collect()


class Etcd(Cluster):
    store = "etcd"
    driver = "etcd"

    def command(self, node):
        peer = "http://127.0.0.1:{}".format
        members = ",".join(f"n{n + 1}={peer(self.peer_ports[n])}" for n in self.nodes)
        return [
            self.binary,
            f"--name=n{node + 1}",
            f"--data-dir={self.data_dir(node)}",
            f"--listen-client-urls=http://{self.endpoint(node)}",
            f"--advertise-client-urls=http://{self.endpoint(node)}",
            f"--listen-peer-urls={peer(self.peer_ports[node])}",
            f"--initial-advertise-peer-urls={peer(self.peer_ports[node])}",
            f"--initial-cluster={members}",
            "--initial-cluster-state=new",
            # The largest quota that etcd supports. With a smaller one, its space alarm could stop the writes.
            f"--quota-backend-bytes={8 << 30}",
            "--log-level=error",
        ]


# Stores by name: nodes, and driver of the load generator.
STORES = {
    "nezha": (Nezha, "nezha"),
    # With one call for each operation.
    "nezha-unary": (Nezha, "nezha-unary"),
    # Through the etcd API.
    "nezha-etcd": (Nezha, "etcd"),
    "etcd": (Etcd, "etcd"),
    # Each put is a transaction of one compare and two puts.
    "nezha-txn": (Nezha, "etcd-txn"),
    "etcd-txn": (Etcd, "etcd-txn"),
}


def create(store, binary, bench, directory, node_count=NODES):
    """Creates a cluster of STORES or a baseline (see `Baseline`) without starting it. `binary` runs its nodes."""
    arguments = (binary, bench, directory, node_count)
    if store.startswith("baseline:"):
        return Baseline(store, *arguments)
    if store not in STORES:
        raise Failed(f"unknown store {store}: choose {', '.join(STORES)} or baseline:SYSTEM:SETTINGS")
    kind, driver = STORES[store]
    cluster = kind(*arguments)
    cluster.store, cluster.driver = store, driver
    return cluster


def find_etcd(cache):
    """Returns the program of etcd 3.5 from Debian 13. On first use, unpacks it below `cache`; the system does not change."""
    directory = pathlib.Path(cache).resolve() / "etcd-debian-13"
    if not directory.exists():
        say("downloading etcd from Debian 13")
        directory.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory.parent) as temporary:
            root = pathlib.Path(temporary, "root")
            script = pathlib.Path(__file__).resolve().parents[2] / "deploy/setup/debian.sh"
            command = [script, "unpack-from", "trixie", root, "etcd-server", "etcd-client"]
            done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=300)
            if done.returncode != 0:
                raise Failed(f"cannot download etcd from Debian 13: {done.stdout.strip()[-500:]}")
            root.rename(directory)
    return directory / "usr/bin/etcd"
