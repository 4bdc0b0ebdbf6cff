"""The differences between etcd and Nezha that the comparison allows, each with its reason."""

import dataclasses
import functools
import re
from collections.abc import Callable


def positive(etcd, nezha):
    """Accepts any two positive numbers of one JSON type."""
    return type(etcd) is type(nezha) and all(re.fullmatch(r"[1-9]\d*", str(value)) for value in (etcd, nezha))


def refusal(text, status=400):
    """Accepts an error of Nezha with this text, whatever the response of etcd is."""
    return lambda _, nezha: (nezha["http_status"], nezha.get("error")) == (status, f"etcdserver: {text}")


@dataclasses.dataclass(frozen=True)
class Difference:
    """An allowed difference.

    `field` is a regular expression for the end of the names of the fields that it concerns. Such a name contains the path, the
    name of the call in brackets, and the fields of the response: `kv/put (new key).header.raft_term`. Without the last part,
    it means the whole response.
    `accepts` checks the values of etcd and Nezha. Without it, each value of etcd must always correspond to the same value of Nezha.
    """

    what: str
    etcd: str
    nezha: str
    reason: str
    field: str
    accepts: Callable = None


DIFFERENCES = [
    Difference(
        "`cluster_id`, ids of members",
        "hashes of the peer URLs",
        "other numbers",
        "Ids belong to one cluster.",
        r"\.(cluster_id|member_id|memberID|members\.ID)|maintenance/status.*\.leader",
    ),
    Difference(
        "Lease ids that the server chooses",
        "random",
        "other random ids",
        "Clients can only rely on their uniqueness.",
        r"drawn by the server\)\.ID",
    ),
    Difference(
        "`raft_term`, `raftTerm`, `raftIndex`, `raftAppliedIndex`",
        "positions in its Raft log",
        "other numbers, from its own Raft log",
        "The logs contain different entries besides the writes.",
        r"\.(raft_term|raftTerm|raftIndex|raftAppliedIndex)",
        positive,
    ),
    Difference(
        "`version` in Status, `etcdserver` in `/version`",
        "its own version",
        "always 3.5.24",
        "Clients choose paths and features by this version.",
        r"maintenance/status.*\.version|\.etcdserver",
        lambda *versions: all(re.fullmatch(r"3\.5\.\d+", version) for version in versions),
    ),
    Difference(
        "`dbSize`, `dbSizeInUse`",
        "size of its bbolt file",
        "size of its files",
        "The storage engines differ.",
        r"\.dbSize(InUse)?",
        positive,
    ),
    Difference(
        "`downgradeInfo` in Status",
        "not in version 3.5",
        "present and empty",
        "Later versions of etcd have this field.",
        r"\.downgradeInfo",
        lambda _, nezha: nezha == {},
    ),
    Difference(
        "`hash`",
        "hash of its bbolt file",
        "hash of keys, values and history",
        "Clients compare hashes only between members of one cluster.",
        r"\.hash",
        positive,
    ),
    Difference(
        "`/v3/maintenance/hashkv`",
        "not in version 3.5",
        "yes",
        "Later versions of etcd have this path.",
        r"maintenance/hashkv \(.*\)",
        lambda _, nezha: nezha.keys() == {"http_status", "header", "hash", "compact_revision", "hash_revision"},
    ),
    Difference(
        "Remaining `TTL` of a lease",
        "whole seconds",
        "may differ by 1 s",
        "Two servers never start a lease at exactly the same time.",
        r"lease/timetolive.*\.TTL",
        lambda etcd, nezha: abs(int(etcd) - int(nezha)) <= 1,
    ),
    Difference(
        "`keys` of a lease",
        "in random order",
        "in the order of the keys",
        "The API defines no order.",
        r"lease/timetolive.*\.keys",
        lambda etcd, nezha: sorted(etcd) == sorted(nezha),
    ),
    Difference(
        "Unknown number in `sort_order` or `sort_target`",
        "version 3.5.16 ignores the order, and crashes because of the target",
        "refused with `invalid sort option`",
        "Later versions of etcd do so, too.",
        r"\((crash: )?unknown sort_.*\)",
        refusal("invalid sort option"),
    ),
    Difference(
        "Unknown number in `action` or `alarm`; `ignore_value` after a delete of the key in the same transaction",
        "version 3.5.16 crashes",
        "a response or an error",
        "A bug of etcd.",
        r"\(crash: .*\)",
        lambda _, nezha: nezha["http_status"] in (200, 400, 501),
    ),
    Difference(
        "Size of a request",
        "up to 1.5 MiB",
        "limited by the size of a value; in a transaction, up to 64 MiB",
        "Nezha is made for large values.",
        r"\(large request\)",
        lambda etcd, nezha: (etcd["http_status"], nezha["http_status"]) == (400, 200),
    ),
    Difference(
        "Size of a key",
        "limited only by the size of a request",
        "up to 8 KiB",
        "The index is made for short keys.",
        r"kv/put \(long key\)",
        lambda _, nezha: nezha["http_status"] == 400,
    ),
    Difference(
        "Nested transactions",
        "limited only by the length of lists",
        "up to 32 levels, and 30,000 operations in total",
        "A transaction delays all others.",
        r"\(33 levels\)",
        refusal("too many operations in txn request"),
    ),
    Difference(
        "Watch: `header.revision` of a response with past events",
        "the current revision",
        "the revision of the last event; the revisions may also be grouped differently",
        "A client that resumes after the revision in the header must not miss an event.",
        r"watch \(past event\)\.result\.header\.revision",
        lambda etcd, nezha: int(etcd) - int(nezha) in (0, 1),
    ),
    Difference(
        "Watch: `header.revision` of a response with `compact_revision`",
        "0",
        "the current revision",
        "Clients read only `compact_revision`.",
        r"watch \(compacted revision\)\.result\.header\.revision",
        lambda etcd, nezha: nezha is not None and etcd in (None, nezha),
    ),
    Difference(
        "Watch: `prev_kv` of an event at the compacted revision",
        "missing",
        "present",
        "Kubernetes ends a watch if it is missing.",
        r"watch \(oldest revision\)\.result\.events\.prev_kv",
        lambda etcd, nezha: etcd is None and "value" in nezha,
    ),
    Difference(
        "Watch: `prev_kv` of a delete, after a put of the key in the same transaction",
        "the key before the transaction",
        "the key after the put",
        "The response to the delete has the same `prev_kv`.",
        r"watch \(put and delete of a (new )?key\)\.result\.events\.prev_kv",
        lambda etcd, nezha: etcd == nezha or nezha["value"] in ("NA==", "Nw=="),
    ),
    Difference(
        "Watch: negative `start_revision`",
        "version 3.5.16 creates the watch, and then cancels it as compacted",
        "refused with `required revision has been compacted`",
        "Later versions of etcd do so, too.",
        r"watch \(negative revision\)",
        lambda _, nezha: nezha["result"]["created"] and nezha["result"]["cancel_reason"].endswith("has been compacted"),
    ),
    Difference(
        "Locks and elections: code of an error that KV and Lease also have",
        "UNKNOWN",
        "the same code as in KV and Lease",
        "Clients can then distinguish the errors that allow a retry.",
        r"\(error: (unknown lease|empty key)\)\.(http_status|code)",
        lambda etcd, nezha: (etcd, nezha) in [(500, 400), (500, 404), (2, 3), (2, 5)],
    ),
    Difference(
        "Lock: the lease of a waiting caller ends",
        "`mutex: session is expired`",
        "`requested lease not found`",
        "The error is the same if the lease ends before the call.",
        r"\(error: lease of the waiter has ended\)",
        refusal("requested lease not found", 404),
    ),
    Difference(
        "Lock, Campaign: repeated call with the same lease",
        "keeps the key, unless its value changes",
        "writes the key again, which uses a revision",
        "If the earlier call ends late, it must not delete the key of the new one.",
        r"lock/lock \(repeated lock\)\.header\.revision",
        lambda etcd, nezha: int(nezha) == int(etcd) + 1,
    ),
    Difference(
        "Campaign: `header.revision`",
        "the revision at the start of the call",
        "the revision at which the caller is the leader",
        "Lock returns this revision in etcd, too.",
        r"election/campaign \((repeated campaign|resign)\)\.header\.revision",
        lambda etcd, nezha: int(nezha) == int(etcd) + 1,
    ),
    Difference(
        "Auth: `token`",
        "a random text, or a JWT",
        "a signed text that is not a JWT",
        "Each member accepts it, also after a restart.",
        r"\.token",
        lambda *tokens: all(tokens),
    ),
    Difference(
        "Auth: `authRevision`",
        "does not count AuthEnable",
        "counts it",
        "Tokens from before this revision are invalid.",
        r"\.authRevision",
        lambda etcd, nezha: int(nezha) - int(etcd) in (0, 1),
    ),
    Difference(
        "Auth: AuthStatus without a user",
        "refused by version 3.5.16",
        "allowed",
        "Later versions of etcd allow it, too.",
        r"auth/status \(no user\)",
        lambda _, nezha: nezha["enabled"],
    ),
    Difference(
        "Auth: RoleGet of the role root",
        "version 3.5.16 lists only granted permissions",
        "lists all keys",
        "Later versions of etcd do so, too.",
        r"auth/role/get \(root\)\.perm",
        lambda _, nezha: nezha == [{"permType": "READWRITE", "range_end": "AA=="}],
    ),
    Difference(
        "Auth: login of a user without a password",
        "an error of its own",
        "the same error as for a wrong password",
        "The error must not show which users exist.",
        r"\(user without a password\)",
        refusal("authentication failed, invalid user ID or password"),
    ),
    Difference(
        "Auth: MemberList and calls about leases without a user",
        "allowed by version 3.5.16",
        "refused with `user name is empty`",
        "CVE-2026-33413 of etcd.",
        r"\(open without a user\)",
        refusal("user name is empty"),
    ),
    Difference(
        "Auth: nested transactions, `prev_kv` and lease of a put in a transaction, Compact",
        "not checked by version 3.5.16",
        "refused without the permission",
        "CVE-2026-33343, CVE-2026-44283 and CVE-2026-33413 of etcd.",
        r"\(unchecked\)",
        refusal("permission denied", 403),
    ),
    Difference(
        "Auth: watch of all keys from a key on",
        "version 3.5.16 checks only this key",
        "checks the whole range",
        "GHSA-xg4h-6gfc-h4m8 of etcd.",
        r"watch \(all keys from a readable one\)",
        lambda _, nezha: nezha["result"]["cancel_reason"].endswith("permission denied"),
    ),
    Difference(
        "JSON: unknown name of an enum",
        "ignored by the package of Debian 13",
        "refused",
        "Otherwise, a misspelled `sort_order` would be ignored. Other builds of version 3.5 refuse it, too.",
        r"\(malformed: (enum in lower case|unknown enum in a comparison)\)",
        lambda _, nezha: nezha["http_status"] == 400,
    ),
    Difference(
        "JSON: GET instead of POST",
        "status 501 in the package of Debian 13",
        "status 405",
        "Other builds of version 3.5 return 405, too.",
        r"\(GET instead of POST\)",
        lambda etcd, nezha: (etcd["http_status"], nezha["http_status"]) == (501, 405),
    ),
    Difference(
        "JSON: error text for a malformed request",
        "text of Go's parser",
        "another text with the same code",
        "The parsers differ.",
        r"\(malformed: .*\)\.(error|message)",
        lambda _, nezha: bool(nezha),
    ),
    Difference(
        "JSON: unknown path",
        "status 404 with a text",
        "status 501 with an error in JSON",
        "Clients of gRPC receive the same code.",
        r"\(unknown path\)",
        lambda _, nezha: nezha["http_status"] == 501 and "error" in nezha,
    ),
    Difference(
        "JSON: field `error`",
        "not in the package of Debian 13",
        "the same text as `message`",
        "Other builds of version 3.5 have it, and clients read it.",
        r"\.error",
        lambda etcd, nezha: etcd == nezha or etcd is None and bool(nezha),
    ),
]


