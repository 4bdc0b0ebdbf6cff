"""Checks that members and clients of the last release work with those of this build.

Under the workloads of the fault harness, two of three members are upgraded and go back, and then all are upgraded. In the mixed
cluster each version leads, sends a snapshot to the other one, and is killed. The history is checked after each step.
This build has the feature level of the release, or the next one. With the same level, the whole cluster goes back at the end.
With the next one, a new cluster of the release imports an etcd snapshot, as docs/operating/upgrades.md describes.
A second cluster is upgraded with authentication on, and without TLS.
"""

import filecmp
import json
import pathlib
import re
import signal
import subprocess

import pytest

import clusters
from clusters import ROOT, say, wait_for
from e2e.faults.harness import NEEDS, harness
from e2e.support import KVD, PROGRAMS, SEED, etcd_tool, run

# Number of revisions that the clients write between two changes of the cluster.
REVISIONS = 500
KEYS_FOR_THE_WAY_BACK = 20
LOGIN = {"KVCTL_USER": "root", "KVCTL_PASSWORD": "a long password"}


class MixedCluster(clusters.Nezha):
    """Three members under load. `versions` has the folder of the programs of each member."""

    # Small segments, so that gc runs on the files of both versions.
    options = ("--log-segment-bytes=1MiB",)

    def __init__(self, release, directory):
        super().__init__("", directory)
        self.release, self.versions = release, [release for _ in self.nodes]
        self.members = ",".join(f"n{node + 1}={self.endpoint(node)}" for node in self.nodes)

    def command(self, node):
        return [self.versions[node] / "kvd", *super().command(node)[1:]]

    def kvctl(self, *words, version=PROGRAMS, nodes=None):
        return run(version / "kvctl", f"--endpoints={','.join(self.endpoints(nodes))}", "--timeout=60s", *words).stdout

    def wait_writes(self, node):
        def revision():
            return int(self.statuses([node])[node]["header"]["revision"])

        goal = revision() + REVISIONS
        wait_for(f"revision {goal} on n{node + 1}", lambda: revision() >= goal)

    def rejoin(self, node):
        self.execute(node)
        self.wait_ready()
        self.wait_writes(node)

    def install(self, version, nodes):
        """Restarts members with another version, one at a time."""
        for node in nodes:
            self.signal(node, signal.SIGTERM)
            assert self.processes[node].returncode == 0, self.log_tails()
            self.versions[node] = version
            self.rejoin(node)

    def lead(self, leader, follower):
        """Lets `leader` replicate to `follower` through the log and through a snapshot, and then kills it."""
        self.kvctl("leader", "transfer", f"n{leader + 1}")
        self.wait_writes(follower)
        self.signal(follower, signal.SIGKILL)
        self.wait_writes(leader)
        self.kvctl("purge", nodes=[node for node in self.nodes if node != follower])
        log = self.directory / f"n{follower + 1}.log"
        snapshots = log.read_text().count("installed a snapshot")
        self.rejoin(follower)
        assert log.read_text().count("installed a snapshot") > snapshots, f"n{follower + 1} has received no snapshot"
        assert self.leader() == leader, f"n{leader + 1} has lost leadership"
        self.signal(leader, signal.SIGKILL)
        self.wait_writes(follower)
        self.rejoin(leader)

    def check(self, clients, step):
        """Checks all responses so far, and lets the kvctl of each version write, read and compare the replicas."""
        print(f"check {self.members}", file=clients.stdin, flush=True)
        found = json.loads(clients.stdout.readline())
        assert not found["findings"] and not found["undecided"], f"{step}: {found}"
        for version in (self.release, PROGRAMS):
            self.kvctl("put", "step", f"{step} {version}", version=version)
            assert self.kvctl("get", "step", version=version) == f"{step} {version}"
            self.kvctl("check", "replicas", version=version)
        say(f"{step}: {found['operations']} operations are linearizable, and the replicas are equal")

    def levels(self, field="feature_level"):
        """Returns the different values of a field in the statuses of the members."""
        return {status[field] for status in json.loads(self.kvctl("status", "-w", "json"))["members"]}


