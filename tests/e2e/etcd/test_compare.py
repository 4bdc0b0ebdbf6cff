#!/usr/bin/env python3
"""Compares Nezha with etcd: the same calls of the etcd API must have the same responses.

Starts one node of each. Sends fixed calls, which use every field of every request, and then random calls. If the responses to
random calls differ, the script searches for the shortest sequence of calls that shows the difference, and prints it.
Finally, random watches must deliver the same events during further random calls.
differences.py lists the differences that are allowed.
"""

import argparse
import json
import pathlib
import random
import sys
import time

from calls import CRASHES, FIXED, never_set
from differences import Comparison, table
from sequences import Generator, replay, shortest
from servers import ROOT, Etcd, Nezha, call_all, clusters, find_etcd, start
from watches import compare_watches

# Further differences are usually consequences of the first ones.
PRINTED = 5
# Number of --calls for each round of random watches.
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
        except clusters.Failed as failure:
            # Further steps would also wait for messages that do not arrive.
            return [f"{name}: {failure}", *problems]
    if not against_itself:
        if table() not in (ROOT / "docs/using/etcd.md").read_text():
            problems.append("docs/using/etcd.md does not contain the table of differences; --table prints it")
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


def parse():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--kvd", default=ROOT / "target/release/kvd", type=pathlib.Path, help="kvd binary (%(default)s)")
    add("--etcd", help="etcd binary (default: from Debian 13)")
    add("--against-itself", action="store_true", help="compare etcd with a second etcd, to test this script")
    add("--seed", type=int, default=random.randrange(1 << 32), help="seed of the random calls (default: random)")
    add("--calls", type=int, default=2000, help="number of random calls (%(default)s)")
    add("--replay", type=argparse.FileType(), metavar="FILE", help="send only the calls in FILE: [PATH, BODY] in each line")
    add("--table", action="store_true", help="print the allowed differences as a Markdown table, and exit")
    options = parser.parse_args()
    if not (options.table or options.against_itself or options.kvd.exists()):
        parser.error(f"{options.kvd} not found; build it with: make build")
    return options


def run(options):
    """Runs the comparison. Returns whether it found a problem."""
    etcd = (Etcd, options.etcd or find_etcd())
    second = etcd if options.against_itself else (Nezha, options.kvd.resolve())
    problems = []
    with start(etcd, second) as servers:
        if options.replay:
            calls = [json.loads(line) for line in options.replay]
        else:
            problems = run_fixed(servers, options.against_itself)
            print(f"{len(FIXED)} fixed calls: {len(problems)} problems", *problems[:PRINTED], sep="\n", flush=True)
            generator = Generator(options.seed)
            calls = [generator.draw() for _ in range(options.calls)]
        found = run_sequence(servers, calls, options.against_itself)
        print(f"{len(calls)} {'calls' if options.replay else f'random calls, --seed {options.seed}'}: ", end="")
        if found:
            calls, difference = found
            print(f"{difference}\nCalls that show it, for --replay:", *map(json.dumps, calls), sep="\n")
        else:
            print("no difference", flush=True)
        if not (found or options.replay):
            print(compare_watches(servers, generator, max(1, options.calls // CALLS_PER_ROUND)))
    return bool(problems or found)


def main():
    options = parse()
    if options.table:
        print(table())
        return
    try:
        sys.exit(run(options))
    except clusters.Failed as failure:
        sys.exit(f"failed: {failure}")


if __name__ == "__main__":
    main()
