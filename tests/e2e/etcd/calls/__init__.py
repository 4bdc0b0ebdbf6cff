"""Fixed calls that use every field of the requests in rpc.proto, and provoke every refusal."""

import functools
import re

from clusters import ROOT
from e2e.etcd.calls.auth import AUTH

# The request messages of the calls.
REQUESTS = {
    "kv/range": "RangeRequest",
    "kv/put": "PutRequest",
    "kv/deleterange": "DeleteRangeRequest",
    "kv/compaction": "CompactionRequest",
    "kv/txn": "TxnRequest",
    "watch": "WatchRequest",
    "lease/grant": "LeaseGrantRequest",
    "lease/revoke": "LeaseRevokeRequest",
    "lease/keepalive": "LeaseKeepAliveRequest",
    "lease/timetolive": "LeaseTimeToLiveRequest",
    "lease/leases": "LeaseLeasesRequest",
    "cluster/member/list": "MemberListRequest",
    "cluster/member/add": "MemberAddRequest",
    "cluster/member/remove": "MemberRemoveRequest",
    "cluster/member/update": "MemberUpdateRequest",
    "cluster/member/promote": "MemberPromoteRequest",
    "maintenance/alarm": "AlarmRequest",
    "maintenance/status": "StatusRequest",
    "maintenance/defragment": "DefragmentRequest",
    "maintenance/hash": "HashRequest",
    "maintenance/hashkv": "HashKVRequest",
    "maintenance/transfer-leadership": "MoveLeaderRequest",
}
OPERATIONS = {
    "kv/range": "request_range",
    "kv/put": "request_put",
    "kv/deleterange": "request_delete_range",
    "kv/txn": "request_txn",
}
# Compare targets, and the fields with their operands.
TARGETS = {"VERSION": "version", "CREATE": "create_revision", "MOD": "mod_revision", "LEASE": "lease", "VALUE": "value"}
RESULTS = ("EQUAL", "GREATER", "LESS", "NOT_EQUAL")
SORT_TARGETS = ("KEY", "VERSION", "CREATE", "MOD", "VALUE")
SORT_ORDERS = ("NONE", "ASCEND", "DESCEND")
ALL = ("\0", "\0")


def get(key, end="", **options):
    return "kv/range", {"key": key, "range_end": end, **options}


def put(key, value="", **options):
    return "kv/put", {"key": key, "value": value, **options}


def delete(key, end="", **options):
    return "kv/deleterange", {"key": key, "range_end": end, **options}


def txn(*success, compare=(), failure=()):
    """A transaction of calls. It becomes a nested transaction if it is an argument of another one."""
    branches = {"success": success, "failure": failure}
    return "kv/txn", {"compare": list(compare)} | {
        name: [{OPERATIONS[path]: body} for path, body in calls] for name, calls in branches.items()
    }


def when(key, target, result, operand, end=""):
    return {"key": key, "range_end": end, "target": target, "result": result, TARGETS[target]: operand}


def grant(lease, seconds):
    return "lease/grant", {"ID": lease, "TTL": seconds}


def time_to_live(lease):
    return "lease/timetolive", {"ID": lease, "keys": True}


def maintenance(name, **body):
    return f"maintenance/{name}", body


def create(key, end="", **options):
    return {"create_request": {"key": key, "range_end": end, **options}}


def cancel(watch_id):
    return {"cancel_request": {"watch_id": watch_id}}


def watch(*requests):
    return "open", ("watch", requests)


def steps(name, *calls):
    return [(name, call) for call in calls]


