"""Tests each call against three healthy members."""

import array
import concurrent.futures
import ctypes
import math
import pickle
import random

import pytest

import nezha
from clusters import free_ports, wait_for
from e2e.client.python.support import MIB, PATIENCE, refused
from e2e.support import SEED

pytestmark = pytest.mark.ci


def keys(rows):
    return [row.key.decode() for row in rows]


def test_put_get_and_delete(kv):
    assert kv.get("größe") is None and kv.get_row("größe") is None
    created = kv.put("größe", "groß")
    assert kv.get("größe".encode(), timeout=math.inf) == "groß".encode()
    revision = kv.put(bytearray("größe".encode()), memoryview(b"\xff\0"))
    assert kv.get_row("größe") == nezha.Row("größe".encode(), b"\xff\0", 2, revision, created, 2)
    assert kv.get_row("größe", keys_only=True) == nezha.Row("größe".encode(), None, 2, revision, created, 2)
    kv.put("größe", "")
    assert kv.get("größe") == b""
    assert [kv.delete("größe"), kv.delete("größe"), kv.get("größe")] == [True, False, None]


def test_a_write_with_the_wrong_revision_changes_nothing(kv):
    revision = kv.put("a", "1", if_revision=0)
    for wrong in (0, revision - 1):
        with pytest.raises(nezha.Conflict, match=f"has revision {revision}"):
            kv.put("a", "2", if_revision=wrong)
        with pytest.raises(nezha.Conflict):
            kv.delete("a", if_revision=wrong)
    assert kv.delete("a", if_revision=kv.put("a", "3", if_revision=revision))


def test_threads_share_a_client(kv):
    def increment(_):
        while True:
            row = kv.get_row("counter")
            try:
                return kv.put("counter", str(int(row.value) + 1), if_revision=row.revision)
            except nezha.Conflict:
                pass

    kv.put("counter", "0")
    with concurrent.futures.ThreadPoolExecutor(4) as threads:
        assert len(set(threads.map(increment, range(40)))) == 40
    assert kv.get("counter") == b"40"


def test_batches_are_atomic_and_conditional(kv):
    first = kv.batch_write({"a": "1", "b": "2", "lock": ""})
    right = {"a": first, "b": first, "c": 0, "lock": first}
    for key in right:
        with pytest.raises(nezha.Conflict):
            kv.batch_write({"a": "3", "c": "4"}, delete=["b"], if_revisions=right | {key: first - 1})
    assert {row.revision for row in kv.scan()} == {first}
    second = kv.batch_write({"a": "3", "c": "4"}, delete=["b"], if_revisions=right)
    rows = kv.batch_get(["c", "b", b"a", "c"])
    assert [row and (row.value, row.revision) for row in rows] == [(b"4", second), None, (b"3", second), (b"4", second)]
    assert kv.batch_get([]) == [] and kv.batch_write({}) == second
    # A condition on a written key does not count as a further operation.
    full = dict.fromkeys(map(str, range(128)), "")
    kv.batch_write(full, if_revisions=dict.fromkeys(full, 0))


def test_a_batch_get_returns_sizes_without_values(kv):
    revision = kv.put("a", "value")
    assert kv.batch_get(["a"], keys_only=True) == [nezha.Row(b"a", None, 5, revision, revision, 1)]


def test_scans_and_range_deletes_select_the_same_keys(kv):
    revision = kv.batch_write(dict.fromkeys(["a", "b/1", "b/2", "b/3", "c", "d"], "value"))
    assert kv.scan(prefix="none").revision == revision
    assert keys(kv.scan(prefix="b/", reverse=True, limit=2)) == ["b/3", "b/2"]
    assert [(row.value, row.size) for row in kv.scan(start="c", keys_only=True)] == [(None, 5)] * 2
    for bounds, selected in [({"prefix": "b/", "start": "b/2"}, ["b/2", "b/3"]), ({"start": "b", "end": "d"}, ["b/1", "c"]), ({"end": "b"}, ["a"])]:
        assert keys(kv.scan(**bounds)) == selected
        assert kv.delete_range(**bounds) == len(selected)
    assert keys(kv.scan()) == ["d"]


def test_mistakes_that_would_destroy_data_are_rejected(kv):
    kv.put("a", "1")
    for bounds in ({}, {"prefix": ""}, {"prefix": "", "end": "z"}, {"start": "a", "end": b""}):
        with pytest.raises(ValueError, match="to delete all keys"):
            kv.delete_range(**bounds)
    with pytest.raises(TypeError, match="list of keys"):
        kv.batch_write(delete="abc")
    with pytest.raises(TypeError, match="not int"):
        kv.put("a", 5)
    with pytest.raises(ValueError, match="ttl"):
        kv.put("a", "2", ttl=0)
    assert kv.get("a") == b"1"


def test_values_up_to_the_limit(kv):
    value = random.Random(SEED).randbytes(16 * MIB)
    kv.put("large", value)
    assert kv.get("large") == value
    # The response is larger than any request can be.
    assert [row.value == value for row in kv.batch_get(["large"] * 5)] == [True] * 5
    # The member refuses the larger one without reading it.
    for size in (16 * MIB + 1, 100 * MIB):
        with refused("VALUE_TOO_LARGE") as caught:
            kv.put("large", bytes(size))
        assert caught.match(f"limit ({16 * MIB} bytes|16 MiB)")


