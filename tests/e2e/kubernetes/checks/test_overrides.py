"""Checks of a control plane that divides its resources between two clusters of the store."""

import base64

from e2e.kubernetes.client import config_map, equal_versions, key_of, version_of, versions
from e2e.support import equal

NAMESPACE = "overrides"


def stored(store, resource):
    """Reads a resource of NAMESPACE directly from a store. Returns the key-value pairs by namespace and name."""
    bounds = {"key": f"/registry/{resource}/{NAMESPACE}/", "range_end": f"/registry/{resource}/{NAMESPACE}0"}
    response = store.request(0, "/v3/kv/range", {name: base64.b64encode(key.encode()).decode() for name, key in bounds.items()})
    return {tuple(base64.b64decode(pair["key"]).decode().split("/")[-2:]): pair for pair in response.get("kvs", [])}


def revisions(store, resource):
    return {key: int(pair["mod_revision"]) for key, pair in stored(store, resource).items()}


def test_events_in_second_cluster(cluster):
    """With --etcd-servers-overrides, Events are only in a second cluster, and ConfigMaps only in the first.

    Only API server `b` has the option, so that the Events of all other checks stay in the cluster that has the faults.
    """
    first = cluster.store
    with type(first)(first.binary, cluster.directory / "events") as second:
        try:
            cluster.start_apiserver(
                "b",
                etcd_servers_overrides="/events#" + ";".join(second.urls()),
                # No Event may expire during the check.
                event_ttl="1h",
                # Events never have a watch cache, and the other caches delay the start.
                watch_cache="false",
                # `test_second_apiserver` must not find an address that this API server has published.
                endpoint_reconciler_type="none",
            )
            verify(cluster.apis["b"], first, second)
            second.check_running()
        finally:
            cluster.kill("apiserver-b")


def verify(api, first, second):
    namespace = api.create_namespace(NAMESPACE)
    path = f"{namespace}/events"
    event = {"involvedObject": {"kind": "Pod", "name": "p", "namespace": NAMESPACE}, "reason": "Test"}
    created = versions({"items": [api.post(path, {"metadata": {"name": f"e{i}"}, **event}) for i in range(10)]})
    equal_versions(revisions(second, "events"), created, "the created Events and those in the second cluster")
    equal(revisions(first, "events"), {}, "Events in the first cluster")
    for listed in (path, f"/apis/events.k8s.io/v1/namespaces/{NAMESPACE}/events"):
        equal_versions(versions(api.get(listed)), created, f"the created Events and those of {listed}")

    item = api.post(f"{namespace}/configmaps", config_map("c"))
    equal(revisions(first, "configmaps").get(key_of(item)), version_of(item), "revision of the ConfigMap in the first cluster")
    equal(revisions(second, "configmaps"), {}, "ConfigMaps in the second cluster")

    # The leases and the watches of Events are in the second cluster too.
    second.request(0, "/v3/lease/revoke", {"ID": stored(second, "events")[NAMESPACE, "e0"]["lease"]})
    equal(api.events_until(path, max(created.values()), "e0")[-1][0], "DELETED", "watch event after the lease was revoked")
