"""Tests the client while real members fail. These are long tests, of which CI draws some."""

import contextlib
import signal
import socket
import threading

import grpc
import pytest

import nezha
from clusters import wait_for
from e2e.client.python.support import MIB, PATIENCE, Members, intercept
from e2e.support import TIMEOUT
from nezha._errors import Failure
from nezha._schema import PUT


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM], ids=lambda fault: fault.name)
def test_a_client_of_only_the_leader_survives_its_failure(start, fault):
    cluster = start(Members, 3)
    leader = cluster.leader()
    # More than the buffers between the member and a scan can hold.
    keys = [f"rows/{number:02}".encode() for number in range(40)]
    with nezha.Client(cluster.endpoint(leader), timeout=PATIENCE) as kv:
        kv.batch_write(dict.fromkeys(keys, bytes(MIB)))
        scan, watch = kv.scan(prefix="rows/"), kv.watch("a")
        first = kv.put("a", "1")
        cluster.signal(leader, fault)
        second = kv.put("a", "2")
        assert kv.get_row("a").version == 2
        kv.delete(keys[-1])
        assert [row.key for row in scan] == keys
        assert [next(watch).revision, next(watch).revision] == [first, second]


def test_without_a_majority_a_sent_write_is_unknown_and_a_read_unavailable(start):
    cluster = start(Members, 3)
    leader = cluster.leader()
    with nezha.Client(cluster.endpoint(leader), timeout=PATIENCE) as kv:
        kv.put("a", "1")
        for follower in set(cluster.nodes) - {leader}:
            cluster.signal(follower, signal.SIGSTOP)
        with pytest.raises((nezha.OutcomeUnknown, nezha.Unavailable)) as caught:
            kv.put("a", "2", timeout=3)
        with pytest.raises(nezha.Unavailable):
            kv.get("a", timeout=3)
        for node in cluster.nodes:
            cluster.signal(node, signal.SIGCONT)
        kv.put("b", "")
        assert kv.get_row("a").version in ((1, 2) if caught.type is nezha.OutcomeUnknown else (1,))


def test_a_write_does_not_wait_at_a_leader_without_a_majority(start, monkeypatch):
    cluster, stopped = start(Members, 3), []
    leader = cluster.leader()

    def stop_followers_during_first_put(_, method, send):
        if method is not PUT or stopped:
            return send()
        stopped.extend(set(cluster.nodes) - {leader})
        for follower in stopped:
            cluster.signal(follower, signal.SIGSTOP)
        with pytest.raises(Failure) as caught:
            send()
        assert caught.value.code != grpc.StatusCode.DEADLINE_EXCEEDED
        for follower in stopped:
            cluster.signal(follower, signal.SIGCONT)
        raise caught.value

    intercept(monkeypatch, stop_followers_during_first_put)
    with nezha.Client(cluster.endpoint(leader), timeout=PATIENCE) as kv:
        kv.put("a", "1")
        assert kv.get_row("a").version == 1


def test_an_idle_watch_outlives_a_compaction_and_its_member(start):
    class Eager(Members):
        options = ("--watch-progress-notify-interval=100ms",)

    cluster = start(Eager, 3)
    with nezha.Client(cluster.endpoint(0), timeout=PATIENCE) as kv, kv.watch("a") as watch:
        revision = max(kv.put("other", "") for _ in range(3))
        wait_for("a progress notification", lambda: watch.poll(0.1) or watch._request.create_request.start_revision > revision)
        cluster.compact(revision)
        cluster.signal(0, signal.SIGKILL)
        assert kv.put("a", "1") == next(watch).revision


def test_a_client_stays_with_its_cluster(start):
    own, other = start(Members, 3), start(Members, 1)
    with nezha.Client(own.endpoint(0), timeout=PATIENCE) as kv:
        kv.put("a", "1")
        own.signal(0, signal.SIGKILL)
        other.stop()
        other.client_ports = own.client_ports[:1]
        other.start()
        assert kv.get("a") == b"1"
        for node in (1, 2):
            own.signal(node, signal.SIGKILL)

        def reason():
            with pytest.raises(nezha.Unavailable) as caught:
                kv.get("a", timeout=1)
            return caught.value.reason

        wait_for("the other cluster's rejection", lambda: reason() == "WRONG_MEMBER")


class Relay(contextlib.ExitStack):
    """Forwards the connections to a port from one loopback address to another, until it is closed."""

    def __init__(self, host, port):
        super().__init__()
        threading.Thread(target=self.accept, args=(self.own(socket.create_server((host, port))), port), daemon=True).start()

    def own(self, connection):
        self.callback(self.shut_down, self.enter_context(connection))
        return connection

    @staticmethod
    def shut_down(connection):
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)

    def accept(self, listener, port):
        with contextlib.suppress(OSError):
            while True:
                caller = self.own(listener.accept()[0])
                try:
                    member = self.own(socket.create_connection(("127.0.0.1", port)))
                except ConnectionRefusedError:
                    self.shut_down(caller)
                    continue
                for ends in ((caller, member), (member, caller)):
                    threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        self.shut_down(target)


class Relayed(Members):
    """Members that reach each other through relays."""

    peer_host = "127.0.0.2"

    def __enter__(self):
        self.relays = [Relay(self.peer_host, port) for port in self.peer_ports]
        return super().__enter__()

    def stop(self):
        super().stop()
        for relay in self.relays:
            relay.close()


def test_watches_and_calls_leave_a_member_that_is_cut_off(start):
    cluster = start(Relayed, 3)
    leader = cluster.leader()
    follower = (leader + 1) % 3
    with contextlib.ExitStack() as stack:
        watcher, reader, writer = (stack.enter_context(nezha.Client(cluster.endpoint(node), timeout=PATIENCE)) for node in (follower, follower, leader))
        watch = watcher.watch("a")
        assert reader.get("a") is None
        cluster.relays[follower].close()
        revision = writer.put("a", "1")
        assert reader.get("a") == b"1"
        assert watch.poll(TIMEOUT) == [nezha.Event(b"a", b"1", revision, revision, 1)]
