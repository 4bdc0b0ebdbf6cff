"""Changes members with etcd's tools and flags, and mixes members of kvd and etcd.

The tests of habits also pass with --control.
"""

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
import tempfile
import time
import urllib.error
import urllib.request

import pytest

import clusters
from clusters import wait_for
from e2e.support import KVCTL, KVD, MEMORY, TIMEOUT, etcd_tool, find_etcd, run

pytestmark = pytest.mark.needs("etcd", "etcdctl")

EXIT_REFUSED = 13
# Errors of calls without an effect. etcd is unhealthy for 5 s after the start of a member.
TRANSIENT = re.compile("unhealthy cluster|no leader")


class Member:
    def __init__(self, cluster, name):
        self.cluster, self.name, self.process = cluster, name, None
        self.client, self.peer = cluster.new_url(), cluster.new_url()
        self.data, self.log = cluster.directory / name, cluster.directory / f"{name}.log"
        self.variables = {"ETCD_NAME": name}

    def start(self, program=None):
        flags = [f"--data-dir={self.data}", f"--listen-peer-urls={self.peer}", *self.cluster.flags]
        flags += [f"--listen-client-urls={self.client}", f"--advertise-client-urls={self.client}"]
        variables = self.cluster.variables | {"ETCD_INITIAL_ADVERTISE_PEER_URLS": self.peer} | self.variables
        with self.log.open("w") as log:
            command = [program or self.cluster.program, *flags]
            self.process = subprocess.Popen(command, env=variables, stdout=log, stderr=log, preexec_fn=clusters.die_with_parent)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def wipe(self):
        self.kill()
        shutil.rmtree(self.data)

    def request(self, path, body=None):
        request = urllib.request.Request(self.client + path, body, self.cluster.headers)
        try:
            return urllib.request.urlopen(request, timeout=TIMEOUT, context=self.cluster.context).read().decode()
        except urllib.error.HTTPError as error:
            return error.read().decode()

    def call(self, path, **body):
        try:
            return json.loads(self.request(f"/v3/{path}", json.dumps(body).encode()))
        except OSError as error:
            return {"message": str(error)}

    def change(self, what, **body):
        """Returns the first response to a change of members that is not a transient error."""

        def attempt():
            response = self.call(f"cluster/member/{what}", **body)
            return not TRANSIENT.search(response.get("message", "")) and response

        return wait_for(f"member {what}", attempt)

    def etcdctl(self, *arguments, program=None):
        options = [f"--endpoints={self.client}", "--command-timeout=60s", "--dial-timeout=60s", *self.cluster.options]

        def attempt():
            done = run(program or etcd_tool("etcdctl"), *options, *arguments, check=False)
            return not (done.returncode and TRANSIENT.search(done.stderr)) and done

        done = wait_for(f"etcdctl {arguments}", attempt)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def kvctl(self, *arguments):
        return run(KVCTL, f"--endpoints={self.client}", *arguments, check=False)

    def listed(self, other):
        """Returns the entry of `other` in the local list of this member."""
        members = self.call("cluster/member/list").get("members", [])
        return next((member for member in members if member["peerURLs"] == [other.peer]), {})

    def id_of(self, other):
        return f"{int(self.listed(other)['ID']):x}"

    def add(self, new, *options, program=None):
        """Adds `new` through this member, and gives it the printed variables. Returns its id."""
        printed = self.etcdctl("member", "add", new.name, f"--peer-urls={new.peer}", *options, program=program)
        new.variables = dict(re.findall(r'^(ETCD_\w+)="(.*)"$', printed, re.MULTILINE))
        return str(int(printed.split()[1], 16))

    def wait_listed(self, new, member_id, **more):
        expected = {"ID": member_id, "name": new.name, "peerURLs": [new.peer], "clientURLs": [new.client], **more}
        wait_for(f"{expected} in the list", lambda: self.listed(new) == expected)

    def wait_writes(self):
        wait_for(f"a write through {self.name}", lambda: "header" in self.call("kv/put", key="YQ=="))

    def wait_log(self, text):
        wait_for(f"'{text}' in the log of {self.name}", lambda: text in self.log.read_text())

    def is_leader(self):
        status = self.call("maintenance/status")
        return "leader" in status and status["leader"] == status["header"]["member_id"]


