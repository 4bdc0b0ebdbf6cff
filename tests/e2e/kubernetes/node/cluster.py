"""A Kubernetes cluster with one real node: kubelet, containerd, kube-proxy, CoreDNS, and a provisioner of volumes."""

import json
import os
import pathlib
import shutil
import tempfile

from clusters import Exited, wait_for
from e2e.kubernetes.client import Informer
from e2e.kubernetes.node import images
from e2e.kubernetes.node.isolation import CGROUP_VARIABLE, hide_machine
from e2e.kubernetes.servers import CONTROLLERS, KUBERNETES, SERVICE_NETWORK, Cluster, raise_priority
from e2e.support import PROGRAMS, expect, run

NODE = "node"
ADDRESS, POD_NETWORK, BRIDGE = "10.85.0.1", "10.85.0.0/24", "cni0"
DOMAIN = "cluster.local"
STORAGE_CLASS = "standard"
STATIC_PODS = pathlib.Path("/etc/kubernetes/manifests")

CONTAINERD_CONFIG = """version = 2
root = "{directory}/containerd"
[plugins."io.containerd.internal.v1.opt"]
  path = "{directory}/containerd/opt"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "docker.io/library/{sandbox}"
  # Without CAP_SYS_RESOURCE, runc cannot lower the OOM score, and no pod would start.
  restrict_oom_score_adj = true
  cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{directory}/cni"}}
"""
CNI_CONFIG = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": BRIDGE,
            "isGateway": True,
            # A Service can send the request of a pod to the same pod.
            "hairpinMode": True,
            "ipam": {"type": "host-local", "ranges": [[{"subnet": POD_NETWORK}]], "routes": [{"dst": "0.0.0.0/0"}]},
        }
    ],
}
KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "cgroupDriver": "cgroupfs",
    "staticPodPath": str(STATIC_PODS),
    "failSwapOn": False,
    "clusterDNS": [ADDRESS],
    "clusterDomain": DOMAIN,
    "resolvConf": "",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    # A full machine must not delete images or evict pods.
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {signal: "0%" for signal in ("memory.available", "nodefs.available", "imagefs.available")},
    "localStorageCapacityIsolation": False,
}
COREDNS_CONFIG = """. {{
    bind {address}
    errors
    kubernetes {domain} {{
        kubeconfig {kubeconfig} x
    }}
}}
"""


