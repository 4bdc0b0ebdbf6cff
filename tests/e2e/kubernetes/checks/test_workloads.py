"""Checks of the controllers and the scheduler."""

import pytest

from clusters import wait_for
from e2e.kubernetes import nodes
from e2e.kubernetes.client import Informer, config_map, deployment, pod_template
from e2e.support import equal, expect

DEPLOYMENTS = "/apis/apps/v1/namespaces/work/deployments"


def web_pods(api):
    return api.get("/api/v1/namespaces/work/pods", labelSelector="app=web")["items"]


def test_deploy(cluster):
    """A Deployment gets 50 pods on all nodes, and a Service selects them."""
    api = cluster.api
    path = api.create_namespace("work")
    api.post(DEPLOYMENTS, deployment("web", 50))
    api.post(f"{path}/services", {"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}})
    api.wait_for_rollout(f"{DEPLOYMENTS}/web", 50)
    pods = web_pods(api)
    equal(len(pods), 50, "pods")
    equal({pod["spec"]["nodeName"] for pod in pods}, set(nodes.NAMES), "nodes of the pods")

    def addresses():
        slices = api.get("/apis/discovery.k8s.io/v1/namespaces/work/endpointslices", labelSelector="kubernetes.io/service-name=web")
        endpoints = [endpoint for item in slices["items"] for endpoint in item["endpoints"] or []]
        return {address for endpoint in endpoints if endpoint["conditions"]["ready"] for address in endpoint["addresses"]}

    wait_for("the addresses of the Service", lambda: addresses() == {pod["status"]["podIP"] for pod in pods})


@pytest.mark.after(test=test_deploy)
def test_rolling_update(cluster):
    """A rolling update replaces all pods and keeps at least 38 of 50 available."""
    api = cluster.api
    old = {pod["metadata"]["uid"] for pod in web_pods(api)}
    available = []
    informer = Informer(api, DEPLOYMENTS, lambda item: available.append(item["status"].get("availableReplicas", 0)))
    wait_for("the informer", lambda: informer.items)
    cluster.kubectl("-n", "work", "set", "image", "deployment/web", "c=example:2")
    cluster.kubectl("-n", "work", "rollout", "status", "deployment/web", "--timeout=90s")
    api.wait_for_rollout(f"{DEPLOYMENTS}/web", 50)
    informer.stopped = True
    expect(min(available) >= 38, f"only {min(available)} pods were available")
    wait_for("the deletion of the old pods", lambda: equal(len(web_pods(api)), 50, "pods"))
    pods = web_pods(api)
    equal({pod["spec"]["containers"][0]["image"] for pod in pods}, {"example:2"}, "images")
    expect(not old & {pod["metadata"]["uid"] for pod in pods}, "an old pod still exists")


def test_garbage_collection(cluster):
    """The garbage collector deletes or orphans the dependents of a deleted object, according to the policy."""
    api = cluster.api
    path = api.create_namespace("garbage") + "/configmaps"

    def create_dependent(name, owner, uid):
        reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": owner, "uid": uid, "blockOwnerDeletion": True}
        api.post(path, {"metadata": {"name": name, "ownerReferences": [reference]}})

    owners = ("background", "foreground", "orphan")
    for owner in owners:
        uid = api.post(path, config_map(owner))["metadata"]["uid"]
        for i in range(10):
            create_dependent(f"{owner}-{i}", owner, uid)
    # The collector orphans only dependents that its watch has delivered. It receives this object after all of
    # them.
    create_dependent("marker", "missing", "missing")
    wait_for("the deletion of an object without owner", lambda: not api.exists(f"{path}/marker"))
    for owner in owners:
        api.delete(f"{path}/{owner}", {"propagationPolicy": owner.capitalize()})

    def collected():
        left = [item["metadata"] for item in api.get(path)["items"] if item["metadata"]["name"] != "kube-root-ca.crt"]
        equal(sorted(metadata["name"] for metadata in left), [f"orphan-{i}" for i in range(10)], "remaining objects")
        return expect(not any("ownerReferences" in metadata for metadata in left), "an orphan still has an owner")

    wait_for("the garbage collection", collected)


def test_delete_namespace(cluster):
    """The deletion of a namespace deletes all its objects."""
    api = cluster.api
    path = api.create_namespace("deleted")
    for i in range(50):
        api.post(f"{path}/configmaps", config_map(f"c{i}"))
        api.post(f"{path}/podtemplates", pod_template(f"t{i}"))
    api.post("/apis/apps/v1/namespaces/deleted/deployments", deployment("web", 5))
    api.wait_for_rollout("/apis/apps/v1/namespaces/deleted/deployments/web", 5)
    api.delete(path)
    wait_for("the deletion of the namespace", lambda: not api.exists(path))
    for kind in ("configmaps", "podtemplates", "pods", "secrets", "serviceaccounts"):
        equal(api.get(f"{path}/{kind}")["items"], [], kind)