class ClusterWithUsers(MixedCluster):
    """Three members without load, which kvctl calls as root."""

    def kvctl(self, *words, version=PROGRAMS, nodes=None):
        endpoints = f"--endpoints={','.join(self.endpoints(nodes))}"
        return run(version / "kvctl", endpoints, "--timeout=60s", *words, variables=LOGIN).stdout

    def wait_writes(self, node):
        """Writes and reads through each member, since each one must be able to call the leader."""
        for each in self.nodes:
            self.kvctl("put", "restarted", f"n{node + 1} through n{each + 1}", nodes=[each])
            assert self.kvctl("get", "restarted", nodes=[node]) == f"n{node + 1} through n{each + 1}"

    def serves_strangers(self, node):
        endpoint = f"--endpoints=127.0.0.1:{self.peer_ports[node]}"
        return run(PROGRAMS / "kvctl", endpoint, "--timeout=5s", "member", "list", check=False).returncode == 0


def build_release():
    """Returns the folder of the programs of the last release."""
    return pathlib.Path(subprocess.check_output([ROOT / "tests/e2e/releases/build.sh"], text=True).strip())


def go_back_by_import(cluster, scratch):
    """Moves the keys of `cluster` to a new cluster of the release."""
    for number in range(KEYS_FOR_THE_WAY_BACK):
        cluster.kvctl("put", f"back/{number}", str(number) * 1000)
    snapshot = scratch / "etcd.db"
    run(etcd_tool("etcdctl"), f"--endpoints={cluster.endpoint(0)}", "snapshot", "save", snapshot)
    # The workloads still change their own keys.
    keys = cluster.kvctl("scan", "back/")
    assert len(keys.splitlines()) == KEYS_FOR_THE_WAY_BACK
    with MixedCluster(cluster.release, scratch / "back") as back:
        back.kvctl("import", "--file", snapshot, version=cluster.release)
        assert back.kvctl("scan", "back/", version=cluster.release) == keys
        assert back.kvctl("get", "step", version=cluster.release) == cluster.kvctl("get", "step")
        back.kvctl("check", "replicas", version=cluster.release)


