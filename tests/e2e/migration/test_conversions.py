"""Moves random stores from a real etcd to Nezha and back, and compares them after each conversion."""

import json
import random
import signal

import pytest

from e2e.migration.stores import ALL_KEYS, PASSWORD, QuickEtcd, call, expect_state, login, save, state
from e2e.support import IS_COMPLETE, KVCTL, SEED, etcd_tool, output

pytestmark = pytest.mark.needs("etcd", "etcdctl")


def change_randomly(server, rng):
    """Adds leases, users and roles, and writes, deletes and compacts keys."""

    def key(number):
        return f"{number:04}" + "\0\xff" * (2000 if number % 97 == 0 else number % 5)

    def put(number):
        value = rng.randbytes(rng.randrange(100_000 if rng.random() < 0.02 else 5000) >> rng.randrange(13))
        return {"request_put": {"key": key(number), "value": value.decode("latin-1"), "lease": rng.choice([0, rng.choice(leases)])}}

    leases = [rng.randrange(1, 1 << 63) for _ in range(rng.choice([1, 5, 120]))]
    for lease in leases:
        call(server, "lease/grant", ID=lease, TTL=rng.randrange(3600, 10**6))
    for _ in range(rng.choice([0, 2, 20])):
        name = f"{rng.random()}" + "\u00e4" * rng.randrange(100)
        call(server, "auth/role/add", name=name)
        for number in rng.sample(range(3000), rng.randrange(4)):
            end = rng.choice(["", "\0", key(number + 1)])
            call(server, "auth/role/grant", name=name, perm={"permType": rng.randrange(3), "key": key(number), "range_end": end})
        call(server, "auth/user/add", name=name, options={"no_password": True})
        call(server, "auth/user/grant", user=name, role=name)
    for _ in range(rng.choice([1, 30, 150])):
        call(server, "kv/txn", success=[put(number) for number in rng.sample(range(3000), rng.choice([1, 3, 60]))])
        if rng.random() < 0.5:
            first = rng.randrange(3000)
            call(server, "kv/deleterange", key=key(first), range_end=key(first + rng.randrange(1, 60)))
        if rng.random() < 0.03:
            call(server, "kv/compaction", revision="now", physical=True)
    call(server, "lease/revoke", ID=leases[0])


def first_response(server, revision):
    """Returns the first response of a watch of all keys, after that for its creation."""
    server.open("watch", [{"create_request": ALL_KEYS | {"start_revision": revision}}])
    responses = [server.next("watch")["result"] for _ in range(2)]
    server.close("watch")
    return responses[1]


def to_nezha(etcd, nezha, source):
    """Imports a snapshot, the file of a stopped etcd, or a snapshot after a bump of the revision."""
    file = etcd.directory / "etcd.db"
    if source == "bumped":
        save(etcd, file)
        etcd.restart(file, "--bump-revision=1000", "--mark-compacted")
    expected, revision = state(etcd), etcd.known["now"]
    if source == "stopped":
        etcd.signal(0, signal.SIGTERM)
        file = etcd.data_dir(0) / "member/snap/db"
    else:
        save(etcd, file)
    options = ["--accept-loss"] if source == "stopped" else []
    report = json.loads(output(KVCTL, f"--endpoints={nezha.endpoint(0)}", "-wjson", "import", f"--file={file}", *options))
    assert report["source_revision"] == revision
    if etcd.headers:
        login(nezha)
    expect_state(nezha, expected)


def to_etcd(nezha, etcd, etcdctl):
    """Restores a snapshot, and returns its revision."""
    expected, revision, file = state(nezha), nezha.known["now"], nezha.directory / "nezha.db"
    assert save(nezha, file, etcdctl)["revision"] == revision
    etcd.restart(file)
    expect_state(etcd, expected)
    assert etcd.known["now"] == revision
    assert first_response(etcd, revision - 1).get("compact_revision") == str(revision)
    return revision


@pytest.mark.parametrize("number", range(12 if IS_COMPLETE else 2))
def test_round_trip(start, nezha, number):
    seed = SEED + number
    rng = random.Random(seed)
    etcd = start(QuickEtcd)
    if seed % 2:
        etcd.add_user("root", PASSWORD)
        call(etcd, "auth/enable")
        login(etcd)
    change_randomly(etcd, rng)
    to_nezha(etcd, nezha, ["snapshot", "stopped", "bumped"][seed % 3])
    # No key has the revision of this store. The etcdctl in the path is version 3.4.
    to_etcd(nezha, etcd, "etcdctl")

    change_randomly(nezha, rng)
    call(nezha, "auth/user/add", name="new", password=PASSWORD)
    call(nezha, "kv/put", key="a")
    call(nezha, "kv/txn", success=[{"request_delete_range": {"key": "a"}}, {"request_put": {"key": "b"}}])
    revision = to_etcd(nezha, etcd, etcd_tool("etcdctl"))
    assert first_response(etcd, revision)["events"] == first_response(nezha, revision)["events"]
    if etcd.headers:
        login(etcd, "new")
        login(etcd)

    # These changes split and merge the pages that Nezha has written. `save` checks all pages.
    for server in etcd, nezha:
        change_randomly(server, random.Random(f"{seed} after"))
        call(server, "kv/deleterange", key="1", range_end="\0")
    call(etcd, "kv/compaction", revision="now", physical=True)
    save(etcd, etcd.directory / "changed.db")
    call(etcd, "maintenance/defragment")
    etcd.restart()
    expect_state(etcd, state(nezha))