SERVER = [
    ("version", ("/version", None)),
    ("health", ("/health", None)),
    ("members", ("cluster/member/list", {})),
    ("members, linearizable", ("cluster/member/list", {"linearizable": True})),
    # migration/test_members.py compares the changes that succeed.
    ("add a member with an invalid URL", ("cluster/member/add", {"peerURLs": ["host"], "isLearner": True})),
    ("remove an unknown member", ("cluster/member/remove", {"ID": 5})),
    ("update an unknown member", ("cluster/member/update", {"ID": 5, "peerURLs": ["http://host:1"]})),
    ("promote a voter", ("cluster/member/promote", {"ID": "member"})),
    ("status", maintenance("status")),
    ("defragment", maintenance("defragment")),
    ("hash", maintenance("hash")),
    ("hash of the keys", maintenance("hashkv", revision="now")),
    ("to the leader", maintenance("transfer-leadership", targetID="member")),
    ("to an unknown member", maintenance("transfer-leadership", targetID=5)),
    ("to no member", maintenance("transfer-leadership")),
]

KEYS = [
    ("one key of an empty store", get("a")),
    ("all keys of an empty store", get(*ALL)),
    ("delete of an absent key", delete("a", prev_kv=True)),
    ("new key", put("a", "1")),
    ("new key, prev_kv", put("b", "2", prev_kv=True)),
    ("existing key, prev_kv", put("a", "3", prev_kv=True)),
    ("same value", put("a", "3")),
    ("empty value", put("c")),
    ("bytes that are not text", put("\xff\0\xfe", "\0\xff\x80")),
    ("ignore_value", put("a", ignore_value=True, prev_kv=True)),
    ("ignore_value, with a value", put("a", "1", ignore_value=True)),
    ("ignore_value of an absent key", put("x", ignore_value=True)),
    ("ignore_lease", put("a", "4", ignore_lease=True)),
    ("ignore_lease, with a lease", put("a", "1", ignore_lease=True, lease=1)),
    ("ignore_lease of an absent key", put("x", "1", ignore_lease=True)),
    ("unknown lease", put("a", "1", lease=404)),
    ("ignore_value of an absent key, unknown lease", put("x", ignore_value=True, lease=404)),
    ("empty key", put("", "1")),
    ("one key", get("a")),
    ("absent key", get("x")),
    ("range without its end", get("a", "c")),
    ("prefix", get("\xff", "\0")),
    ("from a key on", get("b", "\0")),
    ("all keys", get(*ALL)),
    ("end below the start", get("c", "a")),
    ("end equal to the start", get("a", "a")),
    ("empty key", get("")),
    ("empty key with an end", get("", "\0")),
    ("serializable", get("a", serializable=True)),
    ("keys_only", get(*ALL, keys_only=True)),
    ("count_only", get(*ALL, count_only=True)),
    ("count_only with limit and filter", get(*ALL, count_only=True, limit=1, min_mod_revision="now")),
    ("limit below the count", get(*ALL, limit=2)),
    ("limit equal to the count", get(*ALL, limit=4)),
    ("negative limit", get(*ALL, limit=-1)),
    ("current revision", get(*ALL, revision="now")),
    ("future revision", get(*ALL, revision="now+1")),
    ("negative revision", get(*ALL, revision=-1)),
    ("filter by min_mod_revision", get(*ALL, min_mod_revision="now-4")),
    ("filter by max_mod_revision", get(*ALL, max_mod_revision="now-4")),
    ("filter by min_create_revision", get(*ALL, min_create_revision="now-4", limit=1)),
    ("filter by max_create_revision", get(*ALL, max_create_revision="now-4", limit=1)),
    ("filters without a result", get(*ALL, min_mod_revision="now", max_mod_revision="now-1")),
    ("negative filter", get(*ALL, max_mod_revision=-1)),
    *(
        (f"{target} {order}, limit {limit}", get(*ALL, sort_target=target, sort_order=order, limit=limit))
        for target in SORT_TARGETS
        for order in SORT_ORDERS
        for limit in (0, 2)
    ),
    ("unknown sort_order", get(*ALL, sort_order=9)),
    ("past revision", get("a", revision="now-4")),
    ("past revision in a transaction", txn(get("a", revision="now-4"))),
    ("past revision with a limit", get(*ALL, revision="now-4", limit=1)),
    ("first revision", get(*ALL, revision=1)),
    ("compaction of revision 0", ("kv/compaction", {})),
    ("compaction of the first revision", ("kv/compaction", {"revision": 1})),
    ("compaction of the past", ("kv/compaction", {"revision": "now-3", "physical": True})),
    ("oldest revision", get(*ALL, revision="now-3")),
    ("compaction of the future", ("kv/compaction", {"revision": "now+1"})),
    ("compaction of a negative revision", ("kv/compaction", {"revision": -1})),
    ("compaction", ("kv/compaction", {"revision": "now"})),
    ("repeated compaction", ("kv/compaction", {"revision": "now"})),
    ("compacted revision", get("a", revision="now-1")),
    ("compacted revision in a transaction", txn(put("a"), get("a", revision="now-1"))),
    ("negative revision in a transaction", txn(get("a", revision=-1))),
    ("empty key", delete("")),
    ("end below the start", delete("c", "a")),
    ("one key", delete("c")),
    ("range, prev_kv", delete("b", "\0", prev_kv=True)),
    ("after the deletes", get(*ALL)),
    ("deleted key", put("b", "5", prev_kv=True)),
    ("version after a delete", get("b")),
]

