"""Nezha as deploy/kubernetes installs it: the actions of an operator, faults, and checks. Pods are identified by ordinals."""

import base64
import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import ssl
import subprocess
import time

from clusters import NETWORK_ERRORS, ROOT, Failed, short, wait_for
from e2e.kubernetes.node.cluster import NODE
from e2e.kubernetes.pods.ledger import PREFIX, Ledger
from e2e.kubernetes.pods.logs import PodLogs
from e2e.support import PROGRAMS, equal, expect

MANIFESTS = ROOT / "deploy/kubernetes"
NAMESPACE = "nezha"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
HOST, PORT = f"nezha.{NAMESPACE}.svc", 7379
# Seconds for each step of Kubernetes or Nezha, on a machine that also runs other tests.
TIMEOUT = 240
# Replaces the 30 s of values.yaml, which are meant for a DNS cache. The DNS records of the node are valid for
# 5 s.
MIN_READY_SECONDS = 5
# Exit codes of `kvctl check replicas` that a retry must not hide: equal, corrupt, inconsistent.
CONCLUSIVE = (0, 8, 9)


def pod_name(ordinal):
    return f"nezha-{ordinal}"


def ordinal_of(name):
    return int(name.removeprefix("nezha-"))


def is_ready(pod):
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def restarts_of(pod):
    return sum(container["restartCount"] for container in pod["status"].get("containerStatuses", []))


@contextlib.contextmanager
def printed_errors():
    """Prints the error of a failed request, and continues after the block."""
    try:
        yield
    except (Failed, subprocess.TimeoutExpired, *NETWORK_ERRORS) as error:
        print(error)


