"""Tests how the client retries, by losing and delaying its messages to healthy members."""

import grpc
import pytest

import nezha
from e2e.client.python.support import MIB, PATIENCE, broken_connection, intercept, refused
from nezha._connection import Stream
from nezha._deadline import Deadline
from nezha._errors import Failure
from nezha._schema import BATCH_WRITE, DELETE, DELETE_RANGE, GRANT, MEMBER_LIST, PUT, RESOLVE

pytestmark = pytest.mark.ci


def break_streams(monkeypatch, should_break):
    """Loses each response for which `should_break` is true, together with its stream."""
    read = Stream.read

    def read_or_break(stream, timeout):
        response = read(stream, timeout)
        if response is not None and should_break(stream, response):
            raise broken_connection()
        return response

    monkeypatch.setattr(Stream, "read", read_or_break)


def test_each_write_whose_response_is_lost_takes_effect_once(kv, monkeypatch):
    def lose_response(_, method, send):
        response = send()
        if method in (PUT, DELETE, BATCH_WRITE, DELETE_RANGE, GRANT):
            raise broken_connection()
        return response

    intercept(monkeypatch, lose_response)
    first = kv.put("a", "1", ttl=3600, if_revision=0)
    assert kv.batch_write({"b": "2", "c": "3"}, if_revisions={"b": 0}) == first + 1
    assert [(row.revision, row.version) for row in kv.scan()] == [(first, 1), (first + 1, 1), (first + 1, 1)]
    assert kv.delete("a") and kv.delete_range(start="b") == 2


def test_a_delayed_copy_of_a_write_has_no_effect(kv, monkeypatch):
    delayed = []

    def delay_first_put(_, method, send):
        if method is PUT and not delayed:
            delayed.append(send)
            raise broken_connection()
        return send()

    intercept(monkeypatch, delay_first_put)
    kv.put("a", "1")
    with pytest.raises(Failure):
        delayed[0]()
    assert kv.get_row("a").version == 1


def test_a_write_that_no_member_resolves_is_unknown_and_not_repeated(kv, cluster, monkeypatch):
    puts, asked = [], set()

    def lose_outcome(address, method, send):
        if method is PUT:
            puts.append(send())
            raise broken_connection()
        if method is RESOLVE:
            asked.add(address)
            if asked == set(cluster.endpoints()):
                # This saves the wait for the timeout.
                kv.close()
            raise Failure(grpc.StatusCode.INVALID_ARGUMENT, "as from a member of an older release", "INVALID_REQUEST")
        return send()

    intercept(monkeypatch, lose_outcome)
    with pytest.raises(nezha.OutcomeUnknown):
        kv.put("a", "1")
    assert len(puts) == 1 and len(asked) == 3


def test_a_call_that_older_members_lack_goes_to_a_newer_one(kv, cluster, monkeypatch):
    def hide_method(address, method, send):
        return send(method._replace(path="/nezha.v1.KvService/Future") if method is BATCH_WRITE and address in older else method)

    intercept(monkeypatch, hide_method)
    for newer in cluster.endpoints():
        older = set(cluster.endpoints()) - {newer}
        kv.batch_write({newer: ""})
    older = cluster.endpoints()
    with refused("UNIMPLEMENTED"):
        kv.batch_write({"a": ""})


def test_an_outdated_member_list_does_not_replace_a_newer_one(kv, cluster, monkeypatch):
    outdated = []

    def forget_members(_, method, send):
        response = send()
        if method is MEMBER_LIST:
            del response.members[1:]
            response.version.term = 0
            outdated.append(response)
        return response

    kv.put("a", "1")
    monkeypatch.setattr("nezha._cluster.MEMBER_LIST_LIFETIME", 0)
    intercept(monkeypatch, forget_members)
    kv.put("a", "2")
    assert outdated and set(kv._cluster._advertised) == set(cluster.endpoints())


def test_a_scan_resumes_after_its_last_row_at_the_same_revision(kv, cluster, monkeypatch):
    keys = [f"{number}".encode() for number in range(6)]
    revision = kv.batch_write(dict.fromkeys(keys, bytes(MIB)))
    streams = []
    # Each stream delivers one chunk.
    break_streams(monkeypatch, lambda stream, _: stream in streams or streams.append(stream))
    forward, backward, overtaken = kv.scan(), kv.scan(reverse=True, limit=4), kv.scan()
    kv.delete_range(start="0")
    assert [(row.key, row.revision) for row in forward] == [(key, revision) for key in keys]
    assert [row.key for row in backward] == keys[::-1][:4]
    assert len(streams) > 3
    cluster.compact(kv.put("a", "1"))
    with pytest.raises(nezha.Compacted):
        list(overtaken)


def test_a_watch_resumes_within_a_fragmented_revision(kv, monkeypatch):
    keys, lost = [b"1", b"2", b"3"], []

    def lose_last_fragment_once(_, response):
        if response.events and not response.fragment and not lost:
            lost.extend(response.events)
            return True
        return False

    break_streams(monkeypatch, lose_last_fragment_once)
    with kv.watch(prefix="") as watch:
        kv.batch_write(dict.fromkeys(keys, bytes(MIB)))
        assert [event.key for event in watch.poll(PATIENCE)] == keys
    assert 0 < len(lost) < len(keys)


def test_a_watch_whose_streams_keep_failing_gives_up_and_can_continue(kv, monkeypatch):
    with kv.watch("a") as watch:
        revision = kv.put("a", "1")
        with monkeypatch.context() as patch, pytest.raises(nezha.Unavailable):
            patch.setattr(watch, "_timeout", 1)
            break_streams(patch, lambda _, response: not response.created)
            next(watch)
        assert next(watch).revision == revision


def test_a_watch_resumes_even_if_its_caller_was_away_since_the_failure(kv):
    with kv.watch("a") as watch:
        watch._stream, watch._resume_deadline = None, Deadline(1e-9)
        revision = kv.put("a", "1")
        assert next(watch).revision == revision