TRANSACTIONS = [
    ("empty", txn()),
    ("only a compare", txn(compare=[when("a", "VERSION", "EQUAL", 0)])),
    ("reads only", txn(get("a"), get(*ALL, limit=1), get("x"))),
    ("reads after writes", txn(put("m", "1", prev_kv=True), get("m"), delete("b", prev_kv=True), get(*ALL), get("b"))),
    ("read of the revision before its writes", txn(put("m", "2"), get("m", revision="now"), get("m"))),
    ("one key, sorted by value", txn(delete("x"), get("m", sort_target="VALUE", sort_order="ASCEND"))),
    ("deletes that change nothing", txn(delete("x"), delete("c", "a"), get("a"))),
    ("a delete that changes nothing, then a put", txn(delete("x"), put("m", "3"), delete("x", "y"))),
    ("failure", txn(put("m", "4"), compare=[when("a", "VERSION", "EQUAL", 0)], failure=[get("a"), put("n", "1")])),
    ("two deletes of one key", txn(delete("n"), delete("n"), delete("m", "o", prev_kv=True))),
    ("nested", txn(put("a", "5"), txn(put("b", "6"), txn(get("a"), put("c", "7"))), get(*ALL))),
    ("nested, without operations", txn(txn(), txn(txn()))),
    (
        "nested compares see the state before the transaction",
        txn(put("new", "1"), txn(put("d"), compare=[when("new", "VERSION", "GREATER", 0)], failure=[put("e")])),
    ),
    ("ignore_value of a key that the transaction creates", txn(put("f"), txn(put("g", ignore_value=True)))),
    ("unknown lease after a put", txn(put("f"), put("g", lease=404))),
    ("unknown lease in the other branch", txn(put("f"), failure=[put("g", lease=404)])),
    ("future revision", txn(put("h"), get("a", revision="now+1"))),
    ("future revision in the other branch", txn(get("a"), failure=[get("a", revision="now+1")])),
    ("ignore_value of an absent key, unknown lease", txn(put("x", ignore_value=True, lease=404))),
    ("future revision, unknown lease", txn(get("a", revision="now+1"), put("h", lease=404))),
    ("empty operation", ("kv/txn", {"success": [{}]})),
    ("empty key in a put", txn(put(""))),
    ("empty key in a range", txn(get(""))),
    ("empty key in a delete", txn(failure=[delete("")])),
    ("empty key in a compare", txn(compare=[when("", "VERSION", "EQUAL", 0)])),
    ("ignore_value with a value", txn(txn(put("a", "1", ignore_value=True)))),
    ("ignore_lease with a lease", txn(put("a", ignore_lease=True, lease=1))),
    ("128 operations", txn(*[get("a", count_only=True)] * 128)),
    ("129 operations", txn(*[get("a", count_only=True)] * 129)),
    ("129 operations in the other branch", txn(failure=[get("a")] * 129)),
    ("129 compares", txn(compare=[when("a", "VERSION", "GREATER", 0)] * 129)),
    ("127 operations and one in a nested transaction", txn(*[get("x")] * 126, txn(get("a")))),
    ("too many operations in a nested transaction", txn(*[get("x")] * 126, txn(get("a"), get("a")))),
]