class Cluster:
    def __init__(self, directory, program, tls, variables):
        self.directory, self.program, self.variables = directory, program, variables
        self.members, self.ports = [], clusters.free_ports(20)
        # Flags of the servers, options of etcdctl, and settings of JSON calls.
        self.flags, self.options, self.headers, self.context = [], [], {}, None
        if tls:
            run(KVD, "certs", f"--dir={directory}", "all=127.0.0.1")
            ca, cert, key = (directory / name for name in ("ca.pem", "members/all.pem", "members/all-key.pem"))
            self.flags = [f"--cert-file={cert}", f"--key-file={key}", f"--peer-cert-file={cert}", f"--peer-key-file={key}"]
            self.flags += [f"--peer-trusted-ca-file={ca}", "--peer-client-cert-auth"]
            self.options, self.context = [f"--cacert={ca}"], ssl.create_default_context(cafile=ca)

    def new_url(self):
        return f"{'https' if self.context else 'http'}://127.0.0.1:{self.ports.pop()}"

    def new_member(self):
        self.members.append(Member(self, f"n{len(self.members) + 1}"))
        return self.members[-1]

    def by_role(self):
        """Returns the running members, with the leader first."""
        running = [member for member in self.members if member.process and member.process.poll() is None]
        leader = wait_for("a leader", lambda: next(filter(Member.is_leader, running), None))
        return sorted(running, key=lambda member: member != leader)


@contextlib.contextmanager
def started(program, size, tls=False, **variables):
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory:
        # An election during a change would make its outcome unknown.
        cluster = Cluster(pathlib.Path(directory), program, tls, {"ETCD_ELECTION_TIMEOUT": "2500"} | variables)
        try:
            members = [cluster.new_member() for _ in range(size)]
            for member in members:
                member.variables["ETCD_INITIAL_CLUSTER"] = ",".join(f"{each.name}={each.peer}" for each in members)
                member.start()
            for member in members:
                member.wait_writes()
            yield cluster
        except Exception:
            for log in sorted(cluster.directory.glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-15:], sep="\n  ")
            raise
        finally:
            for member in cluster.members:
                member.kill()


@pytest.fixture
def program(tested, scratch):
    """The tested program, under the name etcd."""
    (scratch / "etcd").symlink_to(tested.program())
    return scratch / "etcd"


def responses(program):
    """Returns the responses of a follower to valid and invalid changes, without ids and ports."""
    with started(program, 3) as cluster:
        leader, follower, other = cluster.by_role()
        results = []

        def record(what, response):
            def shape(member):
                return sorted(member), member["peerURLs"] if "name" not in member else []

            members = sorted(map(shape, response.get("members", [])))
            added = shape(response["member"]) if "member" in response else None
            results.append((what, response.get("code"), response.get("message"), sorted(response.get("header", {})), added, members))

        def change(what, **body):
            response = follower.change(what, **body)
            record(what, response)
            record("list", follower.call("cluster/member/list"))
            return response

        for urls in [], ["127.0.0.1:1"], ["http://127.0.0.1"], ["ftp://127.0.0.1:1"], ["http://127.0.0.1:1/a"], [leader.peer]:
            change("add", peerURLs=urls)
        for absent in 0, 404:
            change("remove", ID=absent)
            change("promote", ID=absent)
            change("update", ID=absent, peerURLs=["http://127.0.0.1:1"])
        leader_id = follower.listed(leader)["ID"]
        change("promote", ID=leader_id)
        for is_learner, url in (True, "http://127.0.0.1:1"), (False, "http://127.0.0.1:3"):
            added = change("add", peerURLs=[url], isLearner=is_learner)["member"]["ID"]
            if is_learner:
                change("promote", ID=added)
                change("add", peerURLs=[url, "http://127.0.0.1:2"])
            else:
                # In etcd 3.5.16, an update makes a learner a voter.
                change("update", ID=added, peerURLs=[leader.peer])
                change("update", ID=added, peerURLs=["http://127.0.0.1:2"])
            change("remove", ID=added)
            change("remove", ID=added)
        other.kill()
        if program == find_etcd():
            follower.wait_log(f'became inactive (message send to peer failed)","peer-id":"{follower.id_of(other)}')
        record("remove without a majority", follower.call("cluster/member/remove", ID=leader_id))
        return results


