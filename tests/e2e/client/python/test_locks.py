"""Tests leases and locks against three healthy members."""

import concurrent.futures

import pytest

import nezha
from clusters import wait_for
from e2e.client.python.support import PATIENCE, refused

pytestmark = pytest.mark.ci


def test_a_lease_renews_itself_while_the_program_makes_no_calls(kv, cluster):
    def seconds_left():
        return int(cluster.request(0, "/v3/lease/timetolive", {"ID": lease.id})["TTL"])

    with kv.lease(9) as lease:
        kv.put("a", "", lease=lease)
        kv.batch_write({"b": ""}, lease=lease)
        assert 0 < kv.ttl("a") <= 9
        wait_for("the lease to age", lambda: seconds_left() <= 6)
        wait_for("a renewal", lambda: seconds_left() > 6)
        assert lease.is_held and not lease.wait_lost(0.01)
    assert not lease.is_held and list(kv.scan()) == []
    with refused("LEASE_NOT_FOUND"):
        kv.put("a", "", lease=lease)


def test_holders_of_a_lock_take_turns_with_growing_revisions(kv):
    def increment(_):
        with kv.lock("lock") as lock:
            count = int(kv.get("counter") or 0)
            kv.put("counter", str(count + 1))
            return count, lock.revision

    with concurrent.futures.ThreadPoolExecutor(4) as threads:
        counts, revisions = zip(*sorted(threads.map(increment, range(20))))
    assert counts == tuple(range(20)) and list(revisions) == sorted(set(revisions))


def test_a_waiter_leaves_the_queue_at_its_timeout(kv):
    with kv.lock("lock") as lock:
        with pytest.raises(nezha.Locked), kv.lock("lock", ttl=PATIENCE, timeout=2):
            pytest.fail("two holders")
        wait_for("the waiter's revocation", lambda: [row.key for row in kv.scan()] == [lock.key])


def test_an_exception_releases_a_lock(kv):
    with pytest.raises(KeyError), kv.lock("lock"):
        raise KeyError
    assert list(kv.scan()) == []


def test_a_lost_lock_fences_its_writes_and_says_so(kv):
    with pytest.raises(nezha.Lost), kv.lock("lock") as lock:
        kv.batch_write({"report": "1"}, if_revisions={lock.key: lock.revision})
        kv.delete(lock.key)
        assert lock.wait_lost(PATIENCE) and not lock.is_held
        with pytest.raises(nezha.Conflict):
            kv.batch_write({"report": "2"}, if_revisions={lock.key: lock.revision})
    assert kv.get("report") == b"1"