DUPLICATES = [
    ("duplicate: two puts", txn(put("k"), put("k"))),
    ("duplicate: two puts in failure", txn(failure=[put("k"), put("k")])),
    ("duplicate: put, delete", txn(put("k"), delete("k"))),
    ("duplicate: delete of a range, put", txn(delete("a", "z"), put("k"))),
    ("duplicate: put, nested put", txn(put("k"), txn(put("k")))),
    ("duplicate: nested put, delete", txn(txn(put("k")), delete("k"))),
    ("duplicate: delete, nested put", txn(delete("k"), txn(failure=[put("k")]))),
    ("duplicate: put, nested delete", txn(put("k"), txn(failure=[delete("k")]))),
    ("duplicate: puts in two nested transactions", txn(txn(put("k")), txn(failure=[put("k")]))),
    ("duplicate: delete and put in two nested transactions", txn(txn(delete("k")), txn(put("k")))),
    ("allowed: put and delete in two nested transactions", txn(txn(put("k", "1")), txn(delete("k", prev_kv=True)))),
    ("allowed: both branches", txn(put("k"), failure=[put("k")])),
    ("allowed: both branches of a nested transaction", txn(txn(put("k"), failure=[put("k")]))),
    ("allowed: delete and put in the branches of a nested transaction", txn(txn(delete("k"), failure=[put("k")]))),
    ("allowed: put, delete from a key on", txn(put("k", "2", prev_kv=True), delete("j", "\0", prev_kv=True), get("k"))),
    ("allowed: delete from a key on, put", txn(delete("j", "\0"), put("k", "3", prev_kv=True), get("k"))),
    ("allowed: delete of all keys, put", txn(delete(*ALL), put("k", "4", prev_kv=True), get(*ALL))),
    ("allowed: delete of an empty range, put", txn(delete("z", "a"), put("k", "5"))),
    ("after the duplicates", get(*ALL)),
]

COMPARES = [
    ("for the compares", grant(7, 1000)),
    ("for the compares", put("k", "5", lease=7)),
    ("for the compares", put("l", "6", lease=7)),
    *(
        (f"{target} {result} {operand} of {key!r} to {end!r}", txn(compare=[when(key, target, result, operand, end)]))
        for target, operands in {
            "VERSION": (0, 1, 2, 3),
            "CREATE": (0, "now-1", "now"),
            "MOD": (0, "now-1", "now"),
            "LEASE": (0, 7, 8),
            "VALUE": ("", "5", "6"),
        }.items()
        for result in RESULTS
        for operand in operands
        for key, end in (("k", ""), ("k", "\0"), ("x", ""), ("x", "y"))
    ),
    ("operand of another target", txn(compare=[{"key": "k", "target": "MOD", "version": 1, "result": "GREATER"}])),
    ("without an operand", txn(compare=[{"key": "k"}])),
    ("unknown target", txn(compare=[{"key": "k", "target": 9}])),
    ("unknown result", txn(compare=[{"key": "k", "result": 9}])),
    ("one of two is false", txn(compare=[when("k", "LEASE", "EQUAL", 7), when("k", "VERSION", "EQUAL", 0)])),
]