def test_comparison(program):
    pairs = zip(responses(find_etcd()), responses(program), strict=True)
    assert [f"etcd: {etcd}, Nezha: {nezha}" for etcd, nezha in pairs if etcd != nezha] == []


def test_habit_replace(program):
    """Replaces a dead member through a follower, with authentication and etcdctl 3.4. Then removes the leader."""
    with started(program, 3) as cluster:
        leader, follower, dead = cluster.by_role()
        for command in "put kept 1", "user add root:password", "user grant-role root root", "auth enable":
            follower.etcdctl(*command.split())
        assert follower.change("add", peerURLs=[cluster.new_url()]).get("message") == "etcdserver: user name is empty"
        cluster.options.append("--user=root:password")

        def login():
            cluster.headers["Authorization"] = follower.call("auth/authenticate", name="root", password="password")["token"]

        login()
        dead.wipe()
        follower.etcdctl("member", "remove", follower.id_of(dead))
        # Each removal replaces the key of tokens.
        login()
        added = follower.add(dead, program="etcdctl")
        assert follower.listed(dead) == {"ID": added, "peerURLs": [dead.peer]}
        dead.start()
        follower.wait_listed(dead, added)
        dead.wait_writes()
        leader, follower, _ = cluster.by_role()
        follower.etcdctl("member", "remove", follower.id_of(leader))
        leader.process.wait(TIMEOUT)
        wait_for("two new keys", lambda: sum(each.log.read_text().count("replaced the key") for each in cluster.members) >= 2)
        login()
        follower.wait_writes()
        assert follower.listed(leader) == {}
        assert follower.etcdctl("get", "kept") == "kept\n1\n"


def test_habit_kubeadm(program):
    """Makes the calls of `kubeadm join` and `kubeadm reset`, with TLS."""
    with started(program, 1, tls=True) as cluster:
        first, second = cluster.members[0], cluster.new_member()
        first.etcdctl("put", "kept", "1")
        added = first.add(second, "--learner")
        second.start()
        first.wait_listed(second, added, isLearner=True)
        wait_for("the promotion", lambda: "members" in first.change("promote", ID=added))
        second.wait_listed(second, added)
        # `kubeadm upgrade` writes the flags of a first member.
        second.kill()
        second.variables = {"ETCD_NAME": second.name, "ETCD_INITIAL_CLUSTER": f"{second.name}={second.peer}"}
        second.start()
        second.wait_writes()
        leader, last = cluster.by_role()
        leader.etcdctl("member", "remove", leader.id_of(leader))
        leader.process.wait(TIMEOUT)
        last.wait_writes()
        assert last.etcdctl("get", "kept") == "kept\n1\n"
        refusal = last.change("remove", ID=last.listed(last)["ID"])
        assert refusal.get("message") == "etcdserver: re-configuration failed due to not enough started members"


def test_update(program):
    """The cluster works between an update and the move, and after one member or all members have moved."""
    with started(program, 3) as cluster:
        leader, follower, _ = cluster.by_role()
        for moving in [leader], cluster.members:
            for member in moving:
                member_id, member.peer = follower.id_of(member), cluster.new_url()
                follower.etcdctl("member", "update", member_id, f"--peer-urls={member.peer}")
                assert follower.id_of(member) == member_id
            for member in cluster.members:
                member.wait_writes()
            for member in moving:
                member.kill()
            for member in moving:
                member.start()
            for member in cluster.members:
                member.wait_writes()
                wait_for("the new address in Raft", lambda: member.peer.removeprefix("http://") in follower.kvctl("member", "list").stdout)


