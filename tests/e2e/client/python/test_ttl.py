"""Tests setting, reading, keeping and extending a TTL."""

import datetime
import math

import pytest

pytestmark = pytest.mark.ci

HOUR = 3600


def test_a_key_expires_unless_a_later_put_removes_its_ttl(kv):
    with kv.watch("expires") as watch:
        kv.put("stays", "1", ttl=2)
        kv.put("stays", "2")
        kv.put("expires", "3", ttl=2)
        assert [next(watch).value, next(watch).value] == [b"3", None]
    assert [row.key for row in kv.scan()] == [b"stays"]


def test_each_write_sets_a_ttl_without_a_lease(kv, cluster):
    kv.put("a", "", ttl=datetime.timedelta(hours=2))
    kv.batch_write({"b": ""}, ttl=2 * HOUR)
    kv.put_many({"c": ""}, ttl=2.0 * HOUR)
    assert all(HOUR < kv.ttl(key) <= 2 * HOUR for key in "abc")
    assert not cluster.request(0, "/v3/lease/leases", {}).get("leases")


def test_a_ttl_can_be_kept_extended_and_removed(kv):
    first = kv.put("a", "1", ttl=HOUR)
    deadline = kv.get_row("a").deadline
    kv.put("a", "2", keep_ttl=True, if_revision=first)
    last = kv.batch_write({"a": "3"}, keep_ttl=True)
    assert kv.get_row("a").deadline == deadline
    assert kv.set_ttl("a", 3 * HOUR) and 2 * HOUR < kv.ttl("a") <= 3 * HOUR
    assert kv.set_ttl("a", None) and kv.ttl("a") == math.inf
    row = kv.get_row("a")
    assert (row.value, row.revision, row.deadline) == (b"3", last, None)
    assert kv.ttl("absent") is None and not kv.set_ttl("absent", HOUR)


def test_a_meaningless_ttl_is_rejected(kv):
    for ttl in (0, -1, math.nan, math.inf, datetime.timedelta(0)):
        with pytest.raises(ValueError, match="ttl must be a positive number"):
            kv.put("a", "", ttl=ttl)
    with pytest.raises(ValueError, match="only one of"):
        kv.put("a", "", ttl=HOUR, keep_ttl=True)
    assert kv.get("a") is None