LEASES = [
    ("id drawn by the server", grant(0, 500)),
    ("id drawn by the server", ("lease/revoke", {"ID": "lease"})),
    ("TTL below the minimum", grant(1, 0)),
    ("TTL below the minimum", ("lease/revoke", {"ID": 1})),
    ("negative TTL", grant(1, -5)),
    ("negative TTL", ("lease/revoke", {"ID": 1})),
    ("longest TTL", grant(9, 9_000_000_000)),
    ("too large TTL", grant(1, 9_000_000_001)),
    ("negative id", grant(-8, 2000)),
    ("existing id", grant(7, 1000)),
    ("all", ("lease/leases", {})),
    ("with keys", time_to_live(7)),
    ("without keys", time_to_live(9)),
    ("keys not requested", ("lease/timetolive", {"ID": 7})),
    ("unknown", time_to_live(404)),
    ("renewed", ("lease/keepalive", {"ID": 7})),
    ("unknown", ("lease/keepalive", {"ID": 404})),
    ("two messages", ("lease/keepalive", '{"ID": 404}{"ID": 405}')),
    ("put moves a key to another lease", put("k", "7", lease=9, prev_kv=True)),
    ("ignore_lease keeps the lease", put("k", "8", ignore_lease=True, prev_kv=True)),
    ("put without a lease detaches the key", put("l", "8", prev_kv=True)),
    ("puts in a transaction", txn(put("m", lease=9), txn(put("n", lease=9)))),
    ("delete detaches the key", delete("m")),
    ("after the puts", time_to_live(7)),
    ("after the puts", time_to_live(9)),
    ("without keys uses no revision", ("lease/revoke", {"ID": 7})),
    ("with keys uses one revision", ("lease/revoke", {"ID": 9})),
    ("unknown", ("lease/revoke", {"ID": 404})),
    ("after the revokes", get(*ALL)),
    ("expires", grant(6, 1)),
    ("of a lease that expires", txn(put("o", lease=6), put("p", lease=6))),
    ("expiry", ("sleep", 4)),
    ("after the expiry", get(*ALL)),
    ("after the expiry", time_to_live(6)),
]

NEXT = ("next", "watch")
PROGRESS = {"progress_request": {}}

# No step causes responses of two watches, because their order is undefined.
WATCHES = [
    *steps("one key", watch(create("w")), NEXT, put("w", "1"), NEXT, put("wx"), put("w"), NEXT, delete("w"), NEXT),
    *steps("prev_kv", watch(create("w", "x", prev_kv=True)), NEXT, put("w", "1"), NEXT, put("w", "2"), NEXT),
    *steps("one response for a revision", txn(put("wz"), put("x"), delete("wx"), put("w", "3")), NEXT, delete("w", "x"), NEXT),
    *steps("revoked lease", grant(5, 1000), txn(put("wb", lease=5), put("wa", lease=5)), NEXT, ("lease/revoke", {"ID": 5}), NEXT),
    *steps("put and delete of a new key", txn(put("w", "4"), delete("w", "\0")), NEXT),
    *steps("delete and put of a key", put("w", "5"), NEXT, txn(delete("w", "\0"), put("w", "6")), NEXT),
    *steps("put and delete of a key", txn(put("w", "7"), delete("w", "\0")), NEXT),
    *steps("large message in one chunk", put("w", "v" * 500_000), NEXT, delete("w"), NEXT),
    *steps("NOPUT", watch(create("w", filters=["NOPUT"])), NEXT, put("w"), delete("w"), NEXT),
    *steps("NODELETE", put("w"), watch(create("w", filters=["NODELETE"])), NEXT, delete("w"), put("w"), NEXT),
    *steps("unknown filter", watch(create("w", filters=[9])), NEXT, put("w"), NEXT),
    *steps("from a key on", watch(create("w", "\0", fragment=True)), NEXT, put("v"), put("\xff"), NEXT),
    *steps("empty key", watch(create("")), NEXT, put("w"), put("\0"), NEXT),
    *steps("empty key with an end", watch(create("", "\0")), NEXT, delete("\0"), NEXT),
    *steps("empty range", watch(create("x", "w"), create("w", "w"), create("w")), NEXT, NEXT, NEXT),
    *steps("ids", watch(create("a", watch_id=1), create("b"), create("w"), create("d", watch_id=-7)), *[NEXT] * 4, put("w"), NEXT),
    *steps("duplicate id", watch(create("w", watch_id=3), create("x", watch_id=3)), NEXT, NEXT, put("x"), put("w"), NEXT),
    *steps("cancel", watch(create("w"), create("x"), cancel(0)), NEXT, NEXT, NEXT, put("w"), put("x"), NEXT),
    *steps("id of a canceled watch", watch(create("w", watch_id=3), cancel(3), create("x", watch_id=3)), NEXT, NEXT, NEXT),
    *steps("cancel of an unknown id", watch(create("w"), cancel(9), create("x")), NEXT, NEXT),
    *steps("empty request", watch({}, create("w")), NEXT),
    *steps("progress request", watch(create("w"), PROGRESS), ("next two", "watch")),
    *steps("progress_notify", watch(create("w", progress_notify=True)), NEXT),
    *steps("current revision", put("w", "8"), watch(create("w", start_revision="now", prev_kv=True)), NEXT, NEXT),
    *steps("future revision", watch(create("w", start_revision="now+2")), NEXT, put("w", "9"), put("w", "10"), NEXT),
    *steps("past event", put("x"), watch(create("w", start_revision="now-1")), NEXT, NEXT),
    *steps("before the compaction", put("w", "11"), ("kv/compaction", {"revision": "now", "physical": True})),
    *steps("compacted revision", watch(create("w", start_revision="now-1")), NEXT, NEXT),
    *steps("oldest revision", watch(create("w", start_revision="now", prev_kv=True)), NEXT, NEXT),
    *steps("negative revision", watch(create("w", start_revision=-1)), NEXT),
]