def test_unstarted(program):
    """Unstarted members cost neither the majority nor disk space, and block no join."""
    with started(program, 1, KVD_LOG_SEGMENT_BYTES="1MiB") as cluster:
        first, second = cluster.members[0], cluster.new_member()
        ids = [first.change("add", peerURLs=[f"http://127.0.0.1:{port}"])["member"]["ID"] for port in range(1, 8)]
        ids.append(first.add(second))
        assert first.change("add", peerURLs=["http://127.0.0.1:9"]).get("message") == "etcdserver: too many learner members in cluster"

        def status():
            return json.loads(first.kvctl("status", "-w", "json").stdout)

        for _ in range(8):
            assert first.call("kv/put", key="Yg==", value=base64.b64encode(os.urandom(600_000)).decode()).get("message") is None
        first.kvctl("gc", "run").check_returncode()
        wait_for("a purge of the log", lambda: status()["members"][0]["purged_index"] > 0)
        report = status()
        assert (report["available"], report["healthy"]) == (True, False)
        assert [(problem["kind"], problem["member"]) for problem in report["problems"] if problem["kind"] != "warning"] == [("unstarted", each) for each in ids]
        wait_for("the status page", lambda: first.request("/ui").count("Not started") == len(ids))
        for command in "check replicas", "clients", f"member remove {ids[0]}":
            first.kvctl(*command.split()).check_returncode()

        # With the state `existing`, a node waits for its cluster.
        first.kill()
        second.start()
        second.wait_log("waiting for the member list")
        first.start()
        first.wait_listed(second, ids[-1])
        second.wait_writes()


@pytest.mark.parametrize("variables", [{}, {"KVD_AUTO_MEMBERSHIP": "true"}], ids=["manual", "automatic"])
def test_promotion(program, variables):
    """A later leader promotes a new voter, but not a requested learner."""
    with started(program, 3, **variables) as cluster:
        leader, follower, other = cluster.by_role()
        learner, voter = cluster.new_member(), cluster.new_member()
        learner_id, voter_id = follower.add(learner, "--learner"), follower.add(voter)
        leader.kill()
        learner.start()
        follower.wait_listed(learner, learner_id, isLearner=True)
        wait_for("the learner to catch up", lambda: "kvs" in learner.call("kv/range", key="YQ=="))
        voter.start()
        follower.wait_listed(voter, voter_id)
        if variables:
            # The learner does not block an automatic replacement.
            old_id = follower.listed(leader)["ID"]
            leader.wipe()
            leader.start()
            wait_for("the replacement", lambda: (new := follower.listed(leader)) and new["ID"] != old_id and "isLearner" not in new)
        assert follower.listed(learner).get("isLearner") is True
        other.etcdctl("member", "promote", follower.id_of(learner))
        follower.wait_listed(learner, learner_id)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_mixed(program, tls):
    """kvd does not become a member of etcd, and etcd does not disturb a cluster of kvd."""

    def expect_refusal(*members):
        for member in members:
            member.start(program)
        for member in members:
            assert member.process.wait(TIMEOUT) == EXIT_REFUSED
            member.wait_log("`kvctl import`: see docs/migration.md")
            assert (member.data / "IDENTITY").exists() is False

    with started(find_etcd(), 3, tls) as cluster:
        first, second, third = cluster.members
        added = cluster.new_member()
        third.add(added, "--learner")
        expect_refusal(added)
        first.wipe()
        expect_refusal(first)
        third.wait_writes()
        second.wipe()
        expect_refusal(first, second)
        # The first member of kubeadm lists only itself.
        first.variables["ETCD_INITIAL_CLUSTER"] = f"{first.name}={first.peer}"
        # The call of a busy etcd arrives late.
        third.process.send_signal(signal.SIGSTOP)
        first.start(program)
        time.sleep(1)
        third.process.send_signal(signal.SIGCONT)
        first.wait_log("not creating a cluster until kvd is restarted")
        assert ((first.data / "IDENTITY").exists(), third.process.poll()) == (False, None)

    with started(program, 1, tls) as cluster:
        first, added = cluster.members[0], cluster.new_member()
        # Otherwise a call of etcd stops a cluster that is as new as this one.
        (first.data / "ETCD").unlink()
        member_id = first.add(added)
        added.start(find_etcd())
        assert added.process.wait(TIMEOUT) != 0
        first.wait_log("docs/migration.md")
        added.wipe()
        added.variables["ETCD_INITIAL_CLUSTER_STATE"] = "new"
        added.start(find_etcd())
        first.kill()
        first.start()
        first.wait_log(added.peer)
        first.wait_writes()
        assert first.listed(added) == {"ID": member_id, "peerURLs": [added.peer]}