class RealCluster(Cluster):
    """A control plane on three kvd processes, with one real node. It needs `isolation.run_isolated`.

    The end of the script ends the namespaces, and with them all processes, mounts and files.
    """

    def __init__(self):
        options = {"bind_address": "0.0.0.0", "advertise_address": ADDRESS, "kubelet_preferred_address_types": "InternalIP"}
        super().__init__(PROGRAMS / "kvd", tempfile.mkdtemp(), **options)
        # Pods verify the API server with this file. It contains the CA that the API server has generated.
        self.controller_manager_options = {"root_ca_file": self.directory / "certificates/apiserver.crt"}
        self.store.join = raise_priority
        self.kubeconfig = self.directory / "admin.kubeconfig"

    def start(self):
        """Returns when pods can start."""
        hide_machine()
        self.create_network()
        self.store.start()
        self.start_containerd()
        self.start_apiserver()
        self.start_provisioner()
        self.start_controllers()
        wait_for("DNS", lambda: run("getent", "hosts", "kubernetes.default.svc"))

    def environment(self):
        """Returns the environment in which kubectl and helm use this cluster."""
        variables = {"KUBECONFIG": self.kubeconfig, "KUBECACHEDIR": self.directory / "kubectl"}
        variables |= {f"HELM_{kind}_HOME": self.directory / "helm" for kind in ("CACHE", "CONFIG", "DATA")}
        variables["PATH"] = f"{KUBERNETES}:{os.environ['PATH']}"
        return os.environ | {name: str(value) for name, value in variables.items()}

    def check_running(self):
        """Raises Exited if a program has exited. Ignores the controllers, because `supervise` restarts them."""
        for name, process in list(self.processes.items()):
            if name not in CONTROLLERS and process.poll() is not None:
                lines = (self.directory / f"{name}.log").read_text(errors="replace").splitlines()
                raise Exited("\n".join([f"{name} has exited with code {process.returncode}", *lines[-5:]]))

    def write(self, name, text):
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return path

    def create_network(self):
        # A bridge without a fixed MAC address changes it when a pod ends, and the other pods lose the node
        # until ARP expires.
        run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "type", "bridge")
        run("ip", "address", "add", f"{ADDRESS}/24", "dev", BRIDGE)
        run("ip", "link", "set", BRIDGE, "up")
        run("ip", "route", "add", SERVICE_NETWORK, "dev", BRIDGE)
        # /etc is a private copy, but the file can be a link to a file outside of it.
        resolver = pathlib.Path("/etc/resolv.conf")
        resolver.unlink(missing_ok=True)
        resolver.write_text(f"nameserver {ADDRESS}\nsearch {DOMAIN} svc.{DOMAIN}\noptions ndots:4\n")

    def start_containerd(self):
        self.write("cni/pods.conflist", json.dumps(CNI_CONFIG))
        config = self.write("containerd.toml", CONTAINERD_CONFIG.format(directory=self.directory, sandbox=images.SANDBOX_IMAGE))
        self.spawn("containerd", shutil.which("containerd"), {"config": config})
        archive = images.build(PROGRAMS, self.directory / "images")
        wait_for("containerd", lambda: self.check_running() or run("ctr", "version"))
        run("ctr", "--namespace=k8s.io", "images", "import", archive)
        shutil.rmtree(archive.parent)

    def start_nodes(self):
        STATIC_PODS.mkdir(parents=True, exist_ok=True)
        config = self.write("kubelet.json", json.dumps(KUBELET_CONFIG | {"cgroupRoot": f"/{os.environ[CGROUP_VARIABLE]}"}))
        identity = {"kubeconfig": self.kubeconfig, "hostname_override": NODE}
        self.spawn("kubelet", "kubelet", identity | {"config": config, "node_ip": ADDRESS})
        self.spawn("kube-proxy", "kube-proxy", identity | {"cluster_cidr": POD_NETWORK, "conntrack_max_per_core": 0})
        config = self.write("Corefile", COREDNS_CONFIG.format(address=ADDRESS, domain=DOMAIN, kubeconfig=self.kubeconfig))
        self.spawn("coredns", "coredns", {"conf": config})
        wait_for("the registration of the node", lambda: self.check_running() or self.api.exists(f"/api/v1/nodes/{NODE}"), 180)

    def start_provisioner(self):
        metadata = {"name": STORAGE_CLASS, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
        # With Immediate, the scheduler of Kubernetes 1.34 can miss that a claim has been bound, and retry the
        # pod only after five minutes (https://github.com/kubernetes/kubernetes/issues/93552). With
        # WaitForFirstConsumer, it polls the claim.
        storage_class = {"metadata": metadata, "provisioner": "nezha.test/local", "volumeBindingMode": "WaitForFirstConsumer"}
        self.api.post("/apis/storage.k8s.io/v1/storageclasses", storage_class)
        Informer(self.api, "/api/v1/persistentvolumeclaims", self.provision)

    def volume_path(self, name):
        """Returns the directory of a volume. It remains after the claim is deleted."""
        return self.directory / "volumes" / name

    def provision(self, claim):
        """Creates a volume with an empty directory for a new claim. After a failure, the informer calls it again.

        It does not wait for the annotation selected-node. The scheduler omits it if its cache has an older claim with this name.
        """
        metadata, spec = claim["metadata"], claim["spec"]
        if spec.get("volumeName") or spec.get("storageClassName") != STORAGE_CLASS:
            return
        name = f"pvc-{metadata['uid']}"
        path = self.volume_path(name)
        path.mkdir(parents=True, exist_ok=True)
        on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}]}
        volume = {
            "capacity": spec["resources"]["requests"],
            "accessModes": spec["accessModes"],
            "storageClassName": STORAGE_CLASS,
            "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        }
        status, response = self.api.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": volume})
        expect(status in (201, 409), f"cannot create the volume {name}: {response}")
