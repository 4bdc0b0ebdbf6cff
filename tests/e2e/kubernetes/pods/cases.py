"""The cases. Each one receives an `Installation` of three members under load, and a random generator.

After each case, `Installation.verify` checks the data.
"""

import contextlib
import json
import subprocess

from e2e.kubernetes.node import s3
from e2e.kubernetes.node.cluster import NODE
from e2e.kubernetes.node.images import NEXT_IMAGE
from e2e.kubernetes.pods.installation import NAMESPACE, is_ready, restarts_of
from e2e.kubernetes.pods.kubeadm import check_static_pod
from e2e.support import equal, expect

CASES = {}
# Seconds for which a case checks that the members do not change. This covers several retries of a pod that
# cannot join.
OBSERVATION_SECONDS = 10


def case(function):
    CASES[function.__name__] = function
    return function


@contextlib.contextmanager
def member_changes(nezha, expected, is_ordered=True):
    """Checks that the leaders log these changes during the block, by default in this order."""
    before = len(nezha.logs.member_changes())
    yield

    def logged():
        found = list(dict.fromkeys(nezha.logs.member_changes()[before:]))
        if not is_ordered and sorted(found) == sorted(expected):
            return True
        # A leader does not log a change if it loses leadership before the commit.
        allowed = [expected, *([each for each in expected if each != missing] for missing in expected)]
        return expect(found in allowed, f"expected {expected}, found {found}")

    nezha.wait("the changes of members in the logs", logged)


def scale_up(nezha, during=lambda: None):
    with member_changes(nezha, ["added 3", "promoted 3", "added 4", "promoted 4"]):
        nezha.scale(5)
        during()
        nezha.wait_for_members(new=[3, 4])


def scale_down(nezha, during=None):
    # During a fault of the API server, a pod may stop without waiting for its removal. The leader removes
    # such a member first.
    with member_changes(nezha, ["removed 4", "removed 3"], is_ordered=not during):
        nezha.scale(3)
        if during:
            during()
        nezha.wait_for_members(removed=[3, 4])


def restart_pods(nezha, during=lambda: None):
    old = nezha.uids()
    nezha.kubectl("rollout", "restart", "statefulset/nezha")
    during()
    nezha.wait_for_pods(3, replaced=old.values())


def replace_volume(nezha, ordinal):
    with member_changes(nezha, [f"{change} {ordinal}" for change in ("removed", "added", "promoted")]):
        nezha.delete_volumes(ordinal)
        nezha.wait_for_members(new=[ordinal])


def lose_majority(nezha, ordinals):
    """Deletes volumes at once, and checks that their pods stay down. Then restores them, so that the data can be checked."""
    old = {ordinal: nezha.volume(ordinal) for ordinal in ordinals}
    # Otherwise, the first empty pod could start while the other old pods still run.
    with nezha.cordoned():
        nezha.delete_volumes(*ordinals)
    changes, uids = nezha.logs.member_changes(), nezha.uids()

    def reasons_logged():
        logs = [nezha.logs.lines(uids[ordinal]) for ordinal in ordinals]
        return all(any("cannot join the cluster yet" in line and "reason=" in line for line in log) for log in logs)

    nezha.wait("the reason in the log of each empty pod", reasons_logged)
    writes = len(nezha.ledger.keys())

    def stay_down():
        pods = nezha.pods()
        equal([each for each in ordinals if is_ready(pods[each]) or restarts_of(pods[each])], [], "ready or restarted empty pods")
        equal(len(nezha.ledger.keys()), writes, "acknowledged writes without a majority")
        equal(nezha.logs.member_changes(), changes, "changes of members")

    nezha.observe(OBSERVATION_SECONDS, stay_down)
    nezha.restore_volumes(old)


@case
def upgrade(nezha, random):
    """A new image in values.yaml replaces all pods, and the members keep their ids."""
    old = nezha.uids()
    with nezha.step("rolling upgrade"):
        nezha.configure(image=NEXT_IMAGE)
        nezha.wait_for_pods(3, replaced=old.values())
    equal({pod["spec"]["containers"][0]["image"] for pod in nezha.pods().values()}, {NEXT_IMAGE}, "images")


@case
def restart(nezha, random):
    """The members keep their ids in a rolling restart."""
    nezha.configure()
    with nezha.step("rolling restart"):
        restart_pods(nezha)


@case
def drain(nezha, random):
    """A drain evicts one pod, and the disruption budget keeps the other two until the first one is back."""
    old, log = nezha.uids(), nezha.cluster.directory / "drain.log"

    def refusals():
        return log.read_text().count("would violate the pod's disruption budget")

    def evicted():
        uids = nezha.uids()
        return [ordinal for ordinal in old if uids.get(ordinal) != old[ordinal]]

    with nezha.step("drain"), nezha.cordoned(), open(log, "w") as output:
        command = ["kubectl", f"--namespace={NAMESPACE}", "drain", NODE]
        process = subprocess.Popen(command, env=nezha.cluster.environment(), stdout=output, stderr=output)
        nezha.wait("an eviction", evicted)
        before = refusals()
        nezha.wait("further attempts to evict the other pods", lambda: refusals() >= before + 2)
        nezha.ledger.wait_for_writes()
        equal(len(evicted()), 1, "evicted pods")
        process.kill()
        process.wait()


@case
def kill(nezha, random):
    """SIGKILL ends the leader, and later all members at once."""
    with nezha.step("kill -9 of the leader"):
        nezha.kill(nezha.leader())
    # The kubelet delays the second restart of a container by 10 s. The other two members are a majority.
    with nezha.step("kill -9 of all members"):
        nezha.kill(0, 1, 2)


