"""Checks of reads and writes of objects."""

import json
from concurrent.futures import ThreadPoolExecutor

from clusters import wait_for
from e2e.kubernetes.client import MERGE, config_map, version_of
from e2e.support import equal, expect


def test_lifecycle(cluster):
    """A ConfigMap is created, read, updated, patched and deleted."""
    api = cluster.api
    path = api.create_namespace("lifecycle") + "/configmaps"
    first = api.post(path, config_map("a", x="1"))
    equal(api.get(f"{path}/a"), first, "object after its creation")
    equal(api.call("POST", path, config_map("a", x="2"))[0], 409, "status of a second creation")
    second = api.put(f"{path}/a", config_map("a", x="2"))
    third = api.patch(f"{path}/a", {"data": {"y": "3"}})
    equal(third["data"], {"x": "2", "y": "3"}, "data after the patch")
    expect(version_of(first) < version_of(second) < version_of(third), "resourceVersions do not increase")
    equal(version_of(api.put(f"{path}/a", third)), version_of(third), "resourceVersion after an update without a change")
    api.delete(f"{path}/a")
    equal(api.call("GET", f"{path}/a")[0], 404, "status after the deletion")
    equal(api.call("DELETE", f"{path}/a")[0], 404, "status of a second deletion")
    expect(version_of(api.post(path, config_map("a"))) > version_of(third), "resourceVersion of the new object is not higher")


def test_conflicts(cluster):
    """An update or deletion with a stale resourceVersion is a conflict and changes nothing."""
    api = cluster.api
    path = api.create_namespace("conflicts") + "/configmaps"
    old = api.post(path, config_map("a", x="1"))
    new = api.put(f"{path}/a", config_map("a", x="2"))
    old["data"]["x"] = "3"
    equal(api.call("PUT", f"{path}/a", old)[0], 409, "status of the update")
    for condition in ({"resourceVersion": old["metadata"]["resourceVersion"]}, {"uid": "other"}):
        equal(api.call("DELETE", f"{path}/a", {"preconditions": condition})[0], 409, f"status of a deletion with {condition}")
    equal(api.get(f"{path}/a"), new, "object")


def test_secrets(cluster):
    """Secrets keep binary data, and immutable Secrets reject changes."""
    api = cluster.api
    path = api.create_namespace("secrets") + "/secrets"
    api.post(path, {"metadata": {"name": "a"}, "data": {"x": "AP/+"}, "stringData": {"y": "é"}, "immutable": True})
    equal(api.get(f"{path}/a")["data"], {"x": "AP/+", "y": "w6k="}, "data")
    equal(api.call("PATCH", f"{path}/a", {"data": {"x": ""}}, MERGE)[0], 422, "status of a change")


def test_large_objects(cluster):
    """80 objects of 1 MB are stored, changed, listed and watched.

    The list comes from the watch cache. In `test_restart_apiserver`, the store returns all these objects in one response.
    """
    api = cluster.api
    path = api.create_namespace("large") + "/configmaps"
    start = api.current_version(path)
    names = [f"large-{i:02}" for i in range(80)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: api.post(path, config_map(name, x=name[-2:] * 500_000)), names))
    for name in names[:10]:
        api.patch(f"{path}/{name}", {"data": {"y": "1"}})
    found = {item["metadata"]["name"]: item["data"] for item in api.get(path)["items"]}
    for i, name in enumerate(names):
        expect(found.get(name) == {"x": name[-2:] * 500_000, **({"y": "1"} if i < 10 else {})}, f"{name} is wrong or missing")
    events = [key[1] for _, key, _ in api.events_until(path, start, names[9], 2)]
    equal(sorted(name for name in events if name in names), sorted(names + names[:10]), "names in the events")


def resource_definition():
    properties = {
        "spec": {"type": "object", "properties": {"size": {"type": "integer"}, "color": {"type": "string", "default": "red"}}},
        "status": {"type": "object", "properties": {"ready": {"type": "boolean"}}},
    }
    schema = {"openAPIV3Schema": {"type": "object", "properties": properties}}
    version = {"name": "v1", "served": True, "storage": True, "subresources": {"status": {}}, "schema": schema}
    names = {"plural": "things", "singular": "thing", "kind": "Thing"}
    spec = {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]}
    return {"metadata": {"name": "things.example.com"}, "spec": spec}


def test_custom_resources(cluster):
    """Custom resources have defaults, validation and a status, and are deleted with their definition."""
    api = cluster.api
    definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    api.post(definitions, resource_definition())
    api.create_namespace("custom")
    path = "/apis/example.com/v1/namespaces/custom/things"
    wait_for("the new resource", lambda: api.get(path))

    def thing(name, size):
        return {"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": name}, "spec": {"size": size}}

    for i in range(50):
        item = wait_for("the creation", lambda: api.post(path, thing(f"t{i}", i)), 10)
        equal(item["spec"], {"size": i, "color": "red"}, "spec with the default")
    equal(api.call("POST", path, thing("invalid", "x"))[0], 422, "status of an invalid object")
    changed = api.patch(f"{path}/t0/status", {"status": {"ready": True}, "spec": {"size": 9}})
    equal((changed["spec"]["size"], changed["status"]), (0, {"ready": True}), "object after a patch of its status")
    equal(len(api.get(path)["items"]), 50, "objects")
    api.delete(f"{definitions}/things.example.com")
    wait_for("the deletion of the definition", lambda: not api.exists(f"{definitions}/things.example.com"))
    api.post(definitions, resource_definition())
    equal(wait_for("the new resource", lambda: api.get(path))["items"], [], "objects after the definition was created again")


def test_use_kubectl(cluster):
    """kubectl applies, reads and deletes a manifest."""
    api = cluster.api
    path = api.create_namespace("kubectl")
    service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}}
    items = [{"apiVersion": "v1", "kind": "ConfigMap", **config_map("a", x="1")}, service]

    def kubectl(*words):
        return cluster.kubectl("-n", "kubectl", *words, stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))

    kubectl("apply", "-f", "-")
    expect("unchanged" in kubectl("apply", "-f", "-"), "the second apply changed an object")
    equal(kubectl("get", "configmap", "a", "-o", "jsonpath={.data.x}"), "1", "value")
    expect(api.get(f"{path}/services/s")["spec"]["clusterIP"].startswith("10.96."), "the Service has no address")
    kubectl("delete", "-f", "-")
    expect(not api.exists(f"{path}/services/s"), "the Service still exists")