OBSERVED = ("next", "election/observe")
# The key of a caller ends with its lease id in hexadecimal.
LEADER = {"name": "e", "key": "e/1a", "lease": 26}


def lock(lease, name="l"):
    return {"name": name, "lease": lease}


def campaign(lease, value):
    return {"name": "e", "lease": lease, "value": value}


# The watch shows when a waiting call has written its key.
LOCKS = [
    *steps("for the locks", grant(26, 1000), grant(27, 2000), grant(28, 3000), watch(create("l/", "l0")), NEXT),
    *steps("free", ("lock/lock", lock(26)), NEXT),
    *steps("waits", ("open", ("lock/lock", [lock(28)])), NEXT),
    *steps("disconnect deletes the key", ("close", "lock/lock"), NEXT),
    *steps("waits", ("open", ("lock/lock", [lock(27)])), NEXT),
    *steps("unlock", ("lock/unlock", {"key": "l/1a"}), NEXT, ("next", "lock/lock")),
    *steps("absent key", ("lock/unlock", {"key": "l/1a"})),
    *steps("waits", ("open", ("lock/lock", [lock(28)])), NEXT),
    *steps("lease of the owner ends", ("lease/revoke", {"ID": 27}), NEXT, ("next", "lock/lock")),
    *steps("waits", grant(27, 2000), ("open", ("lock/lock", [lock(27)])), NEXT),
    *steps("lease of the waiter ends", ("lease/revoke", {"ID": 27}), NEXT, ("lock/unlock", {"key": "l/1c"}), NEXT),
    *steps("error: lease of the waiter has ended", ("next", "lock/lock")),
    *steps("error: unknown lease", ("lock/lock", lock(404)), ("election/campaign", campaign(404, "1"))),
    *steps("error: empty key", ("lock/unlock", {})),
    *steps("empty name", ("lock/lock", lock(26, ""))),
    *steps("error: no leader", ("election/leader", {"name": "e"})),
    *steps("error: no leader key", ("election/proclaim", {"value": "1"}), ("election/resign", {})),
    *steps("first", watch(create("e/", "e0")), NEXT, ("election/campaign", campaign(26, "1")), NEXT),
    *steps("first", ("election/leader", {"name": "e"}), ("open", ("election/observe", [{"name": "e"}])), OBSERVED),
    *steps("error: wrong revision", ("election/proclaim", {"leader": LEADER | {"rev": "now-1"}, "value": "2"})),
    *steps("wrong revision", ("election/resign", {"leader": LEADER | {"rev": "now-1"}})),
    *steps("new value", ("election/proclaim", {"leader": LEADER | {"rev": "now"}, "value": "2"}), NEXT, OBSERVED),
    *steps("repeated campaign", ("election/campaign", campaign(26, "3")), NEXT, OBSERVED),
    *steps("waits", ("open", ("election/campaign", [campaign(28, "4")])), NEXT, ("election/leader", {"name": "e"})),
    *steps("resign", ("election/resign", {"leader": LEADER | {"rev": "now-3"}}), NEXT, ("next", "election/campaign"), OBSERVED),
    *steps("error: after the resignation", ("election/proclaim", {"leader": LEADER | {"rev": "now-4"}, "value": "5"})),
    *steps("after the locks", get(*ALL), ("lease/revoke", {"ID": 26}), ("lease/revoke", {"ID": 28})),
]

