"""Compares Nezha with etcd: the same calls of the etcd API must have the same responses.

Starts one node of each. Sends fixed calls, which use every field of every request, and then random calls. If the responses to
random calls differ, the test searches for the shortest sequence of calls that shows the difference, and prints it.
Finally, random watches must deliver the same events during further random calls.
differences.py lists the differences that are allowed.
"""

import json
import time

import pytest

from clusters import ROOT, Failed
from e2e.etcd.calls import CRASHES, FIXED, KEYS, never_set
from e2e.etcd.differences import Comparison, table
from e2e.etcd.sequences import Generator, replay, shortest
from e2e.etcd.watches import compare_watches
from e2e.servers import Etcd, call_all
from e2e.support import IS_COMPLETE, SEED

pytestmark = [pytest.mark.ci, pytest.mark.needs("etcd")]

# Further differences are usually consequences of the first ones.
PRINTED = 5
RANDOM_CALLS = 30_000 if IS_COMPLETE else 1500
# Number of random calls for each round of random watches.
CALLS_PER_ROUND = 200


def describe(call, body, responses, fields):
    """Describes a difference in a few lines."""
    names = dict.fromkeys(field.removeprefix(call) or "the whole response" for field in fields)
    messages = {"request": body, "etcd": responses[0], "Nezha": responses[1]}
    lines = [f"  {name:<8}{json.dumps(message)[:1500]}" for name, message in messages.items()]
    return "\n".join([f"{call} differs in {', '.join(names)}", *lines])


def is_created(message):
    return "created" in message.get("result", {})


def run_fixed(servers, against_itself):
    """Sends the fixed calls, and returns descriptions of all problems."""
    problems = [f"no fixed call uses {name}" for name in never_set(FIXED)]
    comparison = Comparison(against_itself)

    def check(name, path, body, responses):
        call = f"{path} ({name})"
        if fields := comparison.differing(call, *responses):
            problems.append(describe(call, body, responses, fields))

    def step(name, path, body):
        if path == "sleep":
            time.sleep(body)
        elif path == "open":
            for server in servers:
                server.open(*body)
        elif path == "close":
            for server in servers:
                server.close(body)
        elif path == "next":
            check(name, body, path, [server.next(body) for server in servers])
        elif path == "next two":
            check(name, body, path, [sorted((server.next(body) for _ in range(2)), key=is_created) for server in servers])
        else:
            check(name, path, body, call_all(servers, path, body))

    for name, call in FIXED:
        try:
            step(name, *call)
        except Failed as failure:
            # Further steps would also wait for messages that do not arrive.
            return [f"{name}: {failure}", *problems]
    if not against_itself:
        if table() not in (ROOT / "tests/e2e/etcd/DIFFERENCES.md").read_text():
            problems.append(f"tests/e2e/etcd/DIFFERENCES.md does not contain this table of differences:\n{table()}")
        for name, call in CRASHES:
            check(name, *call, [None, servers[1].call(*call)])
        problems += [f"no call shows this difference: {what}" for what in comparison.unused()]
    return problems


def run_sequence(servers, calls, against_itself):
    """Sends calls to empty stores. Returns the shortest sequence that shows a difference, and its description; or None."""
    found = replay(servers, calls, against_itself)
    if not found:
        return None
    calls = shortest(servers, calls[: found[0]], against_itself)
    # A difference that depends on time may not appear again.
    _, responses, fields = replay(servers, calls, against_itself) or found
    return calls, describe(*calls[-1], responses, fields)


def test_fixed_and_random_calls(start, tested):
    servers, against_itself = [start(Etcd), start(tested)], tested is Etcd
    problems = run_fixed(servers, against_itself)
    assert not problems, "\n".join([f"{len(problems)} problems", *problems[:PRINTED]])
    generator = Generator(SEED)
    if found := run_sequence(servers, [generator.draw() for _ in range(RANDOM_CALLS)], against_itself):
        calls, difference = found
        pytest.fail("\n".join([difference, "Calls that show it:", *map(json.dumps, calls)]))
    print(compare_watches(servers, generator, RANDOM_CALLS // CALLS_PER_ROUND))


class Forgetful(Etcd):
    """An etcd that does not return deleted keys, and whose watches have no previous values."""

    def send(self, path, body):
        if path == "kv/deleterange":
            body = {name: value for name, value in body.items() if name != "prev_kv"}
        super().send(path, body)

    def open(self, path, requests):
        super().open(path, [{"create_request": request["create_request"] | {"prev_kv": False}} for request in requests])


def test_the_comparison_finds_planted_differences(start):
    pair, drawn = [start(Etcd), start(Forgetful)], Generator(seed=1)
    found, _ = run_sequence(pair, [drawn.draw() for _ in range(500)], against_itself=True)
    with pytest.raises(Failed, match=r"differs\n  etcd .*prev_kv"):
        compare_watches(pair, drawn, rounds=1)
    assert [path for path, _ in found] == ["kv/put", "kv/deleterange"]
    assert found[-1][1]["prev_kv"]


def test_fields_that_no_call_sets_are_found():
    missing = never_set(KEYS)
    assert "Compare.version" in missing and "PutRequest.key" not in missing
