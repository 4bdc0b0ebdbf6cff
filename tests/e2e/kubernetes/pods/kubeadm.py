"""The static pod that kubeadm writes for its local etcd, with the image of Nezha and without another change."""

import json
import pathlib
import re

from clusters import wait_for
from e2e.kubernetes.node.cluster import ADDRESS, NODE, STATIC_PODS
from e2e.kubernetes.node.images import ETCD_IMAGE
from e2e.kubernetes.servers import KUBERNETES
from e2e.support import expect, run

POD = f"/api/v1/namespaces/kube-system/pods/etcd-{NODE}"
PKI = "/etc/kubernetes/pki"


def write_manifest(cluster):
    """Runs kubeadm, and replaces the image in its manifest."""
    init = {"kind": "InitConfiguration", "nodeRegistration": {"name": NODE}}
    init["localAPIEndpoint"] = {"advertiseAddress": ADDRESS}
    common = {"kind": "ClusterConfiguration", "kubernetesVersion": cluster.api.get("/version")["gitVersion"]}
    # The node shares /var/lib with the machine.
    common["etcd"] = {"local": {"dataDir": str(cluster.directory / "etcd")}}
    documents = [json.dumps(each | {"apiVersion": "kubeadm.k8s.io/v1beta4"}) for each in (init, common)]
    config = cluster.write("kubeadm.yaml", "\n---\n".join(documents))
    phase = [KUBERNETES / "kubeadm", "init", "phase"]
    for name in ("etcd-ca", "etcd-server", "etcd-peer", "apiserver-etcd-client"):
        run(*phase, "certs", name, f"--config={config}")
    run(*phase, "etcd", "local", f"--config={config}")
    manifest = STATIC_PODS / "etcd.yaml"
    text, count = re.subn(r"image: \S+", f"image: {ETCD_IMAGE}", manifest.read_text())
    expect(count == 1, f"{manifest} has {count} images")
    manifest.write_text(text)


def wait_ready(cluster, restarts):
    """Waits until the container has passed its probes, and returns its id."""

    def ready():
        statuses = cluster.api.get(POD)["status"].get("containerStatuses")
        expect(statuses and statuses[0]["ready"] and statuses[0]["restartCount"] == restarts, str(statuses))
        return statuses[0]["containerID"].removeprefix("containerd://")

    try:
        return wait_for("the readiness of the static pod", ready, 300)
    finally:
        logs = sorted(pathlib.Path("/var/log/pods").glob("kube-system_etcd-*/etcd/*.log"))
        cluster.write("static-pod.log", "".join(log.read_text() for log in logs))


def start_apiserver(cluster):
    """Starts a second API server with kubeadm's options for the local etcd, and returns its client."""
    client = f"{PKI}/apiserver-etcd-client"
    tls = {"etcd_cafile": f"{PKI}/etcd/ca.crt", "etcd_certfile": f"{client}.crt", "etcd_keyfile": f"{client}.key"}
    cluster.start_apiserver("b", etcd_servers="https://127.0.0.1:2379", **tls)
    return cluster.apis["b"]


def check_static_pod(cluster):
    write_manifest(cluster)
    container = wait_ready(cluster, restarts=0)
    api = start_apiserver(cluster)
    api.post("/api/v1/namespaces", {"metadata": {"name": "before-the-kill"}})
    run("ctr", "--namespace=k8s.io", "tasks", "kill", "--signal=KILL", container)
    wait_ready(cluster, restarts=1)
    wait_for("the namespace", lambda: api.exists("/api/v1/namespaces/before-the-kill"))
    expect((cluster.directory / "etcd/IDENTITY").exists(), "the data is not in the hostPath volume")
