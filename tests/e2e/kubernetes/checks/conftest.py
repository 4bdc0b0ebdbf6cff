"""Runs a Kubernetes control plane on three members of Nezha or etcd, and checks what operators rely on.

The tests share one control plane. Nezha runs with certificates and with authentication. Inside tests/isolate.sh, all files
are in memory.
"""

import pathlib
import tempfile

import pytest

from clusters import ROOT
from e2e.kubernetes.servers import Cluster, SecureNezha, install_kubernetes, raise_priority
from e2e.support import on_failure

FOLDER = pathlib.Path(__file__).parent
# The modules of this folder, in the order in which they run.
GROUPS = ["start", "objects", "lists", "watches", "workloads", "overrides", "expiry", "restarts", "faults", "restore"]
LOGS = ROOT / "target/test/kubernetes"
APISERVER_OPTIONS = {
    "etcd_compaction_interval": "30s",
    "event_ttl": "15s",
    # The API server reads and watches PodTemplates directly in the store, and all other kinds through its
    # watch cache.
    "watch_cache_sizes": "podtemplates#0",
    "delete_collection_workers": 8,
}


def group_of(item):
    return item.path.stem.removeprefix("test_")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items):
    """Adds the prerequisites to the selected checks, and sorts them."""
    checks = [item for item in items if item.path.parent == FOLDER]
    checks.sort(key=lambda item: GROUPS.index(group_of(item)))
    for item in checks:
        item.add_marker(pytest.mark.needs("target/kubernetes/bin/kube-apiserver", "openssl"))
    yield
    selected = [item for item in checks if item in items]
    earlier = [marker.kwargs["test"] for item in selected for marker in item.iter_markers("after")]
    if selected:
        selected = [item for item in checks if item in selected or item.function in earlier or group_of(item) == "start"]
    items[:] = [item for item in items if item not in checks] + selected


@pytest.fixture(scope="package")
def control_plane(request, tested):
    install_kubernetes()
    with Cluster(tested.program(), tempfile.mkdtemp(), SecureNezha, **APISERVER_OPTIONS) as cluster:
        cluster.store.join = raise_priority
        with on_failure(request, lambda: cluster.save_logs(LOGS)):
            yield cluster


@pytest.fixture
def cluster(request, control_plane):
    yield control_plane
    if request.session.testsfailed and group_of(request.node) == "start":
        request.session.shouldfail = "the cluster has not started"
    # Two members would hide the crash of the third.
    control_plane.store.statuses()