@functools.cache
def find(field):
    return next((entry for entry in DIFFERENCES if re.search(f"({entry.field})$", field)), None)


class Comparison:
    """Compares responses. If etcd is compared with itself, they may also be equal where those of Nezha must differ."""

    def __init__(self, against_itself):
        self.against_itself = against_itself
        self.used = set()
        self.pairs = {}

    def differing(self, field, etcd, nezha):
        """Returns the fields in which two responses differ although no entry of DIFFERENCES allows it."""
        if entry := find(field):
            self.used.add(entry)
            if self.accepted(entry, etcd, nezha):
                return []
            if not self.against_itself:
                return [field]
        if isinstance(etcd, dict) and isinstance(nezha, dict):
            # Some clients compare the text of a response.
            if [name for name in etcd if name in nezha] != [name for name in nezha if name in etcd]:
                return [f"{field}, order of its fields"]
            parts = [(f"{field}.{name}", etcd.get(name), nezha.get(name)) for name in etcd | nezha]
        elif isinstance(etcd, list) and isinstance(nezha, list) and len(etcd) == len(nezha):
            parts = [(field, *pair) for pair in zip(etcd, nezha)]
        else:
            return [] if etcd == nezha else [field]
        return [found for part in parts for found in self.differing(*part)]

    def accepted(self, entry, etcd, nezha):
        if not entry.accepts:
            return nezha is not None and self.pairs.setdefault(etcd, nezha) == nezha
        try:
            return entry.accepts(etcd, nezha)
        except (KeyError, TypeError, ValueError):
            # One of the values, or a field in it, is missing.
            return False

    def unused(self):
        return [entry.what for entry in DIFFERENCES if entry not in self.used]


def table():
    """Returns DIFFERENCES as a Markdown table."""
    rows = [(entry.what, entry.etcd, entry.nezha, entry.reason) for entry in DIFFERENCES]
    return "\n".join(f"| {' | '.join(row)} |" for row in [("What", "etcd", "Nezha", "Reason"), ("---",) * 4, *rows])
