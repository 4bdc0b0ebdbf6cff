"""Tests the bounds of a TTL with a simulated clock, and the sharing of leases on real members."""

import concurrent.futures
import random

import pytest

import nezha
from e2e.client.python.support import MIB, PATIENCE
from e2e.support import SEED
from nezha._deadline import Deadline
from nezha._leases import Instant, Leases

pytestmark = pytest.mark.ci


class Simulation:
    """A client's leases and clocks, and the true time at which each granted lease expires."""

    def __init__(self):
        self.time, self.clocks, self.expiries = 0.0, Instant(5.0, 1e9), {}
        self.leases = Leases(self.grant, lambda: self.clocks)

    def advance(self, seconds, *, is_asleep=False, wall_jump=0):
        self.time += seconds
        self.clocks = Instant(self.clocks.monotonic + (0 if is_asleep else seconds), self.clocks.wall + seconds + wall_jump)

    def grant(self, seconds, _deadline):
        self.expiries[len(self.expiries) + 1] = self.time + seconds
        return len(self.expiries)

    def put(self, ttl, keys=1, size=1):
        """Returns the lease of a put, after checking its expiry. The last second of the slack belongs to the server."""
        lease = self.leases.write(lambda lease: lease, ttl, keys, size, Deadline(PATIENCE))
        assert ttl * 1.001 - 1e-3 <= self.expiries[lease] - self.time <= ttl + max(ttl / 10, 3) - 1 + 1e-3
        return lease


def test_keys_expire_within_their_slack_and_share_leases():
    simulation, draw = Simulation(), random.Random(SEED)
    for _ in range(5000):
        simulation.advance(draw.expovariate(25))
        simulation.put(draw.choice([0.01, 1, 29.5, 3600, 10 ** draw.uniform(-1, 7)]))
    assert len(simulation.expiries) < 1000
    assert all(simulation.expiries[lease.id] > simulation.time for lease in simulation.leases._open), "expired leases are not forgotten"


@pytest.mark.parametrize("disturbance", [{"is_asleep": True}, {"wall_jump": -3000}, {"wall_jump": 3000}], ids=str)
def test_a_wrong_clock_does_not_move_an_expiry(disturbance):
    for ttl in (200, 3100, 3600, 6200):
        simulation = Simulation()
        simulation.put(3600)
        simulation.advance(600, **disturbance)
        simulation.put(ttl)


def test_a_lease_has_at_most_1000_keys_and_64_mib():
    simulation = Simulation()
    assert [simulation.put(60) for _ in range(2001)] == [1] * 1000 + [2] * 1000 + [3]
    assert [simulation.put(600, keys=400) for _ in range(3)] == [4, 4, 5]
    assert [simulation.put(6000, size=30 * MIB) for _ in range(5)] == [6, 6, 7, 7, 8]
    assert len(simulation.leases._open) == 3, "full leases are not forgotten"


def test_a_failed_grant_is_no_unknown_outcome_and_the_next_put_repeats_it(monkeypatch):
    def fail(*_):
        raise nezha.OutcomeUnknown("of the grant")

    simulation = Simulation()
    with monkeypatch.context() as patch, pytest.raises(nezha.Unavailable):
        patch.setattr(simulation.leases, "_grant", fail)
        simulation.put(3600)
    simulation.advance(100.5)
    simulation.put(3600)


def leases(cluster):
    return {lease["ID"] for lease in cluster.request(0, "/v3/lease/leases", {}).get("leases", [])}


def test_concurrent_puts_and_batches_share_leases(kv, cluster):
    before = leases(cluster)
    with concurrent.futures.ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda number: kv.put(f"one/{number}", "", ttl=36_000), range(100)))
        list(threads.map(lambda number: kv.batch_write({f"{number}/{each}": "" for each in range(100)}, ttl=36_000), range(20)))
    kv.close()
    granted = [cluster.request(0, "/v3/lease/timetolive", {"ID": lease, "keys": True}) for lease in leases(cluster) - before]
    assert sorted(len(lease["keys"]) for lease in granted) == [100, 1000, 1000]
    assert all(36_000 < int(lease["grantedTTL"]) < 39_600 for lease in granted)


def test_a_put_replaces_a_revoked_lease(kv, cluster):
    before = leases(cluster)
    kv.put("a", "1", ttl=3600)
    (lease,) = leases(cluster) - before
    cluster.request(0, "/v3/lease/revoke", {"ID": lease})
    kv.put("b", "2", ttl=3600)
    assert [row.key for row in kv.scan()] == [b"b"] and len(leases(cluster) - before) == 1


def test_a_key_expires_unless_a_later_put_removes_its_ttl(kv):
    with kv.watch("expires") as watch:
        kv.put("stays", "1", ttl=2)
        kv.put("stays", "2")
        kv.put("expires", "3", ttl=2)
        assert [next(watch).value, next(watch).value] == [b"3", None]
    assert [row.key for row in kv.scan()] == [b"stays"]
