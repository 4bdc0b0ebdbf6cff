#!/usr/bin/env python3
"""Installs deploy/kubernetes on a real node, and upgrades, drains, kills or scales the pods while clients write. Needs root.

Each case has a new node, and ends with a check of the members, every acknowledged write, and the replicas. It writes its
figures to target/test/pods/CASE.json. By default, the script runs one case, which NEZHA_SEED determines. NEZHA_BIN_DIR is the
directory of kvd and kvctl (default: target/release).
"""

import argparse
import json
import os
import pathlib
import random
import sys
import time
import traceback

sys.dont_write_bytecode = True
sys.path[0] = str(pathlib.Path(__file__).resolve().parents[1])

from client import ROOT, Failed, run_script
from node.cluster import RealCluster
from node.isolation import is_isolated, run_isolated
from pods.cases import CASES
from pods.installation import Installation

RESULTS = ROOT / "target/test/pods"


def description(name):
    return CASES[name].__doc__.splitlines()[0]


def run_case(name, seed):
    """Runs inside the namespaces of the node. Returns whether the case has passed."""
    result = RESULTS / f"{name}.json"
    result.unlink(missing_ok=True)
    cluster, nezha = RealCluster(), None
    try:
        began = time.monotonic()
        cluster.start()
        started = time.monotonic()
        nezha = Installation(cluster)
        nezha.install()
        print(f"  start of the node: {started - began:.1f} s, installation: {time.monotonic() - started:.1f} s", flush=True)
        CASES[name](nezha, random.Random(seed))
        nezha.verify()
        # Two members of the outer cluster would hide the crash of the third.
        cluster.store.statuses()
    except Exception as error:
        if nezha:
            nezha.diagnose()
        cluster.save_logs(RESULTS / name)
        print(f"error: {error}" if isinstance(error, Failed) else traceback.format_exc())
        return False
    writes = len(nezha.ledger.keys())
    print(f"  all {writes} acknowledged writes are stored, and the {len(nezha.ids)} replicas are equal")
    RESULTS.mkdir(parents=True, exist_ok=True)
    result.write_text(json.dumps({"case": name, "seed": seed, "acknowledged_writes": writes, "steps": nezha.steps}) + "\n")
    return True


def choose(seed):
    """Returns the names of the cases that the command line selects."""
    names = "".join(f"\n  {name:<22}{description(name)}" for name in CASES)
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"cases:{names}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--all", action="store_true", help="run all cases")
    choice.add_argument("--only", metavar="NAME,...", help="run these cases")
    options = parser.parse_args()
    if not options.only:
        # `make test-all` divides the cases between its jobs.
        shard, shards = map(int, os.environ.get("NEZHA_SHARD", "0/1").split("/"))
        return list(CASES)[shard::shards] if options.all else [random.Random(seed).choice(list(CASES))]
    if unknown := set(options.only.split(",")) - set(CASES):
        parser.error(f"unknown case {', '.join(sorted(unknown))}; --help lists the cases")
    return options.only.split(",")


def main():
    seed = int(os.environ.setdefault("NEZHA_SEED", str(random.randrange(1 << 32))))
    names = choose(seed)
    if is_isolated():
        sys.exit(0 if run_case(*names, seed) else 1)
    print(f"seed {seed}: {len(names)} of {len(CASES)} cases")
    failed = 0
    for name in names:
        print(f"{name}: {description(name)}", flush=True)
        began = time.monotonic()
        code = run_isolated(["--only", name])
        replay = f" (replay: NEZHA_SEED={seed} tests/e2e/kubernetes/pods/test_pods.py --only {name})" if code else ""
        print(f"{'FAILED' if code else 'passed'} {time.monotonic() - began:5.1f} s  {name}{replay}", flush=True)
        failed += code != 0
    print(f"{len(names) - failed} passed, {failed} failed")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    run_script(main)
