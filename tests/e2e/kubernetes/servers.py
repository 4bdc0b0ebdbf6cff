"""The processes of a Kubernetes cluster: three members of the store, API servers, a controller manager and a scheduler."""

import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import threading

import clusters
from clusters import ROOT, Exited, Failed, short, wait_for
from e2e.kubernetes.client import Api
from e2e.kubernetes.nodes import Nodes
from e2e.support import expect

KUBERNETES = ROOT / "target/kubernetes/bin"
CONTROLLERS = ("kube-controller-manager", "kube-scheduler")
# The advertised address of each API server. These addresses are reserved for documentation, and no client
# connects to them.
ADDRESSES = {"a": "192.0.2.1", "b": "192.0.2.2"}
SERVICE_NETWORK = "10.96.0.0/16"


def install_kubernetes():
    """Installs Kubernetes if it is missing. Exits after the script's error message if that fails."""
    if code := subprocess.run([ROOT / "deploy/setup/deps.sh", "kubernetes"], check=False).returncode:
        raise SystemExit(code)


def raise_priority():
    """Runs in each member of the store: a member without CPU time causes an election, which fails requests."""
    with contextlib.suppress(PermissionError):
        os.nice(-5)


class Store:
    """Extends a `clusters.Cluster` with members that are killed on purpose."""

    def __init__(self, program, directory):
        super().__init__(program, directory)
        self.killed = set()

    def statuses(self):
        """Returns the Status of each member that was not killed."""
        return super().statuses([member for member in self.nodes if member not in self.killed])

    def wait_ready(self, wait=60):
        self.leader(wait)

    def kill(self, member):
        self.killed.add(member)
        self.signal(member, signal.SIGKILL)

    def restart(self, member):
        self.execute(member)
        self.killed.remove(member)


class Nezha(Store, clusters.Nezha):
    pass


class SecureNezha(Store, clusters.SecureNezha):
    def save(self, target):
        """Saves a backup, with the kvctl in the directory of kvd."""
        tls = [f"--{option}={file}" for option, file in zip(("cacert", "cert", "key"), self.certificate("users/root"))]
        kvctl = [pathlib.Path(self.binary).with_name("kvctl"), f"--endpoints={','.join(self.endpoints())}", "--timeout=60s", *tls]
        result = subprocess.run([*kvctl, "backup", "save", target], capture_output=True, text=True, check=False)
        expect(result.returncode == 0, f"kvctl backup save: {short(result.stderr)}")

    def restore(self, target):
        """Kills all members, deletes their data, and starts them with a backup."""
        for member in self.nodes:
            self.kill(member)
            shutil.rmtree(self.data_dir(member))
        self.options += (f"--restore-from={target}",)
        for member in self.nodes:
            self.restart(member)
        self.wait_ready(180)


class Etcd(Store, clusters.Etcd):
    pass