def test_watches_deliver_whole_revisions(kv):
    large = dict.fromkeys([b"\xff1", b"\xff2", b"\xff3"], bytes(MIB))
    with kv.watch("a") as one, kv.watch(prefix=b"\xff") as some, kv.watch(prefix="") as every:
        assert one.poll(0.01) == []
        first = kv.batch_write(large | {"ab": ""})
        second = kv.put("a", "")
        kv.delete("a")
        assert [next(one), next(one)] == [nezha.Event(b"a", b"", second, second, 1), nezha.Event(b"a", None, second + 1, 0, 0)]
        assert some.poll(PATIENCE) == [nezha.Event(key, value, first, first, 1) for key, value in large.items()]
        assert [next(every).revision for _ in range(6)] == [first] * 4 + [second, second + 1]
    assert next(kv.watch(prefix="a", start_revision=first)).key == b"ab"


def test_a_watch_from_a_compacted_revision_fails(kv, cluster):
    first = kv.put("a", "1")
    cluster.compact(kv.put("a", "2"))
    with nezha.Client(cluster.endpoint(cluster.leader())) as leader, pytest.raises(nezha.Compacted):
        next(leader.watch("a", start_revision=first))


def test_closing_ends_a_watch_in_another_thread(kv):
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        for close in (lambda: watch.close(), kv.close):
            watch = kv.watch("a")
            assert watch.poll(0.01) == []
            events = thread.submit(list, watch)
            close()
            assert events.result(PATIENCE) == []
    with pytest.raises(nezha.Error, match="closed"):
        kv.get("a")


def test_values_may_be_any_buffer(kv):
    numbers = array.array("H", [1, 2, 3, 4])
    kv.batch_write({"whole": numbers, "strided": memoryview(numbers)[::2]})
    assert kv.get_many(["whole", "strided"]) == [numbers.tobytes(), numbers[::2].tobytes()]
    with pytest.raises(TypeError, match="addresses"):
        kv.put("a", (ctypes.py_object * 1)("text"))


def test_rows_hide_their_values_and_can_be_pickled(kv):
    kv.put("a", "secret")
    row = kv.get_row("a")
    assert "secret" not in repr(row) and "key=b'a'" in repr(row)
    assert pickle.loads(pickle.dumps(row)) == row


def test_many_keys_at_once(kv):
    # Enough keys that the calls pause for signals many times.
    values = {f"{number:05}": str(number).encode() for number in range(20_000)}
    assert kv.put_many(values) is None
    assert kv.get_many([*values, "absent"]) == [*values.values(), None]
    kv.put_many((key, value) for key in ("a", "b") for value in ("first", "last"))
    assert kv.get_many("ab"[index] for index in range(2)) == [b"last", b"last"]
    with pytest.raises(nezha.Incomplete) as caught:
        kv.put_many([*list(values.items())[:1000], ("", "")])
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.reason, error.written) == ("KEY_EMPTY", 768)


def test_reads_at_a_revision(kv, cluster):
    past = kv.batch_write({"a": "1", "b": "1"})
    kv.batch_write({"a": "2"}, delete=["b"])
    rows = [nezha.Row(key, b"1", 1, past, past, 1) for key in (b"a", b"b")]
    assert (kv.get("b", revision=past), kv.get_row("a", revision=past)) == (b"1", rows[0])
    assert kv.batch_get(["a", "b"], revision=past) == list(kv.scan(revision=past)) == rows
    with pytest.raises(ValueError, match="negative"):
        kv.get("a", revision=-1)
    cluster.compact(kv.put("c", ""))
    for read in (lambda: kv.get("a", revision=past), lambda: kv.scan(revision=past)):
        with pytest.raises(nezha.Compacted):
            read()


def test_a_watch_knows_up_to_which_revision_it_has_returned_all_events(kv):
    before = kv.batch_write({"a/1": "", "a/2": ""}) - 1
    with kv.watch(prefix="a/", start_revision=before + 1) as watch:
        assert [watch.revision, next(watch) and watch.revision, next(watch) and watch.revision] == [before, before, before + 1]
        unrelated = kv.put("b", "")
        wait_for("a progress notification", lambda: watch.poll(0.1) == [] and watch.revision == unrelated)


def test_a_transaction_runs_again_after_a_conflict(kv):
    seen = []

    def rename(txn):
        seen.append(txn.get("old"))
        if len(seen) == 1:
            kv.put("old", "2")
        txn.put("new", seen[-1])
        txn.delete("old")
        return txn.get("new"), txn.get("old")

    kv.put("old", "1")
    assert kv.transaction(rename) == (b"2", None)
    assert seen == [b"1", b"2"] and kv.get_many(["old", "new"]) == [None, b"2"]


def test_a_transaction_that_raises_or_is_over_writes_nothing(kv):
    with pytest.raises(ZeroDivisionError):
        kv.transaction(lambda txn: (txn.put("a", "1"), 1 / 0))
    with pytest.raises(nezha.Error, match="the transaction is closed"):
        kv.transaction(lambda txn: txn).put("a", "1")
    assert kv.get("a") is None


def test_a_scan_of_a_closed_client_never_looks_complete(kv):
    kv.batch_write(dict.fromkeys("abcdefgh", bytes(MIB)))
    scan = kv.scan()
    kv.close()
    with pytest.raises(nezha.Error, match="the client is closed"):
        list(scan)


def test_bad_endpoints_are_named():
    with pytest.raises(ValueError, match="'localhost': write it as host:port"):
        nezha.Client("localhost")
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    with nezha.Client(endpoint) as kv, pytest.raises(nezha.Unavailable, match=endpoint):
        kv.put("a", "1", timeout=0.5)