@case
def scale(nezha, random):
    """Scaling to 5, 3 and 5 adds and removes members in order, and the old volumes do not prevent it."""
    with nezha.step("scale from 3 to 5"):
        scale_up(nezha)
    volumes = [nezha.volume(3), nezha.volume(4)]
    nezha.transfer_leadership(random.randrange(3))
    with nezha.step("scale from 5 to 3"):
        scale_down(nezha)
    with nezha.step("scale from 3 to 5 with old volumes"):
        scale_up(nezha)
    equal([nezha.volume(3), nezha.volume(4)], volumes, "volumes of pods 3 and 4")


@case
def scale_leader(nezha, random):
    """Pod 4 remains a member while it is deleted. Scaling down removes it, even if it is the leader."""
    scale_up(nezha)
    nezha.transfer_leadership(4)
    with nezha.step("delete the pod of the leader of five"), nezha.cordoned():
        nezha.delete_pods(4)
        nezha.observe(OBSERVATION_SECONDS, lambda: equal(sorted(nezha.members()), list(range(5)), "members"))
    nezha.transfer_leadership(4)
    with nezha.step("scale from 5 to 3 with the leader on pod 4"):
        scale_down(nezha)


@case
def scale_to_zero(nezha, random):
    """Scaling five members to 0 and back removes no member."""
    scale_up(nezha)
    with nezha.step("scale from 5 to 0 and back"):
        nezha.scale(0)
        nezha.wait_for_pods(0)
        nezha.scale(5)


@case
def lost_volume(nezha, random):
    """A follower, and then the leader on pod 0, lose their volumes and join with new ids."""
    nezha.transfer_leadership(0)
    with nezha.step("delete the volume of a follower"):
        replace_volume(nezha, random.choice([1, 2]))
    nezha.transfer_leadership(0)
    with nezha.step("delete the volume of the leader"):
        replace_volume(nezha, 0)


@case
def two_lost_volumes(nezha, random):
    """Two of three pods lose their volumes at once. They stay down and log the reason, and no member is removed."""
    with nezha.step("delete two of three volumes, and restore them"):
        lose_majority(nezha, random.sample(range(3), 2))


@case
def lost_initial_volumes(nezha, random):
    """Pods 0, 1 and 2 of five lose their volumes at once. They do not form a new, empty cluster."""
    scale_up(nezha)
    with nezha.step("delete three of five volumes, and restore them"):
        lose_majority(nezha, [0, 1, 2])


@case
def all_volumes_lost(nezha, random):
    """All three pods lose their volumes at once. They do not form a new, empty cluster."""
    with nezha.step("delete three of three volumes, and restore them"):
        lose_majority(nezha, [0, 1, 2])


@case
def restore(nezha, random):
    """A cluster with users loses all volumes. A restore from S3 to a revision keeps all earlier writes, and the backup continues."""
    target = f"s3://{s3.BUCKET}/nezha"
    s3.start(nezha.cluster)
    nezha.kvctl("user", "add", "root", "--role=root", "--no-password")
    nezha.kvctl("auth", "enable")
    nezha.create_secret("nezha-backup", s3.VARIABLES)
    nezha.configure(backup=target)

    def put_and_back_up(value):
        """Returns the revision of a put, when the backup has it."""
        nezha.rows("put", "marker", value)
        revision = nezha.rows("history", "marker", "--limit=1")[0]["revision"]

        def is_restorable():
            spans = json.loads(nezha.kubectl("exec", "deployment/nezha-backup", "--", "kvctl", "backup", "list", target, "-wjson"))
            return any(span["state"] == "restorable" and span["to_revision"] >= revision for span in spans)

        nezha.wait(f"revision {revision} in the backup", is_restorable)
        return revision

    put_and_back_up("first")
    with nezha.step("delete all volumes, and restore the backup"), nezha.ledger.paused():
        revision = put_and_back_up("restored")
        put_and_back_up("lost")
        with nezha.cordoned():
            nezha.delete_volumes(0, 1, 2)
            nezha.create_secret("nezha-restore", s3.VARIABLES | {"KVD_RESTORE_FROM": target, "KVD_RESTORE_REVISION": str(revision)})
        nezha.wait_for_members()
    nezha.kubectl("delete", "secret", "nezha-restore")
    equal([row["value"] for row in nezha.rows("scan", "marker")], ["restored"], "values")
    nezha.kubectl("exec", "deployment/nezha-backup", "--", "kvctl", "backup", "adopt", target)
    put_and_back_up("after the restore")


@case
def both_directions(nezha, random):
    """SIGKILL ends the leader of the kvd cluster that stores Kubernetes, during scaling and during a rolling restart."""
    store = nezha.cluster.store
    nezha.configure()

    def states():
        return {(pod["metadata"]["uid"], "deletionTimestamp" in pod["metadata"]) for pod in nezha.pods().values()}

    for name, action in (("scale from 3 to 5", scale_up), ("scale from 5 to 3", scale_down), ("rolling restart", restart_pods)):
        before = states()

        def kill_outer_leader():
            nezha.wait("the first change of a pod", lambda: states() != before)
            store.kill(store.leader())

        with nezha.step(f"{name}, and kill -9 of the outer leader"):
            action(nezha, kill_outer_leader)
        store.restart(*store.killed)
        store.wait_ready()


@case
def kubeadm(nezha, _):
    """kubeadm's static pod of etcd, with only its image replaced, serves an API server and survives SIGKILL."""
    check_static_pod(nezha.cluster)
