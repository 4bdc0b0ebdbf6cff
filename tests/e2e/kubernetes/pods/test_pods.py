"""Installs deploy/kubernetes on a real node, and upgrades, drains, kills or scales the pods while clients write. Needs root.

Each case has a new node, and ends with a check of the members, every acknowledged write, and the replicas.
"""

import random
import time

import pytest

from clusters import ROOT
from e2e.kubernetes.node.cluster import RealCluster
from e2e.kubernetes.node.isolation import is_isolated, run_isolated
from e2e.kubernetes.pods.cases import CASES
from e2e.kubernetes.pods.installation import Installation
from e2e.support import SEED

pytestmark = pytest.mark.needs("root", "containerd", "iptables", "target/kubernetes/bin/kubectl", "target/seaweedfs/bin/weed")

PYTEST_OPTIONS = ["-p", "no:cacheprovider", "--quiet", "--capture=no", "--tb=short"]
LOGS = ROOT / "target/test/pods"


@pytest.mark.parametrize("name", CASES)
def test_case(request, name):
    if not is_isolated():
        # This test runs again, alone in the namespaces of a new node.
        assert run_isolated(["-m", "pytest", *PYTEST_OPTIONS, f"{__file__}::{request.node.name}"]) == 0
        return
    cluster, nezha = RealCluster(), None
    try:
        began = time.monotonic()
        cluster.start()
        started = time.monotonic()
        nezha = Installation(cluster)
        nezha.install()
        print(f"  start of the node: {started - began:.1f} s, installation: {time.monotonic() - started:.1f} s", flush=True)
        CASES[name](nezha, random.Random(SEED))
        nezha.verify()
        # Two members of the outer cluster would hide the crash of the third.
        cluster.store.statuses()
    except Exception:
        if nezha:
            nezha.diagnose()
        cluster.save_logs(LOGS / name)
        raise
    writes = len(nezha.ledger.keys())
    print(f"  all {writes} acknowledged writes are stored, and the {len(nezha.ids)} replicas are equal")