class Cluster:
    """A control plane with fake nodes on a store. `api` is the client of API server `a`; a second one is named `b`.

    The constructor starts no server. Leaving a `with` block kills all servers and deletes the directory.
    """

    def __init__(self, program, directory, nezha=Nezha, **apiserver_options):
        if not (found := shutil.which(program)):
            raise Failed(f"program not found: {program}")
        self.directory = pathlib.Path(directory).resolve()
        self.store = (Etcd if pathlib.Path(found).name == "etcd" else nezha)(found, self.directory / "store")
        self.apiserver_options = apiserver_options
        self.controller_manager_options = {}
        self.leader_election = True
        ports = [port for port in clusters.free_ports(8) if port not in self.store.client_ports + self.store.peer_ports]
        self.apis = {name: Api(port) for name, port in zip(ADDRESSES, ports)}
        self.api = self.apis["a"]
        self.processes = {}
        self.nodes = None
        self.stopped = threading.Event()
        self.supervising = threading.Lock()
        self.supervisor = threading.Thread(target=self.supervise, daemon=True)
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir(parents=True)
        self.key = self.directory / "service-accounts.key"
        self.write_credentials()

    def write_credentials(self):
        subprocess.run(["openssl", "genrsa", "-out", self.key, "2048"], check=True, capture_output=True)
        tokens = ["admin,admin,1,system:masters\n", *(f"{name},system:{name},{name},\n" for name in CONTROLLERS)]
        (self.directory / "tokens.csv").write_text("".join(tokens))
        server = {"server": f"https://127.0.0.1:{self.api.port}", "insecure-skip-tls-verify": True}
        for user in ("admin", *CONTROLLERS):
            config = {
                "apiVersion": "v1",
                "kind": "Config",
                "clusters": [{"name": "c", "cluster": server}],
                "users": [{"name": "u", "user": {"token": user}}],
                "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
                "current-context": "x",
            }
            (self.directory / f"{user}.kubeconfig").write_text(json.dumps(config))

    def spawn(self, name, program, options, subcommand=()):
        """Starts a process. The kernel kills it when the calling thread ends."""
        flags = [f"--{option.replace('_', '-')}={value}" for option, value in options.items()]
        command = [KUBERNETES / program, *subcommand, *flags]
        with open(self.directory / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=clusters.die_with_parent
            )

    def kill(self, name):
        process = self.processes[name]
        process.kill()
        process.wait()

    def start_apiserver(self, name="a", **options):
        """Starts an API server and waits until it is ready. Returns the lines of its readiness check."""
        process = f"apiserver-{name}"
        fixed = {
            "etcd_servers": ",".join(self.store.urls()),
            "bind_address": "127.0.0.1",
            "secure_port": self.apis[name].port,
            "advertise_address": ADDRESSES[name],
            "cert_dir": self.directory / "certificates",
            "token_auth_file": self.directory / "tokens.csv",
            "authorization_mode": "Node,RBAC",
            "service_account_issuer": "https://kubernetes.default.svc",
            "service_account_key_file": self.key,
            "service_account_signing_key_file": self.key,
            "service_cluster_ip_range": SERVICE_NETWORK,
        }
        if self.store.scheme == "https":
            # The API server compacts the history, which needs the role root.
            fixed |= zip(("etcd_cafile", "etcd_certfile", "etcd_keyfile"), self.store.certificate("users/root"))
        self.spawn(process, "kube-apiserver", fixed | self.apiserver_options | options)

        def ready():
            if self.processes[process].poll() is not None:
                lines = (self.directory / f"{process}.log").read_text(errors="replace").splitlines()
                raise Exited(f"{process} has exited: {short(lines[-1:])}")
            status, text = self.apis[name].call("GET", "/readyz?verbose")
            lines = text.decode().splitlines() if isinstance(text, bytes) else []
            expect(status == 200, f"status {status}: {[line for line in lines if line.startswith('[-]')]}")
            return lines

        return wait_for(f"the readiness of {process}", ready, 180, 0.1)

    def start_controllers(self):
        """Starts the controller manager, the scheduler and the nodes, and waits until the cluster can run pods."""
        api = self.api
        self.supervisor.start()
        for name in CONTROLLERS:
            lease = f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}"
            wait_for(f"the lease of {name}", lambda: api.get(lease)["spec"]["holderIdentity"])
        self.start_nodes()
        wait_for("nodes without taints", lambda: not any(node["spec"].get("taints") for node in api.get("/api/v1/nodes")["items"]))
        self.wait_for_service_account("default")

    def start_nodes(self):
        """Returns when the nodes are registered."""
        self.nodes = Nodes(self.api)

    def wait_for_service_account(self, namespace):
        """Waits until the controller manager has prepared a namespace for pods."""
        wait_for("the service account", lambda: self.api.exists(f"/api/v1/namespaces/{namespace}/serviceaccounts/default"))

    def supervise(self):
        """Restarts the controllers, as a kubelet does. A controller exits when it cannot renew its lease."""
        while not self.stopped.is_set():
            with self.supervising:
                for name in CONTROLLERS:
                    if name not in self.processes or self.processes[name].poll() is not None:
                        self.start_controller(name)
            self.stopped.wait(1)

    @contextlib.contextmanager
    def controllers_stopped(self):
        """Kills the controllers. New ones start after the block."""
        with self.supervising:
            for name in CONTROLLERS:
                self.kill(name)
            yield

    def start_controller(self, name):
        options = {"kubeconfig": self.directory / f"{name}.kubeconfig", "secure_port": 0}
        options |= {"kube_api_qps": 300, "kube_api_burst": 600, "leader_elect": self.leader_election}
        if name == "kube-controller-manager":
            options |= {"use_service_account_credentials": "true", "service_account_private_key_file": self.key}
            options |= self.controller_manager_options
        self.spawn(name, name, options)

    def kubectl(self, *words, stdin=None):
        options = [f"--kubeconfig={self.directory}/admin.kubeconfig", f"--cache-dir={self.directory}/kubectl"]
        result = subprocess.run([KUBERNETES / "kubectl", *options, *words], input=stdin, capture_output=True, text=True, timeout=120, check=False)
        expect(result.returncode == 0, f"kubectl {' '.join(words)}: {short(result.stderr.strip())}")
        return result.stdout

    def save_logs(self, target):
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        for path in [*self.directory.glob("*.log"), *self.directory.glob("store/*.log")]:
            shutil.copy(path, target)
        print(f"logs: {target}", flush=True)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stopped.set()
        if self.nodes:
            self.nodes.stop()
        if self.supervisor.is_alive():
            self.supervisor.join()
        for name in self.processes:
            self.kill(name)
        self.store.stop()
        shutil.rmtree(self.directory, ignore_errors=True)
