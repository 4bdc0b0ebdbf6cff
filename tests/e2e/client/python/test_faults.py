"""Tests the client while real members fail. These are long tests, of which CI draws some."""

import contextlib
import os
import signal
import time

import pytest

import nezha
from clusters import wait_for
from e2e.client.python.proxy import RELAY_HOST, Proxied, Relay, is_resolve
from e2e.client.python.support import MIB, PATIENCE, Members, refused
from e2e.support import KVCTL, TIMEOUT, run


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


def test_a_write_does_not_wait_at_a_leader_without_a_majority(start):
    cluster, puts = start(Proxied, 3), []
    leader = cluster.leader()

    def signal_followers(number):
        for follower in set(cluster.nodes) - {leader}:
            cluster.signal(follower, number)

    def stop_followers_until_the_client_asks(frame):
        if b"value" in frame.data and not puts:
            puts.append(frame)
            signal_followers(signal.SIGSTOP)
        elif is_resolve(frame):
            signal_followers(signal.SIGCONT)
        frame.forward()

    cluster.on_request = stop_followers_until_the_client_asks
    with nezha.Client(cluster.endpoint(leader), timeout=PATIENCE) as kv:
        # A client that waited for the leader's response would reach its timeout.
        kv.put("a", "value")
        assert puts and kv.get_row("a").version == 1


def test_an_idle_watch_outlives_a_compaction_and_its_member(start):
    class Eager(Members):
        options = ("--watch-progress-notify-interval=100ms",)

    cluster = start(Eager, 3)
    with nezha.Client(cluster.endpoint(0), timeout=PATIENCE) as kv, kv.watch("a") as watch:
        revision = max(kv.put("other", "") for _ in range(3))
        wait_for("a progress notification", lambda: watch.poll(0.1) or watch.revision >= revision)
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
        with refused("WRONG_MEMBER"):
            kv.get("a")


def test_the_first_call_already_knows_the_other_members(start):
    cluster = start(Proxied, 3)

    def break_calls_of_first_member(frame):
        if b"key" in frame.data and frame.stream.port == cluster.client_ports[0]:
            frame.stream.disconnect()
        else:
            frame.forward()

    cluster.on_request = break_calls_of_first_member
    with nezha.Client(cluster.endpoint(0), timeout=TIMEOUT) as kv:
        assert kv.get("key") is None


def test_after_a_restore_calls_are_refused_and_a_new_client_works(start, scratch):
    cluster = start(Members, 3)
    with nezha.Client(cluster.endpoints(), timeout=PATIENCE) as kv:
        kv.put("a", "saved")
        run(KVCTL, "--endpoints", ",".join(cluster.endpoints()), "backup", "save", scratch / "backup")
        kv.put("a", "taken back")
        watch = kv.watch("a")
        cluster.stop()
        cluster.options = (f"--restore-from={scratch / 'backup'}",)
        cluster.start()
        for call in (lambda: kv.get("a"), lambda: kv.put("a", "refused"), kv.scan, lambda: next(watch)):
            with refused("WRONG_MEMBER") as caught:
                call()
            assert "create a new client" in str(caught.value)
    with nezha.Client(cluster.endpoints(), timeout=PATIENCE) as kv:
        assert kv.get("a") == b"saved"


def test_a_large_value_arrives_over_a_slow_link(start):
    """The transfer takes 8 s, which is longer than a read's first attempt, and the responses to pings wait behind it."""
    cluster, value, bytes_per_second = start(Proxied, 1), os.urandom(MIB), MIB // 8

    def trickle(frame):
        data = frame.header + frame.data
        for offset in range(0, len(data), 4096):
            piece = data[offset : offset + 4096]
            frame.target.sendall(piece)
            time.sleep(len(piece) / bytes_per_second)

    with nezha.Client(cluster.endpoints(), timeout=PATIENCE) as kv:
        kv.put("a", value)
        cluster.on_response = trickle
        assert kv.get("a") == value


class Relayed(Members):
    """Members that reach each other through relays."""

    peer_host = RELAY_HOST

    def __enter__(self):
        self.relays = [Relay(port) for port in self.peer_ports]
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
