"""Fake Kubernetes nodes, which make the API calls of a kubelet without running containers."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from clusters import NETWORK_ERRORS
from e2e.kubernetes.client import MERGE, STRATEGIC, Informer, key_of

NAMES = [f"node-{i}" for i in range(5)]


def now():
    return time.strftime("%Y-%m-%dT%H:%M:%S.000000Z", time.gmtime())


def running_status(pod):
    state = {"running": {"startedAt": now()}}
    address = "10.{}.{}.{}".format(*bytes.fromhex(pod["metadata"]["uid"][:6]))
    return {
        "phase": "Running",
        "startTime": now(),
        "podIP": address,
        "podIPs": [{"ip": address}],
        "conditions": [
            {"type": name, "status": "True", "lastTransitionTime": now()} for name in ("Initialized", "Ready", "ContainersReady")
        ],
        "containerStatuses": [
            {"name": each["name"], "image": each["image"], "imageID": "", "ready": True, "restartCount": 0, "state": state}
            for each in pod["spec"]["containers"]
        ],
    }


class Nodes:
    """Registers the nodes, renews their leases, reports their pods as running, and completes the deletion of pods."""

    def __init__(self, api):
        self.api = api
        self.pool = ThreadPoolExecutor(4)
        self.stopped = threading.Event()
        for name in NAMES:
            self.register(name)
        threading.Thread(target=self.renew_leases, daemon=True).start()
        self.pods = Informer(api, "/api/v1/pods", lambda pod: self.pool.submit(self.sync_pod, pod))

    def register(self, name):
        self.api.post("/api/v1/nodes", {"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}})
        resources = {"cpu": "64", "memory": "256Gi", "pods": "500"}
        condition = {"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now()}
        status = {"capacity": resources, "allocatable": resources, "conditions": [condition]}
        self.api.patch(f"/api/v1/nodes/{name}/status", {"status": status})

    def renew_leases(self):
        leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
        while not self.stopped.is_set():
            for name in NAMES:
                spec = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now()}
                with contextlib.suppress(*NETWORK_ERRORS):
                    if self.api.call("PATCH", f"{leases}/{name}", {"spec": spec}, MERGE, timeout=10)[0] == 404:
                        self.api.call("POST", leases, {"metadata": {"name": name}, "spec": spec})
            self.stopped.wait(5)

    def sync_pod(self, pod):
        if not pod["spec"].get("nodeName"):
            return
        path = "/api/v1/namespaces/{}/pods/{}".format(*key_of(pod))
        uid = {"uid": pod["metadata"]["uid"]}
        if "deletionTimestamp" in pod["metadata"]:
            request = ("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": uid})
        elif pod["status"].get("phase") == "Pending":
            request = ("PATCH", f"{path}/status", {"metadata": uid, "status": running_status(pod)}, STRATEGIC)
        else:
            return
        while not self.stopped.is_set():
            with contextlib.suppress(*NETWORK_ERRORS):
                status, _ = self.api.call(*request)
                if status < 500 and status != 429:
                    return
            self.stopped.wait(0.5)

    def stop(self):
        self.stopped.set()
        self.pods.stopped = True
