"""A cluster answers correctly during faults, and the harness notices if it does not."""

import pytest

from e2e.faults.harness import NEEDS, harness
from e2e.support import KVD

pytestmark = NEEDS
# The control run of `nezha-jepsen bugs` has no history.
CLUSTER = ["--quiet", "--tls", "--kvd", KVD, "--kvd-option=--history=on", "--kvd-option=--history-bytes-max=16MiB"]
# Seed, seconds and faults. Add each run that has found a bug.
FIXED_RUNS = [
    (1, 45, "kill,partition,power-cut,older-copy,remove-live,log-output"),
]


@pytest.mark.ci
@pytest.mark.parametrize("seed, seconds, faults", FIXED_RUNS)
def test_a_fixed_run(seed, seconds, faults):
    harness("run", *CLUSTER, f"--seconds={seconds}", "--only", faults, seed=seed)


def test_deadlines_with_a_wrong_clock():
    harness("run", *CLUSTER, "--seconds=90", "--workload=ttl,register")


def test_all_faults():
    harness("run", *CLUSTER, "--seconds=300")


@pytest.mark.ci
def test_an_acknowledgement_before_the_sync_is_found():
    harness("bugs", "--only=ack-before-fsync")


def test_all_planted_bugs_are_found():
    harness("bugs")
