"""Random sequences of calls, and the search for the shortest sequence that shows a difference."""

import json
import random
import re

from e2e.etcd.calls import ALL, RESULTS, SORT_ORDERS, SORT_TARGETS, TARGETS, create, delete, get, grant, put, time_to_live, txn, when
from e2e.etcd.differences import Comparison
from e2e.servers import PAST, call_all

KEYS = "abcde"
VALUES = ("", "1", "2", "3")
# Lease ids with their TTLs. No lease expires during a run, and the order of the TTLs defines the order of the
# leases.
LEASES = {1: 10_000, 2: 20_000, 3: 30_000}
# Nested transactions below a transaction.
DEPTH = 2
# Distance of the compacted revision when random watches start. None starts exactly there: see differences.py.
COMPACTED = 15


class Generator:
    """Draws random calls on few keys and leases, so that many calls concern the same ones."""

    def __init__(self, seed):
        self.random = random.Random(seed)

    def draw(self):
        kinds = {self.put: 30, self.get: 20, self.delete: 10, self.txn: 30, self.lease: 10, self.compact: 1}
        return self.random.choices(list(kinds), kinds.values())[0]()

    def some(self, chance, **options):
        """Returns each option with a probability of `chance`."""
        return {name: value for name, value in options.items() if self.random.random() < chance}

    def revision(self):
        return f"now-{self.random.randrange(8)}"

    def keys(self, single):
        """Returns a key and an end: with a probability of `single` for one key, otherwise for a range, which may be empty."""
        pick = self.random.choice
        if self.random.random() < single:
            return pick(KEYS), ""
        return pick([(pick(KEYS), pick(KEYS)), (pick(KEYS), "\0"), ALL])

    def put(self):
        options = self.some(0.2, prev_kv=True, ignore_value=True, ignore_lease=True)
        if "ignore_lease" not in options:
            options |= self.some(0.4, lease=self.random.choice(list(LEASES)))
        value = "" if "ignore_value" in options else self.random.choice(VALUES)
        return put(self.random.choice(KEYS), value, **options)

    def get(self):
        options = self.some(0.2, limit=self.random.randrange(1, 5), keys_only=True, count_only=True, serializable=True)
        names = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
        options |= self.some(0.1, **{name: self.revision() for name in names})
        options |= self.some(0.3, revision=f"now{self.random.randrange(-PAST, 2):+}")
        if self.random.random() < 0.4:
            # Not NONE: see `smaller`.
            order = self.random.choice(SORT_ORDERS[1:])
            options |= {"sort_target": self.random.choice(SORT_TARGETS), "sort_order": order}
        return get(*self.keys(0.3), **options)

    def compact(self):
        return "kv/compaction", {"revision": f"now{self.random.randrange(-PAST, 2):+}"}

    def delete(self):
        return delete(*self.keys(0.8), **self.some(0.5, prev_kv=True))

    def compare(self):
        target = self.random.choice(list(TARGETS))
        operands = {"VERSION": range(4), "LEASE": range(4), "VALUE": VALUES}.get(target) or (0, self.revision())
        key, end = self.keys(0.7)
        return when(key, target, self.random.choice(RESULTS), self.random.choice(operands), end)

    def txn(self):
        while True:
            path, body = self.nested(DEPTH)
            text = json.dumps(body)
            # etcd 3.5.16 crashes if a transaction deletes a key and then puts it with ignore_value or
            # ignore_lease.
            if "ignore_" not in text or not re.search(r'delete_range": {"key": "[^"]*", "range_end": "\\u0000"', text):
                return path, body

    def nested(self, depth):
        kinds = [self.put, self.put, self.get, self.delete] + [lambda: self.nested(depth - 1)] * min(depth, 1) * 2
        success, failure = ([self.random.choice(kinds)() for _ in range(self.random.randrange(4))] for _ in range(2))
        return txn(*success, compare=[self.compare() for _ in range(self.random.randrange(3))], failure=failure)

    def watch(self):
        key, end = self.keys(0.3)
        start = self.random.choice([distance for distance in range(-PAST, 5) if distance != -COMPACTED])
        options = self.some(0.5, prev_kv=True, start_revision=f"now{start:+}")
        options |= self.some(0.3, filters=[self.random.choice(["NOPUT", "NODELETE"])])
        return create(key, end, **options)

    def lease(self):
        lease = self.random.choice(list(LEASES))
        calls = [grant(lease, LEASES[lease])] * 3 + [time_to_live(lease), ("lease/leases", {})]
        return self.random.choice([*calls, ("lease/keepalive", {"ID": lease}), ("lease/revoke", {"ID": lease})])


def replay(servers, calls, against_itself):
    """Sends calls to empty stores until the responses differ.

    Returns the number of calls that it sent, the last responses, and the fields in which they differ; or None.
    """
    for server in servers:
        server.reset()
    comparison = Comparison(against_itself)
    for number, (path, body) in enumerate(calls, 1):
        responses = call_all(servers, path, body)
        if fields := comparison.differing(path, *responses):
            return number, responses, fields
    return None


def smaller(body):
    """Yields copies of a request without one of its fields or list elements."""
    for name in body if isinstance(body, dict) else range(len(body)):
        # etcd 3.5 applies the limit too early if there is no order.
        if name != "sort_order":
            copy = body.copy()
            del copy[name]
            yield copy
        if isinstance(body[name], (dict, list)):
            for part in smaller(body[name]):
                copy = body.copy()
                copy[name] = part
                yield copy


def shortest(servers, calls, against_itself):
    """Removes calls, then parts of their requests, as long as the responses still differ."""

    def shorter(attempts):
        """Returns the first attempt that shows a difference, up to this difference."""
        for attempt in attempts:
            if found := replay(servers, attempt, against_itself):
                return attempt[: found[0]]
        return None

    before = calls
    size = len(calls) // 2
    while size:
        start = 0
        while start < len(calls):
            if found := shorter([calls[:start] + calls[start + size:]]):
                calls = found
            else:
                start += size
        size //= 2
    number = 0
    while number < len(calls):
        path, body = calls[number]
        if found := shorter(calls[:number] + [(path, part)] + calls[number + 1:] for part in smaller(body)):
            calls = found
        else:
            number += 1
    # Smaller requests may need fewer calls before them.
    return calls if calls == before else shortest(servers, calls, against_itself)
