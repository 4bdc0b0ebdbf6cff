"""Runs the programs of proto/client/examples/ against three members, and kills and pauses them.

On an overloaded machine, a running program may lose its lease. The checks therefore hold for any number of elections.
"""

import base64
import contextlib
import json
import signal
import subprocess
import threading

import pytest

from clusters import ROOT, wait_for
from e2e.servers import Nezha
from e2e.support import PYTHON, build_go

SOURCES = ROOT / "proto/client/examples"
# Seconds after which a test stops waiting for a program.
PROGRAM_TIMEOUT = 180


class Steady(Nezha):
    """A cluster that keeps its leader on an overloaded machine, because the test does not repeat its writes."""

    options = (*Nezha.options, "--election-timeout=3s")


def encode(text):
    return base64.b64encode(text.encode()).decode()


class Examples(contextlib.ExitStack):
    """A cluster, and the programs that one test has started."""

    def __init__(self, cluster, programs):
        super().__init__()
        self.cluster, self.programs = cluster, programs

    def command(self, program, *words):
        return [self.programs / program, ",".join(self.cluster.endpoints()), *words]

    def run(self, *words, **more):
        return subprocess.check_output(self.command(*words), timeout=PROGRAM_TIMEOUT, **more)

    def spawn(self, command, **more):
        process = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **more))
        self.callback(process.kill)
        return process

    def start(self, *words):
        """Starts a program. Its attribute `lines` has its output so far."""
        process = self.spawn(self.command(*words), text=True)
        process.lines = []

        def collect():
            for line in process.stdout:
                process.lines.append(line.strip())

        reader = threading.Thread(target=collect)
        reader.start()
        self.callback(reader.join)
        self.callback(process.kill)
        return process

    def call(self, path, body):
        """Repeats an idempotent call until it succeeds."""
        return wait_for(path, lambda: self.cluster.request(0, f"/v3/kv/{path}", body))

    def count(self, prefix):
        body = {"key": encode(prefix), "range_end": encode(prefix + "~"), "count_only": True}
        return int(self.call("range", body).get("count", 0))

    def restart(self, node):
        self.cluster.signal(node, signal.SIGKILL)
        self.cluster.execute(node)
        self.cluster.wait_ready(PROGRAM_TIMEOUT)


@pytest.fixture
def examples(start):
    # `cargo test` builds the examples.
    with Examples(start(Steady, 3), ROOT / "target/debug/examples") as running:
        yield running


@pytest.mark.ci
def test_rust_hello(examples):
    assert 'include_str!("../examples/hello.rs")' in (ROOT / "proto/client/src/lib.rs").read_text(), "not on the first page"
    source = (SOURCES / "hello.rs").read_text().splitlines(keepends=True)
    assert len(source) <= 10
    assert f"```rust\n{''.join(source[2:])}```" in (ROOT / "docs/using/clients.md").read_text(), "clients.md has another program"
    assert examples.run("hello", text=True) == 'Some(b"hello")\n'


@pytest.mark.ci
def test_rust_bank(examples):
    assert examples.run("bank", "30", text=True) == "bank/ada: 70\nbank/bob: 30\n"
    refused = subprocess.run(examples.command("bank", "101"), capture_output=True, timeout=PROGRAM_TIMEOUT, check=False)
    assert refused.returncode == 1 and b"not enough money" in refused.stderr, refused


@pytest.mark.ci
def test_rust_discovery(examples):
    def wait_listed(*addresses):
        line = "{" + ", ".join(map(json.dumps, addresses)) + "}"
        wait_for(f"the addresses {line}", lambda: watcher.lines[-1:] == [line])

    killed = examples.start("discovery", "web", "register", "a:1")
    examples.start("discovery", "web2", "register", "other:1")
    wait_for("the first address", lambda: examples.count("services/web/"))
    watcher = examples.start("discovery", "web", "watch")
    wait_listed("a:1")
    paused, _ = (examples.start("discovery", "web", "register", address) for address in ("b:1", "c:1"))
    wait_listed("a:1", "b:1", "c:1")
    examples.restart(examples.cluster.leader())
    killed.kill()
    paused.send_signal(signal.SIGSTOP)
    wait_listed("c:1")
    paused.send_signal(signal.SIGCONT)
    wait_listed("b:1", "c:1")


@pytest.mark.ci
def test_rust_election(examples):
    def report(revision=0):
        """Returns the token, the writer and the revision of the report, or None."""
        for kv in examples.call("range", {"key": encode("report"), "revision": revision}).get("kvs", []):
            token, name = base64.b64decode(kv["value"]).decode().split()
            return int(token), name, int(kv["mod_revision"])

    def take_leader():
        return candidates.pop(wait_for("a new leader", lambda: (last := report()) and last[1] in candidates and last[1]))

    candidates = {name: examples.start("election", name) for name in "abc"}
    take_leader().kill()
    paused = take_leader()
    paused.send_signal(signal.SIGSTOP)
    take_leader()
    paused.send_signal(signal.SIGCONT)
    wait_for("the former leader to notice", lambda: any("no longer the leader" in line for line in paused.lines))
    wait_for("its new campaign", lambda: examples.count("election/") == 2)
    reports = [report()]
    while earlier := report(reports[0][2] - 1):
        reports.insert(0, earlier)
    assert reports == sorted(reports), f"a former leader has written: {reports}"
    assert len({each[0] for each in reports}) == len({each[:2] for each in reports}) >= 3, reports


@pytest.mark.ci
def test_python(examples):
    runs = [examples.spawn([PYTHON, SOURCES / "etcd/counter.py", endpoint]) for endpoint in examples.cluster.endpoints()]
    values = [int(run.communicate(timeout=PROGRAM_TIMEOUT)[0]) for run in runs]
    assert sorted(values) == [1, 2, 3], values


@pytest.mark.needs("go")
def test_golang(examples):
    def create(key):
        absent = {"key": encode(key), "target": "VERSION", "version": 0}
        examples.call("txn", {"compare": [absent], "success": [{"request_put": {"key": encode(key), "value": encode("1")}}]})

    source = ROOT / "target/test/go_follow.go"
    # Debian has the client of etcd 3.4, with another import path.
    source.write_text((SOURCES / "etcd/follow.go").read_text().replace("etcd/client/v3", "etcd/clientv3"))
    program = build_go(source, "follow")
    create("app/a")
    lines = examples.start(program, "app/").lines
    wait_for("the existing key", lambda: lines)
    create("app/b")
    create("apple")
    for node in examples.cluster.nodes:
        examples.restart(node)
    examples.call("deleterange", {"key": encode("app/a")})
    wait_for("the changes", lambda: len(lines) >= 3)
    assert lines == ["PUT app/a 1", "PUT app/b 1", "DELETE app/a"], lines


@pytest.mark.ci
def test_each_example_in_rust_has_a_test():
    assert all(f"test_rust_{file.stem}" in globals() for file in SOURCES.glob("*.rs"))
