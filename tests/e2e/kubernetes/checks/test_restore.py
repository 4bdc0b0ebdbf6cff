"""Check of a restore. It runs last, because it replaces the store and switches off the election of the controllers."""

import pytest

from clusters import wait_for
from e2e.kubernetes.client import Informer, deployment
from e2e.kubernetes.servers import CONTROLLERS
from e2e.support import equal

DEPLOYMENTS = "/apis/apps/v1/namespaces/restore/deployments"
# Seconds. The API server and the controllers delay their retries by up to a minute each.
TIMEOUT = 300


def test_lose_all_disks(cluster):
    """All disks are lost and restored. The controllers act on the restored objects, and no process of Kubernetes restarts."""
    api, store = cluster.api, cluster.store
    if store.store != "nezha":
        pytest.skip("only for Nezha")
    api.create_namespace("restore")
    cluster.wait_for_service_account("restore")

    # A controller exits if it cannot renew its lease for 10 s, and its successor would hide a stale cache.
    cluster.leader_election = False
    backup = cluster.directory / "backup.nzb"
    with cluster.controllers_stopped():
        # Only the backup has this Deployment, and it has no pods yet.
        api.post(DEPLOYMENTS, deployment("restored", 3))
        store.save(backup)
        api.delete(f"{DEPLOYMENTS}/restored")
    api.post(DEPLOYMENTS, deployment("lost", 3))
    wait_for("the pods of the lost Deployment", lambda: equal(available(api, "lost"), 3, "replicas"), TIMEOUT)
    informer = Informer(api, DEPLOYMENTS)
    wait_for("the informer", lambda: equal(list(informer.items), [("restore", "lost")], "objects"))
    processes = {name: cluster.processes[name] for name in ("apiserver-a", *CONTROLLERS)}

    store.restore(backup)
    wait_for("the informer", lambda: equal(list(informer.items), [("restore", "restored")], "objects"), TIMEOUT)
    informer.stopped = True
    wait_for("the pods of the restored Deployment", lambda: equal(available(api, "restored"), 3, "replicas"), TIMEOUT)
    equal([name for name, process in processes.items() if process.poll() is not None], [], "ended processes")


def available(api, name):
    return api.get(f"{DEPLOYMENTS}/{name}")["status"].get("availableReplicas")
