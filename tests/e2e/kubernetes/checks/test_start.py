"""Checks that start the cluster. If one of them fails, no further check runs."""


from clusters import wait_for
from e2e.kubernetes.client import config_map, pod_template
from e2e.support import equal, expect


def test_start_store(cluster):
    """Three members of the store start and elect a leader."""
    print(f"leader n{cluster.store.start().leader() + 1}")


def test_start_apiserver(cluster):
    """The API server starts, and all its readiness checks pass."""
    lines = cluster.start_apiserver()
    expect("[+]etcd ok" in lines and not any(line.startswith("[-]") for line in lines), lines)


def test_first_watches(cluster):
    """Watches report new objects, from the store and from the watch cache.

    Without watches, Kubernetes repeats its lists continuously and overloads the machine, so that later checks prove nothing.
    """
    api = cluster.api
    wait_for("the default namespace", lambda: api.exists("/api/v1/namespaces/default"))
    for kind, make in (("podtemplates", pod_template), ("configmaps", config_map)):
        path = f"/api/v1/namespaces/default/{kind}"
        start = api.current_version(path)
        api.post(path, make("a"))
        api.post(path, make("b"))
        equal([key[1] for _, key, _ in api.events_until(path, start, "b")], ["a", "b"], f"events of {kind}")
    # `test_compaction` needs an old page of a list.
    cluster.first_page = api.get("/api/v1/podtemplates", limit=1)["metadata"]


def test_start_controllers(cluster):
    """The controller manager and the scheduler acquire their leases, and 5 nodes become ready."""
    cluster.start_controllers()