class Installation:
    def __init__(self, cluster):
        self.cluster, self.api = cluster, cluster.api
        self.tls = cluster.directory / "client-tls"
        self.logs = PodLogs()
        self.ledger = None
        # The expected member id by ordinal, and all ids that have existed.
        self.ids, self.used_ids = {}, set()

    def wait(self, what, condition):
        return wait_for(what, lambda: self.cluster.check_running() or condition(), TIMEOUT, 0.3)

    def observe(self, seconds, invariant):
        """Checks repeatedly that something does not happen. `invariant` raises Failed."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            invariant()
            time.sleep(0.5)

    @contextlib.contextmanager
    def step(self, name):
        """Measures the write outage during a block, and then checks the members."""
        with self.ledger.measure() as figures:
            yield
            self.wait_for_members()
        print(
            f"  {name}: {figures['seconds']} s, longest write outage {figures['outage_seconds']} s"
            f" (of one writer: {figures['writer_outage_seconds']} s), {figures['failed_writes']} failed writes",
            flush=True,
        )

    # Kubernetes

    def kubectl(self, *words):
        return self.cluster.kubectl(f"--namespace={NAMESPACE}", *map(str, words))

    def pods(self):
        items = self.api.get(f"{CORE}/pods", labelSelector="app.kubernetes.io/component=member")["items"]
        return {ordinal_of(pod["metadata"]["name"]): pod for pod in items}

    def uids(self):
        return {ordinal: pod["metadata"]["uid"] for ordinal, pod in self.pods().items()}

    def volume(self, ordinal):
        claim = self.api.get(f"{CORE}/persistentvolumeclaims/data-{pod_name(ordinal)}")
        return self.cluster.volume_path(claim["spec"]["volumeName"])

    def install(self):
        """Installs the unchanged manifests, and starts the writers."""
        self.api.create_namespace(NAMESPACE)
        self.apply(MANIFESTS)
        self.wait_for_pods(3)
        self.tls.mkdir()
        for name, content in self.api.get(f"{CORE}/secrets/nezha-client-tls")["data"].items():
            (self.tls / name).write_bytes(base64.b64decode(content))
        self.wait_for_members(new=range(3))
        context = ssl.create_default_context(cafile=self.tls / "ca.crt")
        context.load_cert_chain(self.tls / "tls.crt", self.tls / "tls.key")
        self.ledger = Ledger(HOST, PORT, context)

    def apply(self, directory):
        self.kubectl("apply", "-k", directory)
        self.wait("the end of the Job", lambda: not self.api.get(f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs")["items"])

    def configure(self, **values):
        """Applies a copy of the manifests with other settings in values.yaml."""
        directory = shutil.copytree(MANIFESTS, self.cluster.directory / "manifests", dirs_exist_ok=True)
        text = (directory / "values.yaml").read_text()
        for name, value in {"minReadySeconds": MIN_READY_SECONDS, **values}.items():
            text, count = re.subn(f"^(# )?{name}: .*", f"{name}: {value}", text, flags=re.MULTILINE)
            equal(count, 1, f"lines with {name} in values.yaml")
        (directory / "values.yaml").write_text(text)
        if "backup" in values:
            kustomization = directory / "kustomization.yaml"
            kustomization.write_text(kustomization.read_text().replace("# components:", "components:"))
        self.apply(directory)

    def create_secret(self, name, variables):
        self.api.post(f"{CORE}/secrets", {"metadata": {"name": name}, "stringData": variables})

    def scale(self, replicas):
        self.kubectl("scale", "statefulset/nezha", f"--replicas={replicas}")

    def wait_for_pods(self, count, replaced=()):
        """Waits until exactly `count` pods exist and are ready, and none has a uid in `replaced`."""

        def ready():
            states = {ordinal: is_ready(pod) and pod["metadata"]["uid"] not in replaced for ordinal, pod in self.pods().items()}
            return equal(states, dict.fromkeys(range(count), True), "readiness of the pods")

        self.wait(f"{count} ready pods", ready)

    @contextlib.contextmanager
    def cordoned(self):
        """New pods remain pending until the end of the block."""
        self.kubectl("cordon", NODE)
        yield
        self.kubectl("uncordon", NODE)

    # Faults

    def delete_pods(self, *ordinals):
        """Returns when the StatefulSet has created the pods again."""
        old = self.uids()
        self.kubectl("delete", "pod", "--wait=false", *map(pod_name, ordinals))
        self.wait("new pods", lambda: all(self.uids().get(each, old[each]) != old[each] for each in ordinals))

    def delete_volumes(self, *ordinals):
        self.kubectl("delete", "persistentvolumeclaim", "--wait=false", *(f"data-{pod_name(each)}" for each in ordinals))
        self.delete_pods(*ordinals)

    def pid(self, ordinal):
        """Returns the process of kvd in a pod."""
        for process in pathlib.Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                variables = (process / "environ").read_bytes().split(b"\0")
                if f"KVD_NAME={pod_name(ordinal)}".encode() in variables and (process / "comm").read_text() == "kvd\n":
                    return int(process.name)
        raise Failed(f"no kvd runs in {pod_name(ordinal)}")

    def kill(self, *ordinals):
        """Sends SIGKILL to kvd in some pods, and waits until the kubelet has started it again."""
        before = self.pods()
        for pid in [self.pid(each) for each in ordinals]:
            os.kill(pid, signal.SIGKILL)
        self.wait("restarts", lambda: all(restarts_of(self.pods()[each]) > restarts_of(before[each]) for each in ordinals))

    def restore_volumes(self, old):
        """Moves the files of deleted volumes into the new ones, and restarts kvd. `old` has a directory for each ordinal."""
        for ordinal, source in old.items():
            os.kill(self.pid(ordinal), signal.SIGSTOP)
            target = self.volume(ordinal)
            for path in target.iterdir():
                shutil.rmtree(path)
            for path in source.iterdir():
                path.rename(target / path.name)
        self.kill(*old)

    # Nezha

    def kvctl(self, *words, codes=(0,)):
        """Runs kvctl on the node, as a client of the Service."""
        tls = [f"--cacert={self.tls}/ca.crt", f"--cert={self.tls}/tls.crt", f"--key={self.tls}/tls.key"]
        command = [PROGRAMS / "kvctl", f"--endpoints={HOST}:{PORT}", *tls, "--timeout=60s", *words]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        expect(result.returncode in codes, f"kvctl {' '.join(words)}: exit code {result.returncode}: {short(result.stderr)}")
        return result

    def rows(self, *words):
        output = self.wait(f"kvctl {words[0]}", lambda: self.kvctl(*words, "--write-out=jsonl")).stdout
        return [json.loads(line) for line in output.splitlines()]

    def members(self):
        return {ordinal_of(member["name"]): member for member in self.rows("member", "list")}

    def leader(self):
        return self.wait("a leader", lambda: [each for each, member in self.members().items() if member["role"] == "leader"])[0]

    def transfer_leadership(self, ordinal):
        def transferred():
            if self.leader() != ordinal:
                self.kvctl("leader", "transfer", pod_name(ordinal))
            return self.leader() == ordinal

        self.wait(f"the leadership of {pod_name(ordinal)}", transferred)

    def wait_for_members(self, new=(), removed=()):
        """Waits until all pods are ready voters. The pods in `new` must have unused ids, and all others their previous ids."""
        kept = {ordinal: each for ordinal, each in self.ids.items() if ordinal not in {*new, *removed}}
        expected = sorted([*kept, *new])
        self.wait_for_pods(len(expected))

        def settled():
            members = self.rows("member", "list")
            equal(sorted(ordinal_of(member["name"]) for member in members), expected, "members")
            equal([member["name"] for member in members if member["role"] == "learner"], [], "learners")
            return {ordinal_of(member["name"]): member["id"] for member in members}

        self.ids = self.wait(f"the voters {expected}", settled)
        equal({ordinal: self.ids[ordinal] for ordinal in kept}, kept, "member ids")
        equal([ordinal for ordinal in new if self.ids[ordinal] in self.used_ids], [], "new members with old ids")
        self.used_ids |= set(self.ids.values())

    def lost_writes(self):
        return self.ledger.lost({row["key"]: row["value"] for row in self.rows("scan", PREFIX)})

    def verify(self):
        """Stops the writers, and checks the members, every acknowledged write, and the replicas."""
        self.ledger.stop()
        self.wait_for_members()
        lost = self.lost_writes()
        expect(not lost, f"{len(lost)} acknowledged writes are lost: {short(lost)}")
        result = self.wait("a comparison of the replicas", lambda: self.kvctl("check", "replicas", codes=CONCLUSIVE))
        expect(result.returncode == 0, f"kvctl check replicas: {result.stdout}{result.stderr}")
        key = self.ledger.keys()[0]
        self.rows("del", key)
        equal(self.lost_writes(), [key], "lost writes after the deliberate deletion of a key")

    def diagnose(self):
        """Prints the state after a failure, and adds all lines of the pods to the logs of the cluster.

        The summary comes last, because CI may show only the end of the output.
        """
        lines = self.logs.lines()
        print(*lines[-80:], sep="\n")
        self.cluster.write("pods.log", "\n".join(lines))
        if self.ledger:
            print("last failed writes:", *self.ledger.failures[-3:], sep="\n  ")
        for words in (["events"], ["get", "pods,persistentvolumeclaims,jobs", "--output=wide"]):
            with printed_errors():
                print(*self.kubectl(*words).splitlines()[-40:], sep="\n")
        with printed_errors():
            for ordinal, pod in self.pods().items():
                if not is_ready(pod):
                    event = self.kubectl("events", f"--for=pod/{pod_name(ordinal)}", "--no-headers").splitlines()[-1:]
                    print(f"{pod_name(ordinal)} is not ready:", *event, *self.logs.lines(pod["metadata"]["uid"])[-1:], sep="\n  ")
