"""Checks that a leader raises the feature level of old data before it serves, without waiting for absent members.

testdata/clusters/level-3.tar.xz has the directories of three voters with the data of 0.2.0, which are still at its level, and
their keys. A later version added two of the voters, while an absent learner kept it from raising the level. Authentication is on.
"""

import base64
import json
import signal

import pytest

import clusters
from clusters import wait_for
from e2e.releases.archives import ARCHIVES, KEEP_HISTORY, LEVEL_FLOOR, PASSWORD, Member, extract, scratch_folder
from e2e.support import KVCTL, KVD, output, run

pytestmark = pytest.mark.ci

# The archive contains these addresses, and members cannot all move at once. No other test uses this host.
PEER_ADDRESSES = ["127.54.0.1:7401", "127.54.0.1:7402", "127.54.0.1:7403"]
COMPRESSIBLE = "c" * 20_000
RAISED = f"raised the feature level of the cluster level={LEVEL_FLOOR}"
KEY_REPLACED = "replaced the key that signs tokens"


def logs(cluster):
    return "".join(log.read_text() for log in cluster.directory.glob("*.log"))


def saved_bytes(status):
    return status["original_bytes"] - status["live_bytes"]


class OldCluster(clusters.Nezha):
    """The three voters of the archive, with new client ports. The test starts them."""

    def command(self, node):
        addresses = [f"--listen-client={self.endpoint(node)}", f"--listen-peer={PEER_ADDRESSES[node]}"]
        return [KVD, f"--name=n{node + 1}", f"--data-dir={self.data_dir(node)}", *addresses, KEEP_HISTORY]

    def start(self):
        extract(ARCHIVES / "clusters/level-3.tar.xz", self.directory)
        return self

    def kvctl(self, nodes, *words, check=True):
        login = {"KVCTL_USER": "root", "KVCTL_PASSWORD": PASSWORD}
        return output(KVCTL, f"--endpoints={','.join(self.endpoints(nodes))}", "--timeout=60s", *words, variables=login, check=check)

    def reachable(self, nodes):
        """Returns the statuses of the members that respond."""
        members = json.loads(self.kvctl(nodes, "status", "-w", "json", check=False))["members"]
        return [member for member in members if member["reachable"]]

    def keys(self, node):
        token = self.request(node, "/v3/auth/authenticate", {"name": "root", "password": PASSWORD})["token"]
        everything = base64.b64encode(b"\0").decode()
        connection = self.connect(node, 60)
        connection.request("POST", "/v3/kv/range", json.dumps({"key": everything, "range_end": everything}), {"Authorization": token})
        return json.load(connection.getresponse()).get("kvs")


def test_a_member_with_the_data_of_0_2_does_not_wait_for_its_read_replica():
    with scratch_folder() as root:
        extract(ARCHIVES / "0.2.0.tar.xz", root)
        with Member(root / "directories/after-gc", "n1") as member:
            assert member.status()["feature_level"] == LEVEL_FLOOR
            member.ok("maintenance/alarm", {"action": "DEACTIVATE", "memberID": "member", "alarm": "NOSPACE"})
            member.kvctl("put", "new", COMPRESSIBLE)
            assert saved_bytes(member.status()) > len(COMPRESSIBLE) / 2
            wait_for("a private key of tokens", lambda: KEY_REPLACED in logs(member))
            assert RAISED in logs(member)


def test_a_recovery_raises_the_data_of_0_2():
    with scratch_folder() as root:
        extract(ARCHIVES / "0.2.0.tar.xz", root)
        directory = root / "directories/after-gc"
        run(KVD, "recover", directory)
        with Member(directory, "n1") as member:
            assert member.status()["feature_level"] >= LEVEL_FLOOR
            member.signal(0, signal.SIGTERM)
            assert RAISED not in logs(member) and KEY_REPLACED not in logs(member), "the recovery has left this to the leader"


def test_two_of_three_members_raise_old_data_and_the_next_level_waits_for_the_third():
    with scratch_folder() as root, OldCluster(KVD, root) as cluster:
        old_keys = json.loads((root / "keys.json").read_text())
        majority = [0, 1]
        for node in majority:
            cluster.execute(node)
        # kvctl is already retrying when the election ends, so this write can arrive before the raise.
        cluster.kvctl(majority, "put", "~new", COMPRESSIBLE)
        [leader] = [status for status in cluster.reachable(majority) if status["role"] == "leader"]
        assert leader["feature_level"] == LEVEL_FLOOR
        assert saved_bytes(leader) > len(COMPRESSIBLE) / 2
        wait_for("a private key of tokens", lambda: KEY_REPLACED in logs(cluster))
        assert RAISED in logs(cluster)
        wait_for("a leader that waits for n3", lambda: "upgrade waits for older or unreachable members" in logs(cluster))
        assert [status["feature_level"] for status in cluster.reachable(majority)] == [LEVEL_FLOOR] * 2

        cluster.execute(2)
        cluster.wait_ready()
        highest = [leader["feature_level_max"]] * 3
        wait_for("the highest level", lambda: [status["feature_level"] for status in cluster.reachable(cluster.nodes)] == highest)
        for node in cluster.nodes:
            assert cluster.keys(node)[:-1] == old_keys
        cluster.kvctl(cluster.nodes, "check", "replicas")
        for node in cluster.nodes:
            cluster.signal(node, signal.SIGTERM)
            run(KVD, "check", cluster.data_dir(node))
