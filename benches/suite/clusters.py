"""The launcher: clusters of real processes on loopback, for the benchmarks and for the tests in Python.

The kernel kills every node when the script ends for any reason (PR_SET_PDEATHSIG). Nodes use free ports of
127.0.0.1. This module imports no other module of the project.
"""

import base64
import contextlib
import ctypes
import http.client
import json
import os
import pathlib
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
# Nodes of a cluster, unless a script chooses another number.
NODES = 3
PORTS = range(20000, 32000)
LIBC = ctypes.CDLL(None, use_errno=True)
PR_SET_PDEATHSIG = 1
NETWORK_ERRORS = (OSError, http.client.HTTPException)


class Failed(Exception):
    """A command or a cluster failed, so that the script cannot continue."""


class Exited(Failed):
    """A server has exited unexpectedly."""


def run_script(main):
    """Runs `main`. On failure, ends the script with a message instead of a traceback."""
    # Signals end the script through its `finally` blocks, which stop clusters and remove their directories.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(1))
    try:
        main()
    except Failed as failure:
        sys.exit(f"{pathlib.Path(sys.argv[0]).name}: {failure}")
    except KeyboardInterrupt:
        sys.exit("interrupted")


def short(value):
    text = str(value)
    return text if len(text) <= 300 else f"{text[:300]}..."


def wait_for(what, condition, timeout=90, interval=0.2, errors=()):
    """Calls `condition` until it returns a true value, and returns it. Failed requests and `errors` count as false."""
    end = time.monotonic() + timeout
    while True:
        try:
            if last := condition():
                return last
        except Exited:
            raise
        except (Failed, *NETWORK_ERRORS, *errors) as error:
            last = error
        if time.monotonic() >= end:
            raise Failed(f"timeout after {timeout} s waiting for {what}; last result: {short(last)}")
        time.sleep(interval)


def say(text):
    """Prints progress on stderr; results go to stdout."""
    print(f"[{time.strftime('%H:%M:%S')}] {text}", file=sys.stderr, flush=True)


def die_with_parent():
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def free_ports(count, candidates=PORTS):
    """Free ports below the ephemeral range, so that no connection takes the port of a restarting node."""
    ports = []
    for port in random.sample(candidates, len(candidates)):
        if len(ports) == count:
            break
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
    if len(ports) < count:
        raise Failed(f"cannot find {count} free ports from {candidates[0]} to {candidates[-1]}")
    return ports


def tree_bytes(path, size=lambda stat: stat.st_blocks * 512):
    """Bytes below path, by default the allocated ones, without files that are deleted during the count."""
    total = 0
    for folder, _, names in os.walk(path):
        for name in names:
            try:
                total += size(os.lstat(os.path.join(folder, name)))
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


def stat_fields(pid):
    """Returns the fields of /proc/PID/stat from the third one, the state."""
    # The second field, the name, may contain spaces and brackets.
    return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def cpu_seconds(pid):
    """User and system time of a process so far."""
    fields = stat_fields(pid)
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def thread_states(pid):
    """Returns the states of a process's threads: R for running, S for sleeping, and so on."""
    return {stat_fields(f"{pid}/task/{thread}")[0] for thread in os.listdir(f"/proc/{pid}/task")}


def waits_for_disk(pid):
    """Whether a thread of a process is in uninterruptible sleep, as during an fsync."""
    return "D" in thread_states(pid)


# The nodes are idle if they use less than this share of a core in total, over this number of seconds.
IDLE_SHARE, IDLE_SECONDS = 0.1, 0.5


