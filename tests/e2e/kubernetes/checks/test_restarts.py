"""Checks that start and kill API servers and controllers."""

import pytest

from clusters import short, wait_for
from e2e.kubernetes.checks import test_objects
from e2e.kubernetes.client import METADATA, config_map, deployment, equal_versions, key_of, version_of, versions
from e2e.kubernetes.servers import ADDRESSES
from e2e.support import equal, expect

KINDS = [
    "/api/v1/configmaps",
    "/api/v1/namespaces",
    "/api/v1/podtemplates",
    "/api/v1/secrets",
    "/api/v1/serviceaccounts",
    "/api/v1/services",
    "/apis/apps/v1/deployments",
    "/apis/apps/v1/replicasets",
    "/apis/rbac.authorization.k8s.io/v1/clusterroles",
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
]


def list_metadata(api, kind, **query):
    """Lists a kind. Repeats the request only while a new API server fills its watch cache and returns 429."""

    def attempt():
        status, listing = api.call("GET", kind, accept=METADATA, **query)
        return status != 429 and (status, listing)

    status, listing = wait_for(f"the watch cache of {kind}", attempt, 60)
    expect(status == 200, f"GET {kind}: status {status}: {short(listing)}")
    return listing


def state(api, **query):
    """Returns the versions of all objects of KINDS."""
    listings = {kind: list_metadata(api, kind, **query) for kind in KINDS}
    return {(kind, *key): version for kind, listing in listings.items() for key, version in versions(listing).items()}


def test_second_apiserver(cluster):
    """Two API servers read each other's writes immediately, and have the same state."""
    first, second = cluster.apis.values()
    path = first.create_namespace("second") + "/configmaps"
    cluster.start_apiserver("b")
    wait_for("the watch cache of the second API server", lambda: second.get(path), 60)
    for i in range(100):
        writer, reader = (first, second) if i % 2 else (second, first)
        item = writer.post(path, config_map(f"c{i}"))
        equal(versions(reader.get(path)).get(key_of(item)), version_of(item), f"write {i} in a list of the other API server")
        equal(reader.get(f"{path}/c{i}"), item, "object")
    wait_for("the same state", lambda: equal_versions(state(first), state(second), "the API servers"), 20)

    def addresses():
        subsets = first.get("/api/v1/namespaces/default/endpoints/kubernetes").get("subsets", [])
        return {address["ip"] for subset in subsets for address in subset["addresses"]}

    wait_for("the addresses of both API servers", lambda: addresses() == set(ADDRESSES.values()), 30)
    cluster.kill("apiserver-b")
    wait_for("the expiry of the killed API server's address", lambda: addresses() == {ADDRESSES["a"]}, 60)


@pytest.mark.after(test=test_objects.test_large_objects)
def test_restart_apiserver(cluster):
    """After SIGKILL, the API server reads the same state from the store, with all ConfigMaps in one response."""
    # The controller manager adds objects to each new namespace. It has processed all earlier namespaces after
    # this one.
    path = cluster.api.create_namespace("restart")
    cluster.wait_for_service_account("restart")
    wait_for("the root certificate", lambda: cluster.api.exists(f"{path}/configmaps/kube-root-ca.crt"))
    before = state(cluster.api)
    cluster.kill("apiserver-a")
    cluster.start_apiserver()
    equal_versions(state(cluster.api), before, "the states before and after the restart")


def test_restart_controller_manager(cluster):
    """After SIGKILL of the controller manager, a new one acquires the lease and creates pods."""
    api = cluster.api
    api.create_namespace("takeover")
    cluster.wait_for_service_account("takeover")
    lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
    old = api.get(lease)["spec"]
    cluster.kill("kube-controller-manager")
    deployments = "/apis/apps/v1/namespaces/takeover/deployments"
    api.post(deployments, deployment("web", 10))
    api.wait_for_rollout(f"{deployments}/web", 10)
    new = api.get(lease)["spec"]
    expect(new["holderIdentity"] != old["holderIdentity"], "the lease has the same holder")
    equal(new["leaseTransitions"], old["leaseTransitions"] + 1, "lease transitions")
