"""Checks that kill and pause members of the store."""

import itertools
import signal
import threading
import time

import pytest

from clusters import NETWORK_ERRORS, short, wait_for
from e2e.kubernetes.checks.test_restarts import state
from e2e.kubernetes.client import JSON, MERGE, STRATEGIC, Informer, annotation, config_map, deployment, equal_versions, pod_template, version_of, versions
from e2e.support import expect

KINDS = {"configmaps": config_map, "podtemplates": pod_template}


def is_temporary(name):
    """Whether the writers delete this object."""
    return int(name.split("-")[1]) % 4 == 0


class Writers:
    """Clients that write continuously, and record the acknowledged writes."""

    def __init__(self, api, path):
        self.api, self.path = api, path
        self.stopped = threading.Event()
        # The resourceVersion of the last acknowledged write of each object.
        self.acknowledged = {}
        self.deleted = set()
        # Objects with a write whose outcome is unknown.
        self.unknown = set()
        self.unexpected = []
        # Number of requests without a response, or with a server error.
        self.failed = 0
        # For each increment of the counter that may have taken effect: whether it was acknowledged.
        self.increments = []
        self.success_times = [time.monotonic()]
        api.post(f"{path}/configmaps", config_map("counter", n="0"))
        self.threads = [threading.Thread(target=self.write, args=each) for each in enumerate([*KINDS] * 2)]
        self.threads += [threading.Thread(target=self.increment) for _ in range(2)]
        for thread in self.threads:
            thread.start()

    def attempt(self, method, path, body=None, content_type=JSON):
        """Returns the status and the response. The status is None if the outcome is unknown."""
        try:
            status, response = self.api.call(method, path, body, content_type, timeout=30)
        except NETWORK_ERRORS:
            status = None
        if status is None or status >= 500 or status == 429:
            self.failed += 1
            time.sleep(0.1)
            return None, None
        if status < 300:
            self.success_times.append(time.monotonic())
        return status, response

    def write(self, writer, kind):
        path = f"{self.path}/{kind}"
        for i in itertools.count():
            if self.stopped.is_set():
                return
            name = f"w{writer}-{i}"
            requests = [("POST", path, KINDS[kind](name))]
            requests += [("PATCH", f"{path}/{name}", annotation(n), MERGE) for n in range(2)]
            requests += [("DELETE", f"{path}/{name}")] * is_temporary(name)
            for method, *arguments in requests:
                status, response = self.attempt(method, *arguments)
                if status is None:
                    self.unknown.add(name)
                elif status < 300 and method == "DELETE":
                    self.deleted.add(name)
                elif status < 300:
                    self.acknowledged[name] = version_of(response)
                elif name not in self.unknown:
                    self.unexpected.append(f"status {status} for {method} {name}")

    def increment(self):
        """Increments a counter with optimistic concurrency control."""
        path = f"{self.path}/configmaps/counter"
        while not self.stopped.is_set():
            status, item = self.attempt("GET", path)
            if status != 200:
                continue
            item["data"]["n"] = str(int(item["data"]["n"]) + 1)
            status, _ = self.attempt("PUT", path, item)
            if status in (None, 200):
                self.increments.append(status == 200)

    def wait_for_progress(self):
        count = len(self.success_times)
        wait_for("20 more successful requests", lambda: len(self.success_times) > count + 20, 60)

    def stop(self):
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def verify(self):
        expect(not self.unexpected, f"unexpected responses: {short(self.unexpected)}")
        found = {name: version for kind in KINDS for (_, name), version in versions(self.api.get(f"{self.path}/{kind}")).items()}
        for name, version in self.acknowledged.items():
            lost = f"{name} was acknowledged at version {version}, but has version {found.get(name)}"
            if name in self.deleted:
                expect(name not in found, f"{name} exists after its deletion")
            elif name not in self.unknown:
                expect(found.get(name) == version, lost)
            elif not is_temporary(name):
                expect(found.get(name, 0) >= version, lost)
        counter = int(self.api.get(f"{self.path}/configmaps/counter")["data"]["n"])
        low, high = sum(self.increments), len(self.increments)
        expect(low <= counter <= high, f"the counter is {counter} after {low} acknowledged of {high} attempted increments")


def test_kill_members(cluster):
    """Writes continue while members are killed and paused, and no acknowledged write is lost."""
    api, store = cluster.api, cluster.store
    path = api.create_namespace("faults")
    cluster.informers = [Informer(api, f"{path}/{kind}") for kind in (*KINDS, "pods")]
    deployments = "/apis/apps/v1/namespaces/faults/deployments"
    cluster.wait_for_service_account("faults")
    api.post(deployments, deployment("web", 20))
    first = store.leader()
    # None stands for the leader at the time of the fault.
    faults = [("kill", first), *(("kill", member) for member in store.nodes if member != first), ("pause", None), ("kill", None)]
    writers = Writers(api, path)
    try:
        for i, (fault, member) in enumerate(faults):
            leader, failed = store.leader(), writers.failed
            member = leader if member is None else member
            if fault == "pause":
                store.signal(member, signal.SIGSTOP)
                time.sleep(6)
                store.signal(member, signal.SIGCONT)
            else:
                store.kill(member)
            patch = {"spec": {"template": {"spec": {"containers": [{"name": "c", "image": f"example:{i + 2}"}]}}}}
            wait_for("a change of the Deployment", lambda: api.patch(f"{deployments}/web", patch, STRATEGIC), 60)
            writers.wait_for_progress()
            if fault == "kill":
                store.restart(member)
            store.wait_ready()
            time.sleep(3)
            print(f"{fault} of {'the leader' if member == leader else 'a follower'}: {writers.failed - failed} failed requests")
    finally:
        writers.stop()
    api.wait_for_rollout(f"{deployments}/web", 20)
    writers.verify()
    times = sorted(writers.success_times)
    outage = max(after - before for before, after in itertools.pairwise(times))
    print(f"{len(times)} requests, {len(writers.unknown)} objects with an unknown outcome, longest outage {outage:.1f} s")


@pytest.mark.after(test=test_kill_members)
def test_caches_after_faults(cluster):
    """The watches have missed no event during the faults, and the watch caches equal those of a new API server."""
    api, new = cluster.apis.values()
    for informer in cluster.informers:
        path = informer.path
        wait_for(f"the informer of {path}", lambda: equal_versions(informer.versions(), versions(api.get(path)), "objects"), 20)
        expect(not informer.out_of_order, f"{path}: {short(informer.out_of_order)}")
        informer.stopped = True
    cluster.start_apiserver("b")
    wait_for("the same state", lambda: equal_versions(state(api, resourceVersion="0"), state(new), "the API servers"), 30)
    cluster.kill("apiserver-b")
    print(f"{sum(informer.lists - 1 for informer in cluster.informers)} repeated lists")
