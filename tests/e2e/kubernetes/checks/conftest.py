#!/usr/bin/env python3
"""Runs a Kubernetes control plane on three members of Nezha or etcd, and checks what operators rely on.

By default, the script runs the mandatory checks and a random selection of the others, in two minutes. NEZHA_SEED determines
the selection. As root, it runs in its own network namespace and keeps all files in memory. Nezha runs with certificates
and with authentication.
"""

import argparse
import importlib
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import time
import traceback

sys.dont_write_bytecode = True

from checks import CHECKS
from client import ROOT, Failed, run_script
from servers import Cluster, SecureNezha, install_kubernetes, raise_priority

# The modules in checks/, in the order in which they run.
GROUPS = ["start", "objects", "lists", "watches", "workloads", "overrides", "expiry", "restarts", "faults", "restore"]
# Limit for the sum of the estimated durations of the selected checks.
SELECTION_SECONDS = 115
LOGS = ROOT / "target/test/kubernetes"
APISERVER_OPTIONS = {
    "etcd_compaction_interval": "30s",
    "event_ttl": "15s",
    # The API server reads and watches PodTemplates directly in the store, and all other kinds through its
    # watch cache.
    "watch_cache_sizes": "podtemplates#0",
    "delete_collection_workers": 8,
}


def with_prerequisites(checks):
    """Adds the checks that start the cluster or that the given ones need. Returns all of them in their order."""
    needed = {check.needs for check in checks}
    return [check for check in CHECKS if check in checks or check.function in needed or check.group == "start"]


def select(seed):
    selected = with_prerequisites([check for check in CHECKS if check.mandatory])
    for check in random.Random(seed).sample(CHECKS, len(CHECKS)):
        extended = with_prerequisites([*selected, check])
        if sum(each.seconds for each in extended) <= SELECTION_SECONDS:
            selected = extended
    return selected


def run_checks(cluster, checks):
    """Prints one line for each check, and returns the numbers of passed and failed checks."""
    passed = failed = 0
    for check in checks:
        began = time.monotonic()
        try:
            result, details = "passed", check.function(cluster)
            # Two members would hide the crash of the third.
            cluster.store.statuses()
            passed += 1
        except Exception as error:
            result, details = "FAILED", error if isinstance(error, Failed) else traceback.format_exc()
            failed += 1
        line = f"{result} {time.monotonic() - began:5.1f} s  {check.group}/{check.name}: {check.function.__doc__.splitlines()[0]}"
        print(f"{line} [{details}]" if details else line, flush=True)
        if failed and check.group == "start":
            break
    return passed, failed


def parse():
    for group in GROUPS:
        importlib.import_module(f"checks.{group}")
    names = "".join(f"\n  {group:<11}{' '.join(check.name for check in CHECKS if check.group == group)}" for group in GROUPS)
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"groups and checks:{names}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--server", default=ROOT / "target/release/kvd", help="kvd, or etcd 3.5.13 or newer [default: %(default)s]")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--all", action="store_true", help="run all checks")
    choice.add_argument("--only", metavar="NAME,...", help="run these groups or checks, and their prerequisites")
    options = parser.parse_args()
    options.only = set(options.only.split(",")) if options.only else set()
    if unknown := options.only - {*GROUPS, *(check.name for check in CHECKS)}:
        parser.error(f"unknown group or check {', '.join(sorted(unknown))}; --help lists them")
    return options


def choose(options):
    if options.all:
        return CHECKS
    if options.only:
        return with_prerequisites([check for check in CHECKS if options.only & {check.group, check.name}])
    seed = int(os.environ.get("NEZHA_SEED", random.randrange(1 << 32)))
    checks = select(seed)
    print(f"seed {seed}: {len(checks)} of {len(CHECKS)} checks (replay: NEZHA_SEED={seed} tests/e2e/kubernetes/checks/conftest.py)", flush=True)
    return checks


def main():
    options = parse()
    install_kubernetes()
    isolate = ROOT / "tests/isolate.sh"
    # The checks also work without namespaces, on free ports.
    if os.getppid() != 1 and subprocess.run([isolate, "true"], capture_output=True).returncode == 0:
        os.execv(isolate, [isolate, sys.executable, *sys.argv])
    checks = choose(options)
    began = time.monotonic()
    directory = pathlib.Path(tempfile.mkdtemp())
    with Cluster(options.server, directory, SecureNezha, **APISERVER_OPTIONS) as cluster:
        cluster.store.join = raise_priority
        passed, failed = run_checks(cluster, checks)
        if failed:
            cluster.save_logs(LOGS)
    print(f"{passed} passed, {failed} failed, {len(checks) - passed - failed} not run, in {time.monotonic() - began:.0f} s")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    run_script(main)