NOSPACE = {"memberID": 4, "alarm": "NOSPACE"}
CORRUPT = {"memberID": 5, "alarm": "CORRUPT"}

ALARMS = [
    ("none", maintenance("alarm")),
    ("no alarm", maintenance("alarm", action="ACTIVATE", memberID="member")),
    ("activate", maintenance("alarm", action="ACTIVATE", **NOSPACE)),
    ("activate again", maintenance("alarm", action="ACTIVATE", **NOSPACE)),
    ("all", maintenance("alarm", action="GET")),
    ("of another member", maintenance("alarm", memberID=5)),
    ("of another type", maintenance("alarm", alarm="CORRUPT")),
    ("NOSPACE", put("a")),
    ("NOSPACE", txn(put("a"), compare=[when("a", "VERSION", "LESS", 0)])),
    ("NOSPACE", txn(get("a"), delete("a"))),
    ("NOSPACE", grant(8, 60)),
    ("NOSPACE", get(*ALL)),
    ("NOSPACE", delete("a")),
    ("NOSPACE", maintenance("status")),
    ("deactivate another one", maintenance("alarm", action="DEACTIVATE", memberID=5, alarm="NOSPACE")),
    ("deactivate", maintenance("alarm", action="DEACTIVATE", **NOSPACE)),
    ("deactivated", maintenance("alarm")),
    ("deactivated", grant(8, 60)),
    ("activate", maintenance("alarm", action="ACTIVATE", **CORRUPT)),
    ("CORRUPT", put("a")),
    ("CORRUPT", delete("a")),
    ("CORRUPT", txn(get("a"), delete("a"))),
    ("CORRUPT", grant(9, 60)),
    ("CORRUPT", ("lease/revoke", {"ID": 8})),
    ("CORRUPT", get(*ALL)),
    ("CORRUPT", txn(get("a"))),
    ("CORRUPT", maintenance("status")),
    ("deactivate", maintenance("alarm", action="DEACTIVATE", **CORRUPT)),
    ("deactivated", ("lease/revoke", {"ID": 8})),
]

GATEWAY = [
    ("numbers as text", ("kv/range", '{"key": "bA==", "limit": "1", "sort_order": 2}')),
    ("names in camel case", ("kv/range", '{"key": "AA==", "rangeEnd": "AA==", "keysOnly": true}')),
    ("unknown field", ("kv/range", '{"key": "bA==", "unknown": [1]}')),
    ("null", ("kv/range", '{"key": "bA==", "range_end": null}')),
    ("no body", ("kv/range", "")),
    ("malformed: not closed", ("kv/range", '{"key": "bA=="')),
    ("malformed: list", ("kv/range", "[]")),
    ("base64 without padding", ("kv/range", '{"key": "bA"}')),
    ("base64 for URLs", ("kv/range", '{"key": "_-8="}')),
    ("malformed: enum in lower case", ("kv/range", '{"key": "bA==", "sort_order": "ascend"}')),
    ("malformed: unknown enum in a comparison", ("kv/txn", '{"compare": [{"key": "bA==", "result": "NOTEQUAL"}]}')),
    ("malformed: fraction", ("kv/range", '{"key": "bA==", "limit": 1.5}')),
    ("malformed: bool as text", ("kv/range", '{"key": "bA==", "keys_only": "true"}')),
    ("old path", ("/v3beta/kv/range", {"key": "l"})),
    ("old path", ("kv/lease/leases", {})),
    ("old path", ("kv/lease/timetolive", {"ID": 404})),
    ("old path", ("kv/lease/revoke", {"ID": 404})),
    ("unknown path", ("kv/unknown", {})),
    ("GET instead of POST", ("kv/range", None)),
]