@pytest.mark.ci
@pytest.mark.needs("etcd")
def test_a_mixed_cluster_serves_and_upgrades(scratch):
    release = build_release()
    # Both can report the same version.
    assert not filecmp.cmp(release / "kvd", PROGRAMS / "kvd", shallow=False), "this build is the release"
    with MixedCluster(release, scratch / "cluster") as cluster:
        attend = [ROOT / "target/debug/nezha-jepsen", "attend", f"--members={cluster.members}", "--workload=mixed", f"--seed={SEED}"]
        with subprocess.Popen([*attend, "--rate=300"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as clients:
            cluster.wait_writes(0)
            (old_level,) = cluster.levels("feature_level_max")
            # One member stays on the release, so that the cluster keeps its feature level.
            cluster.install(PROGRAMS, [0, 1])
            cluster.lead(0, follower=2)
            cluster.check(clients, "this build leads")
            cluster.lead(2, follower=1)
            cluster.check(clients, "the release leads")
            # A requested run of this build ends under load.
            cluster.kvctl("gc", "run", "--wait", nodes=[0, 1])
            assert cluster.levels() == {old_level}
            cluster.install(release, [0, 1])
            cluster.check(clients, "back on the release")
            cluster.install(PROGRAMS, cluster.nodes)
            (new_level,) = cluster.levels("feature_level_max")
            assert new_level in (old_level, old_level + 1), "all changes of a version must share one new feature level"
            wait_for("the feature level of this build", lambda: cluster.levels() == {new_level})
            cluster.wait_writes(0)
            cluster.check(clients, "upgraded")
            if new_level == old_level:
                cluster.install(release, cluster.nodes)
                cluster.check(clients, "all back on the release")
            else:
                go_back_by_import(cluster, scratch)


@pytest.mark.ci
def test_a_cluster_with_users_upgrades_and_closes_its_peer_ports(scratch):
    release = build_release()
    with ClusterWithUsers(release, scratch / "cluster") as cluster:
        cluster.add_user("root", LOGIN["KVCTL_PASSWORD"])
        cluster.request(0, "/v3/auth/enable", {})
        cluster.install(PROGRAMS, [0, 1])
        for leader, follower in (0, 2), (2, 1):
            cluster.kvctl("leader", "transfer", f"n{leader + 1}")
            cluster.install(cluster.versions[follower], [follower])
        # No member knows the state of the cluster when it starts.
        for node in cluster.nodes:
            cluster.signal(node, signal.SIGKILL)
        for node in cluster.nodes:
            cluster.execute(node)
        cluster.wait_ready()
        cluster.install(PROGRAMS, [2])
        (level,) = cluster.levels("feature_level_max")
        wait_for("the feature level of this build", lambda: cluster.levels() == {level})
        assert not any(cluster.serves_strangers(node) for node in cluster.nodes)
        cluster.install(PROGRAMS, cluster.nodes)
        cluster.kvctl("check", "replicas")


@NEEDS
def test_a_cluster_upgrades_during_faults():
    faults = "kill,pause,restart,kill-at-call,kill-at-install,burst,power-cut,partition,client-cut,loss,delay,api"
    printed = harness("run", "--quiet", "--tls", "--kvd", KVD, "--upgrade-from", build_release() / "kvd", "--seconds=240", "--only", faults)
    # The harness lists the version at the start, and then each different one at the end. It lists only one while this build
    # has the version and the feature level of the release.
    version = re.escape(run(KVD, "--version").stdout.split()[1])
    upgraded = rf"(?m)^(kvd \S+, feature level \d+ of \d+, then )?kvd {version}, feature level (\d+) of \2$"
    assert re.search(upgraded, printed), "the cluster has not completed the upgrade"


@pytest.mark.ci
@pytest.mark.needs("etcd")
def test_a_ttl_is_a_lease_until_the_upgrade_and_again_in_an_etcd_snapshot(scratch):
    release = build_release()
    with ClusterWithUsers(release, scratch / "cluster") as cluster:

        def put(key, nodes=None):
            """Returns what `kvctl ttl` reports about a new key with a TTL of an hour."""
            assert cluster.kvctl("put", key, "v", "--ttl=1h", nodes=nodes) == "OK\n"
            ttl = json.loads(cluster.kvctl("ttl", key, "-w", "json"))
            assert 3500 < ttl["ttl"] <= 3600, ttl
            return ttl

        assert put("ttl/release")["lease"]
        cluster.install(PROGRAMS, [0, 1])
        for leader in 0, 2:
            cluster.kvctl("leader", "transfer", f"n{leader + 1}")
            assert all(put(f"ttl/mixed/{leader}/{node}", [node])["lease"] for node in cluster.nodes)
            refused = run(PROGRAMS / "kvctl", f"--endpoints={cluster.endpoint(1)}", "put", "k", "v", "--keep-ttl", check=False)
            assert refused.returncode == 4 and "feature level 8" in refused.stderr, refused
        cluster.install(PROGRAMS, [2])
        wait_for("feature level 8", lambda: cluster.levels() == {8})
        for number in range(3):
            ttl = put(f"ttl/new/{number}")
            assert ttl["deadline"] and not ttl["lease"]

        snapshot = scratch / "etcd.db"
        run(etcd_tool("etcdctl"), f"--endpoints={cluster.endpoint(0)}", "snapshot", "save", snapshot)
        with MixedCluster(release, scratch / "back") as back:
            back.kvctl("import", "--file", snapshot, version=release)
            ttls = [json.loads(back.kvctl("ttl", f"ttl/new/{number}", "-w", "json")) for number in range(3)]
            assert all(3500 < ttl["granted_ttl"] <= 3960 for ttl in ttls), ttls
            assert len(back.kvctl("scan", "ttl/").splitlines()) == 10