class Cluster:
    """The processes of one store. Subclasses define the command of a node.

    `kvd local` cannot replace this class: it supports neither etcd nor baselines, and restarts killed nodes.
    """

    # Name of the store in messages and results.
    store = ""
    # Driver of the load generator, and the members that it calls; only benchmarks set them.
    driver = members = None
    # Further options of every node.
    options = ()
    # Scheme of the URLs of the client ports.
    scheme = "http"
    # The address on which the nodes listen, and those under which other nodes and clients reach them.
    listen_host = peer_host = client_host = "127.0.0.1"
    # Called in each child process before exec.
    join = staticmethod(lambda: None)

    def __init__(self, binary, directory, node_count=NODES, port_range=PORTS):
        self.binary = str(binary)
        self.directory = pathlib.Path(directory)
        ports = free_ports(2 * node_count, port_range)
        self.nodes = range(node_count)
        self.client_ports = ports[:node_count]
        self.peer_ports = ports[node_count:]
        self.processes = [None] * node_count

    def command(self, node):
        raise NotImplementedError

    def data_dir(self, node):
        return self.directory / f"n{node + 1}"

    def endpoint(self, node):
        return f"{self.client_host}:{self.client_ports[node]}"

    def endpoints(self, nodes=None):
        """Returns the client endpoints of some nodes, by default of all."""
        return [self.endpoint(node) for node in (self.nodes if nodes is None else nodes)]

    def urls(self):
        return [f"{self.scheme}://{endpoint}" for endpoint in self.endpoints()]

    def pids(self):
        return [process.pid for process in self.processes]

    def start(self):
        """Starts with empty directories and waits until all nodes are ready."""
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir(parents=True)
        self.prepare()
        for node in self.nodes:
            self.execute(node)
        self.wait_ready()
        return self

    def prepare(self):
        """Creates the files that the nodes need for their first start."""

    def execute(self, node):
        self.processes[node] = self.spawn(self.command(node), f"n{node + 1}")

    def spawn(self, command, log_name):
        with open(self.directory / f"{log_name}.log", "ab") as log:
            return subprocess.Popen(
                command,
                # Nodes share the memory of this machine. etcd ignores this variable.
                env=dict(os.environ, KVD_MACHINE_NODES=str(len(self.nodes))),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=self.before_exec,
            )

    def before_exec(self):
        die_with_parent()
        self.join()

    def check_running(self, nodes=None):
        """Raises Exited if one of some nodes, by default of all, has ended. The kernel may have killed it."""
        ended = [f"n{node + 1}" for node in nodes or self.nodes if self.processes[node].poll() is not None]
        if ended:
            raise Exited(f"{self.store}: {', '.join(ended)} ended\n{self.log_tails()}")

    def written(self):
        """Returns the bytes that each node has written to disk so far. Raises Exited if one has ended."""
        self.check_running()
        return [proc_value(pid, "io", "write_bytes:") for pid in self.pids()]

    def read(self):
        """Returns the bytes that all nodes have read from disk so far."""
        self.check_running()
        return sum(proc_value(pid, "io", "read_bytes:") for pid in self.pids())

    def read_calls(self):
        """Returns the read system calls of all nodes so far. preadv2 counts, but recv on a socket does not."""
        self.check_running()
        return sum(proc_value(pid, "io", "syscr:") for pid in self.pids())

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

    def signal(self, node, number, wait=30):
        """Sends a signal. If it ends or pauses the process, waits until it has."""
        process = self.processes[node]
        process.send_signal(number)
        if number == signal.SIGSTOP:
            # The other threads continue until the one that receives the signal is scheduled.
            wait_for("all threads to stop", lambda: not thread_states(process.pid) & {"R", "S"}, wait, 0.001)
        if number in (signal.SIGKILL, signal.SIGTERM):
            try:
                process.wait(wait)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
                raise Failed(f"{self.store} node {node + 1} did not stop within {wait} s") from None

    def connect(self, node, timeout):
        return http.client.HTTPConnection(self.endpoint(node), timeout=timeout)

    def request(self, node, path, body=None, timeout=10):
        """Calls the JSON gateway of a node, and returns the response. Uses GET if there is no body."""
        connection = self.connect(node, timeout)
        with contextlib.closing(connection):
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body))
            response = connection.getresponse()
            content = response.read()
        if response.status != 200:
            raise Failed(f"{path} on n{node + 1}: status {response.status}: {short(content)}")
        return json.loads(content)

    def add_user(self, name, password=None, prefix=None):
        """Adds a user with a role of the same name, which may read and write the keys with `prefix`."""
        login = {"password": password} if password else {"options": {"no_password": True}}
        self.request(0, "/v3/auth/user/add", {"name": name, **login})
        self.request(0, "/v3/auth/role/add", {"name": name})
        self.request(0, "/v3/auth/user/grant", {"user": name, "role": name})
        if prefix:
            bounds = {"key": prefix, "range_end": prefix[:-1] + chr(ord(prefix[-1]) + 1)}
            bounds = {field: base64.b64encode(key.encode()).decode() for field, key in bounds.items()}
            self.request(0, "/v3/auth/role/grant", {"name": name, "perm": {"permType": "READWRITE", **bounds}})

    def statuses(self, nodes=None):
        """Returns the Status of some nodes, by default of all."""
        self.check_running(nodes)
        return {node: self.request(node, "/v3/maintenance/status", {}) for node in nodes or self.nodes}

    def leader(self, wait=60):
        """Waits until all statuses name the same leader, and returns its index."""

        def agreed():
            statuses = self.statuses()
            leaders = {status.get("leader") for status in statuses.values()}
            return [node for node, status in statuses.items() if {status["header"]["member_id"]} == leaders]

        return wait_for(f"a leader of {self.store}", agreed, wait)[0]

    def wait_ready(self, wait=120):
        """Waits until all nodes are healthy, which requires a leader."""

        def healthy():
            self.check_running()
            return all(self.request(node, "/health")["health"] == "true" for node in self.nodes)

        wait_for(f"the health of all nodes of {self.store}", healthy, wait)

    def log_tails(self):
        tails = []
        for node in self.nodes:
            path = self.directory / f"n{node + 1}.log"
            lines = path.read_text(errors="replace").splitlines()[-4:] if path.exists() else []
            code = self.processes[node].poll() if self.processes[node] else None
            tails.append(f"  n{node + 1} (exit code {code}): " + " | ".join(lines))
        return "\n".join(tails)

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

    def command(self, node):
        members = ",".join(
            f"n{n + 1}={self.peer_host}:{self.peer_ports[n]}/{self.client_host}:{self.client_ports[n]}" for n in self.nodes
        )
        advertised = [f"--advertise-peer={self.peer_host}:{self.peer_ports[node]}", f"--advertise-client={self.endpoint(node)}"]
        return [
            self.binary,
            f"--name=n{node + 1}",
            f"--data-dir={self.data_dir(node)}",
            f"--listen-client={self.listen_host}:{self.client_ports[node]}",
            f"--listen-peer={self.listen_host}:{self.peer_ports[node]}",
            f"--initial-cluster={members}",
            *([] if self.listen_host == self.peer_host == self.client_host else advertised),
            *self.options,
        ]