# The revisions of the two stores differ after some of these calls.
LAST = [
    *steps("first lock", grant(26, 1000), ("lock/lock", lock(26))),
    ("repeated lock", ("lock/lock", lock(26))),
    ("large request", txn(put("a", "v" * (3 << 19)), compare=[when("a", "VERSION", "LESS", 0)])),
    ("long key", put("k" * 9000)),
    ("33 levels", functools.reduce(lambda inner, _: txn(inner), range(32), txn())),
]

# Named calls. The path `sleep` only waits for a number of seconds. `open`, `next` and `close` are methods of
# `Gateway`. `next two` reads two messages in any order: the progress notification of etcd may overtake
# `created`.
FIXED = KEYS + TRANSACTIONS + DUPLICATES + COMPARES + SERVER + LEASES + WATCHES + LOCKS + ALARMS + GATEWAY + AUTH + LAST

# Calls that end the process of etcd 3.5.16. Only Nezha receives them.
CRASHES = [
    ("crash: unknown sort_target", get("a", sort_target=9)),
    ("crash: unknown sort_target in a transaction", txn(get("a", sort_target=9))),
    ("crash: ignore_value after a delete", txn(delete("k", "\0"), put("k", ignore_value=True))),
    ("crash: unknown alarm", maintenance("alarm", action="ACTIVATE", alarm=9)),
    ("crash: unknown action", maintenance("alarm", action=9)),
]


def parse(proto):
    """Returns the fields of each message with their types, and the values of each enum except the default."""
    messages, enums = {}, {}
    for line in re.sub(r"//.*", "", proto).splitlines():
        if found := re.match(r"\s*message (\w+)", line):
            fields = messages[found[1]] = {}
        elif found := re.match(r"\s*enum (\w+)", line):
            values = enums[found[1]] = []
        elif found := re.match(r"\s*(?:repeated )?([\w.]+) (\w+) = \d+;", line):
            fields[found[2]] = found[1]
        elif found := re.match(r"\s*(\w+) = [1-9]\d*;", line):
            values.append(found[1])
    return messages, enums


MESSAGES, ENUMS = parse((ROOT / "proto/schema/nezha/etcd/rpc.proto").read_text())


def settings(message, body):
    """Yields the message, the fields that `body` sets, and its enum values."""
    yield message
    for field, value in body.items():
        kind = MESSAGES[message][field]
        for each in value if isinstance(value, list) else [value]:
            if each or each == {}:
                yield f"{message}.{field}"
            if kind in ENUMS:
                yield f"{kind}.{each}"
            if kind in MESSAGES:
                yield from settings(kind, each)


def never_set(calls):
    """Returns the request messages, fields and enum values of rpc.proto that no call uses."""
    requests = [name for name in MESSAGES if re.search("Request|^Compare$", name)]
    wanted = {*requests, *(f"{name}.{field}" for name in requests for field in MESSAGES[name])}
    wanted |= {f"{enum}.{value}" for enum, values in ENUMS.items() for value in values}
    # The bytes of two snapshots differ. migration/test_conversions.py compares their contents.
    wanted.remove("SnapshotRequest")
    for _, (path, body) in calls:
        path, requests = body if path == "open" else (path, [body])
        for request in requests:
            if path in REQUESTS and isinstance(request, dict):
                wanted -= set(settings(REQUESTS[path], request))
    return sorted(wanted)
