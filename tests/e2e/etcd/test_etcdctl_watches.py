"""Runs the commands of etcdctl that need watches against three members: watch, lock, elect and make-mirror.

Watches, locks and elections must continue when the leader is killed. make-mirror copies keys from etcd and to etcd.
"""

import contextlib
import queue
import re
import signal
import subprocess
import threading
import time

import pytest

from clusters import Failed
from e2e.etcd.calls import delete, get, put, txn, when
from e2e.support import TIMEOUT, etcd_tool

pytestmark = [pytest.mark.ci, pytest.mark.needs("etcd")]

# Commands that the test kills at the end.
RUNNING = contextlib.ExitStack()


class Command:
    """An etcdctl that runs in the background."""

    def __init__(self, endpoints, arguments):
        self.arguments = arguments
        self.lines = queue.Queue()
        options = [f"--endpoints={','.join(endpoints)}", f"--dial-timeout={TIMEOUT}s"]
        self.process = subprocess.Popen(
            [etcd_tool("etcdctl"), *options, *arguments.split()],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )
        RUNNING.callback(self.process.wait)
        RUNNING.callback(self.process.kill)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            # Lines of JSON are the log of the client.
            if not line.startswith("{"):
                self.lines.put(line.rstrip("\n"))
        self.lines.put(f"exit code {self.process.wait()}")

    def expect(self, *patterns):
        """Reads one line for each regular expression. Returns the lines."""
        lines = []
        for pattern in patterns:
            try:
                lines.append(self.lines.get(timeout=TIMEOUT))
            except queue.Empty:
                lines.append(f"(no line within {TIMEOUT} s)")
            if not re.fullmatch(pattern, lines[-1]):
                raise Failed(f"etcdctl {self.arguments}: expected {list(patterns)}, got {lines}")
        return lines

    def expect_nothing(self):
        if not self.lines.empty():
            raise Failed(f"etcdctl {self.arguments}: unexpected line {self.lines.get()!r}")

    def send(self, line):
        print(line, file=self.process.stdin, flush=True)


def call(server, request):
    """Repeats a call until it succeeds, because a busy machine can cause elections. Returns the response."""
    end = time.monotonic() + TIMEOUT
    while (response := server.call(*request))["http_status"] != 200:
        if time.monotonic() > end:
            raise Failed(f"{request}: {response}")
        time.sleep(0.05)
    return response


def write(server, key, value):
    """Puts a new value exactly once. Returns its revision."""
    call(server, txn(compare=[when(key, "VALUE", "EQUAL", value)], failure=[put(key, value)]))
    return int(call(server, get(key))["kvs"][0]["mod_revision"])


def watch(cluster):
    endpoints = cluster.endpoints()
    first = write(cluster, "a/1", "one")
    write(cluster, "b", "other")
    past = Command(endpoints, f"watch --prefix a/ --prev-kv --rev={first}")
    past.expect("PUT", "a/1", "one")
    last = write(cluster, "a/1", "two")
    call(cluster, delete("a/1"))
    past.expect("PUT", "a/1", "one", "a/1", "two", "DELETE", "a/1", "two", "a/1", "")

    # This member has applied the delete, which is the last revision.
    here = cluster.endpoints([cluster.node])
    interactive = Command(here, "watch --interactive")
    interactive.send("watch b\nprogress")
    interactive.expect(f"progress notify: {last + 1}")
    write(cluster, "b", "new")
    interactive.expect("PUT", "b", "new")

    call(cluster, ("kv/compaction", {"revision": last}))
    # After a read, this member has applied the compaction.
    call(cluster, get("b"))
    Command(here, f"watch b --rev={first}").expect(
        r"watch was canceled \(etcdserver: mvcc: required revision has been compacted\)",
        "Error: watch is canceled by the server",
        "exit code 5",
    )


def mirror(source, destination, prefix):
    """Copies a key that exists already, and then a put and a delete."""
    write(source, f"{prefix}old", "1")
    start = write(destination, "start", prefix)
    copies = Command(destination.endpoints(), f"watch --prefix {prefix} --rev={start}")
    Command(source.endpoints(), f"make-mirror --prefix={prefix} {destination.endpoint(0)}")
    copies.expect("PUT", f"{prefix}old", "1")
    write(source, f"{prefix}new", "2")
    call(source, delete(f"{prefix}old"))
    copies.expect("PUT", f"{prefix}new", "2", "DELETE", f"{prefix}old", "")


def failover(cluster):
    """Kills the leader while a client waits for a lock, a candidate waits for an election, and watches are open."""
    endpoints = cluster.endpoints()
    start = write(cluster, "job/", "start")
    # Shows when a waiting command has written its key.
    keys = Command(endpoints, f"watch --prefix job/ --rev={start + 1}")
    owner = Command(endpoints, "lock --ttl=600 job/lock")
    keys.expect("PUT", *owner.expect(r"job/lock/\w+", ""))
    waiter = Command(endpoints, "lock --ttl=600 job/lock echo locked")
    keys.expect("PUT", r"job/lock/\w+", "")
    first = Command(endpoints, "elect job/election first")
    elected = first.expect(r"job/election/\w+", "first")
    second = Command(endpoints, "elect job/election second")
    successor = keys.expect("PUT", *elected, "PUT", r"job/election/\w+", "second")[-2:]
    listener = Command(endpoints, "elect --listen job/election")
    listener.expect(*elected)

    start = write(cluster, "counter", "1")
    leader = cluster.leader()
    # The watch at the leader resumes after its restart.
    watches = [Command([endpoint], f"watch counter --rev={start}") for endpoint in endpoints]
    for each in watches:
        each.expect("PUT", "counter", "1")
    cluster.signal(leader, signal.SIGKILL)
    cluster.use((leader + 1) % len(endpoints))
    write(cluster, "counter", "2")
    cluster.execute(leader)
    for each in watches:
        # etcdctl asks the member to end its watch if there is no leader. This depends on the duration of the
        # election.
        if each.expect(r"PUT|watch was canceled \(etcdserver: no leader\)") == ["PUT"]:
            each.expect("counter", "2")
        else:
            print(f"watch at {'the old leader' if each is watches[leader] else 'a follower'} ended without a leader")

    cluster.wait_ready()
    for command in (waiter, second, listener):
        command.expect_nothing()
    for command in (owner, first):
        command.process.send_signal(signal.SIGINT)
        command.expect("exit code 0")
    waiter.expect("locked", "exit code 0")
    second.expect(*successor)
    listener.expect(*successor)


def test_watch_mirror_lock_and_elect(start, tested, etcd):
    cluster = start(tested, 3)
    with RUNNING:
        watch(cluster)
        mirror(etcd, cluster, "from-etcd/")
        mirror(cluster, etcd, "to-etcd/")
        failover(cluster)