class SecureNezha(Nezha):
    """Nezha with authentication, and with certificates on both ports. `request` uses the certificate of root."""

    scheme = "https"

    def certificate(self, name):
        """Returns the files of the CA, of a certificate, and of its key. Clusters in one parent directory share them."""
        directory = self.directory.parent / "pki"
        if not directory.exists():
            command = [self.binary, "certs", f"--dir={directory}", "--user=client", "all=127.0.0.1"]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        return [f"{directory}/{file}.pem" for file in ("ca", name, f"{name}-key")]

    def command(self, node):
        files = zip(("trusted-ca", "cert", "key"), self.certificate("members/all"))
        tls = [f"--{port}{kind}-file={file}" for kind, file in files for port in ("", "peer-")]
        return [*super().command(node), *tls, "--peer-cert-allowed-cn=nezha-member"]

    def connect(self, node, timeout):
        ca, *pair = self.certificate("users/root")
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(*pair)
        return http.client.HTTPSConnection(self.endpoint(node), timeout=timeout, context=context)

    def start(self):
        super().start()
        self.add_user("root")
        self.request(0, "/v3/auth/enable", {})
        return self


class Etcd(Cluster):
    store = "etcd"

    def command(self, node):
        peer = f"http://{self.peer_host}:{{}}".format
        members = ",".join(f"n{n + 1}={peer(self.peer_ports[n])}" for n in self.nodes)
        return [
            self.binary,
            f"--name=n{node + 1}",
            f"--data-dir={self.data_dir(node)}",
            f"--listen-client-urls=http://{self.listen_host}:{self.client_ports[node]}",
            f"--advertise-client-urls=http://{self.endpoint(node)}",
            f"--listen-peer-urls=http://{self.listen_host}:{self.peer_ports[node]}",
            f"--initial-advertise-peer-urls={peer(self.peer_ports[node])}",
            f"--initial-cluster={members}",
            "--initial-cluster-state=new",
            # The largest quota that etcd supports. With a smaller one, its space alarm could stop the writes.
            f"--quota-backend-bytes={8 << 30}",
            "--log-level=error",
            *self.options,
        ]


def find_etcd(cache):
    """Returns the program of etcd 3.5 from Debian 13. On first use, unpacks it below `cache`."""
    directory = pathlib.Path(cache).resolve() / "etcd-debian-13"
    if not directory.exists():
        say("downloading etcd from Debian 13")
        directory.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory.parent) as temporary:
            root = pathlib.Path(temporary, "root")
            script = ROOT / "deploy/setup/debian.sh"
            command = [script, "unpack-from", "trixie", root, "etcd-server", "etcd-client"]
            done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
            if done.returncode != 0:
                raise Failed(f"cannot download etcd from Debian 13: {(done.stdout + done.stderr)[-500:]}")
            try:
                root.rename(directory)
            except OSError:
                # Another process may have finished its download first.
                if not directory.exists():
                    raise
    return directory / "usr/bin/etcd"
