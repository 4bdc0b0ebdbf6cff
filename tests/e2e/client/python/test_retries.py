"""Tests how the client retries, by losing and delaying its messages to healthy members."""

import threading

import pytest

import nezha
from clusters import wait_for
from e2e.client.python.proxy import Proxied, is_resolve
from e2e.client.python.support import MIB, PATIENCE, refused
from e2e.servers import started

pytestmark = pytest.mark.ci

# More than a response with one value of 1 MiB, and less than two.
ONE_VALUE = MIB + 1000


@pytest.fixture(scope="module")
def proxied():
    with started(Proxied, 3) as members:
        yield members


@pytest.fixture
def cluster(proxied):
    """Replaces the cluster of the fixture `kv`."""
    yield proxied
    proxied.heal()


def break_streams(cluster, should_break):
    """Loses each frame of a response that `should_break` accepts, together with its connection. Returns a set of their streams."""
    broken = set()

    def on_response(frame):
        if should_break(frame):
            broken.add(frame.stream)
            frame.stream.disconnect()
        else:
            frame.forward()

    cluster.on_response = on_response
    return broken


def test_each_write_whose_response_is_lost_takes_effect_once(kv, cluster):
    lost = cluster.lose_responses(lambda request: b"key/" in request)
    first = kv.put("key/a", "1", ttl=3600, if_revision=0)
    assert kv.batch_write({"key/b": "2", "key/c": "3"}, if_revisions={"key/b": 0}) == first + 1
    assert [(row.revision, row.version) for row in kv.scan()] == [(first, 1), (first + 1, 1), (first + 1, 1)]
    assert kv.delete("key/a") and kv.delete_range(start="key/b") == 2
    assert len(lost) == 4


def test_a_lease_whose_response_is_lost_is_granted_once(kv, cluster):
    encoded_ttl = b"\x08\x90\x1c"
    lost = cluster.lose_responses(lambda request: encoded_ttl in request)
    with kv.lease(3600):
        assert len(cluster.request(cluster.leader(), "/v3/lease/leases", {})["leases"]) == len(lost) == 1


def test_a_delayed_copy_of_a_write_has_no_effect(kv, cluster):
    delayed, written, answered = [], threading.Event(), threading.Event()

    def delay_first_put(frame):
        if b"value" not in frame.data or delayed:
            return frame.forward()
        delayed.append(frame.stream)
        frame.stream.disconnect()
        written.wait(PATIENCE)
        frame.forward()
        # The member would drop the request if its connection ended now.
        answered.wait(PATIENCE)

    def notice_answer(frame):
        if frame.stream in delayed:
            answered.set()
        frame.forward()

    cluster.on_request, cluster.on_response = delay_first_put, notice_answer
    revision = kv.put("a", "value")
    written.set()
    assert answered.wait(PATIENCE)
    row = kv.get_row("a")
    assert (row.revision, row.version) == (revision, 1)


def test_a_write_that_no_member_resolves_is_unknown_and_not_repeated(kv, cluster):
    lost = cluster.lose_responses(lambda request: b"value" in request)
    forward, asked = cluster.on_request, set()

    def ask_about_unknown_method(frame):
        if is_resolve(frame):
            asked.add(frame.stream.port)
            # The members then respond like those of a release that lacks the write's method.
            frame.data = frame.data.replace(b"/Put", b"/New")
        forward(frame)

    cluster.on_request = ask_about_unknown_method
    with pytest.raises(nezha.OutcomeUnknown):
        kv.put("a", "value")
    assert len(lost) == 1 and asked == set(cluster.client_ports)
    assert kv.get_row("a").version == 1


def test_a_call_that_no_reachable_member_knows_is_refused(start):
    # Only the port for peers stays reachable. It speaks gRPC too, but lacks the calls for keys.
    cluster = start(Proxied, 1)
    cluster.proxies[0].close()
    with nezha.Client(f"{cluster.peer_host}:{cluster.peer_ports[0]}", timeout=PATIENCE) as kv, refused("UNIMPLEMENTED"):
        kv.batch_get(["a"])


def test_an_outdated_member_list_does_not_replace_a_newer_one(cluster):
    """Only the first call asks a member for its own list, which may be outdated. Later lists come from the leader."""
    leaders_list = bytes(5)
    requests, lists = {}, []

    def on_request(frame):
        requests[frame.stream] = frame.data
        frame.forward()

    def on_response(frame):
        if frame.stream in requests and all(endpoint.encode() in frame.data for endpoint in cluster.endpoints()):
            lists.append(requests[frame.stream])
        frame.forward()

    cluster.on_request, cluster.on_response = on_request, on_response
    with nezha.Client(cluster.endpoint(0), timeout=PATIENCE) as kv:
        kv.get("a")
        wait_for("the leader's list", lambda: leaders_list in lists, interval=0.01)
        lists.clear()
        for stream in list(requests):
            stream.disconnect()
        kv.get("a")
    assert set(lists) <= {leaders_list}


def test_a_scan_resumes_after_its_last_row_at_the_same_revision(kv, cluster):
    keys = [f"{number}".encode() for number in range(6)]
    revision = kv.batch_write(dict.fromkeys(keys, bytes(MIB)))
    broken = break_streams(cluster, lambda frame: frame.stream.received > ONE_VALUE)
    forward, backward, overtaken = kv.scan(), kv.scan(reverse=True, limit=4), kv.scan()
    kv.delete_range(start="0")
    assert [(row.key, row.revision) for row in forward] == [(key, revision) for key in keys]
    assert [row.key for row in backward] == keys[::-1][:4]
    assert len(broken) > 3
    cluster.compact(kv.put("a", "1"))
    with pytest.raises(nezha.Compacted):
        list(overtaken)


def test_a_watch_resumes_within_a_fragmented_revision(kv, cluster):
    keys = [b"1", b"2", b"3"]
    broken = break_streams(cluster, lambda frame: frame.stream.received > ONE_VALUE and not broken)
    with kv.watch(prefix="") as watch:
        kv.batch_write(dict.fromkeys(keys, bytes(MIB)))
        assert [event.key for event in watch.poll(PATIENCE)] == keys
    assert len(broken) == 1


def test_a_watch_whose_streams_keep_failing_gives_up_and_can_continue(kv, cluster):
    def patiently(call):
        return wait_for("a call with a short timeout", call, errors=[nezha.Unavailable])

    with patiently(lambda: kv.watch("a", timeout=1)) as watch:
        break_streams(cluster, lambda frame: b"value" in frame.data)
        revision = kv.put("a", "value")
        with pytest.raises(nezha.Unavailable):
            next(watch)
        cluster.heal()
        assert patiently(lambda: next(watch)).revision == revision
