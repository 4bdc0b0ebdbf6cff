"""Runs three PostgreSQL servers under Patroni on three members of Nezha, and injects faults. Needs isolate.sh.

On Nezha, Patroni uses TLS, and logs in as a user that has only its own prefix.

A case passes if PostgreSQL accepts writes again, no two servers were primaries at the same time, both replicas follow again,
and no server lacks an acknowledged row. The last test passes if the store refused no call, no watches ended early, and
Patroni logged no unexpected error about the store.
"""

import itertools
import os
import pathlib
import shutil
import signal
import tempfile
import time

import pytest

import clusters
from clusters import ROOT, Failed, wait_for
from e2e.postgresql.clients import Clients, query
from e2e.postgresql.databases import NODES, PORTS, TIMES, Databases
from e2e.support import on_failure

pytestmark = pytest.mark.needs("target/patroni/bin/patroni")

LOGS = ROOT / "target/test/postgresql"
PASSWORD = "password of Patroni"
# Time limit of each wait, in seconds.
PATIENCE = 120
# Seconds by which an outage may exceed that with etcd. A busy machine can cause one more failover, which
# takes a TTL.
OUTAGE_MARGIN = 2 * TIMES["ttl"]


def wait(what, condition):
    """Waits until `condition` returns a true value, and returns it."""
    return wait_for(what, condition, PATIENCE, 0.3, errors=(ValueError, KeyError))


class Store(clusters.Cluster):
    def restart(self, nodes, pause):
        for node in nodes:
            self.signal(node, signal.SIGKILL)
        time.sleep(pause)
        for node in nodes:
            self.execute(node)
        self.wait_ready()


class Nezha(Store, clusters.SecureNezha):
    def admit_patroni(self):
        """Adds the user of Patroni, and returns its settings. Its certificate belongs to no user."""
        self.add_user("patroni", PASSWORD, "/service/test/")
        files = dict(zip(("cacert", "cert", "key"), self.certificate("users/client")))
        return {"protocol": self.scheme, "username": "patroni", "password": PASSWORD, **files}


class Etcd(Store, clusters.Etcd):
    def admit_patroni(self):
        return {}


class Failover:
    def __init__(self, store, databases):
        self.store, self.databases = store, databases
        primary, _ = wait("PostgreSQL runs with two replicas", databases.roles)
        query(PORTS[primary], "CREATE TABLE numbers (number bigint PRIMARY KEY)")
        self.clients = Clients(PORTS)

    def wait_commit(self, nodes=NODES):
        """Waits until one of the nodes acknowledges a new commit."""
        count = len(self.clients.commits)
        wait(f"{' or '.join(nodes)} accepts writes", lambda: any(each.node in nodes for each in self.clients.commits[count:]))

    def run(self, name):
        """Runs one case and returns its outage in seconds."""
        inject, etcd_outage = CASES[name]
        self.wait_commit()
        self.primary, self.replica = wait("both replicas follow before the fault", self.databases.roles)
        self.others = [node for node in NODES if node != self.primary]
        began = time.monotonic()
        inject(self)
        self.wait_commit()
        outage, limit = self.clients.outage(began), etcd_outage + OUTAGE_MARGIN
        self.store.check_running()
        wait("both replicas follow after the fault", self.databases.roles)
        for node, port in PORTS.items():
            wait(f"{node} has all acknowledged rows", lambda: self.clients.check_rows(port))
        problems = [*self.clients.two_writers()]
        # Without Patroni, the old server remains a primary. Synchronous replication must prevent its commits.
        if name != "patroni-killed":
            problems += self.clients.two_primaries(began)
        if outage > limit:
            problems.append(f"outage too long: {outage:.1f} s, limit {limit} s")
        if problems:
            raise Failed("; ".join(problems[:3]))
        return outage

    def switchover(self):
        def switched():
            if self.databases.roles()[0] == self.replica:
                return True
            # Patroni refuses the switchover if the candidate does not respond within 2 s.
            self.databases.switch_over(self.replica)

        wait(f"{self.replica} is the primary", switched)

    def primary_killed(self):
        self.databases.kill(self.primary)
        self.wait_commit(self.others)
        self.databases.start(self.primary)

    def patroni_killed(self):
        self.databases.kill_patroni(self.primary)
        self.wait_commit(self.others)
        # Gives the old primary time to acknowledge a commit, which would be an error.
        time.sleep(5)
        self.databases.start(self.primary)

    def primary_cut_off(self):
        self.databases.cut_off(self.primary)
        self.wait_commit(self.others)
        time.sleep(5)
        self.databases.reconnect()

    def store_leader_killed(self):
        self.store.restart([self.store.leader()], pause=TIMES["ttl"])

    def store_majority_stopped(self):
        leader = self.store.leader()
        members = [leader, (leader + 1) % len(self.store.nodes)]
        for member in members:
            self.store.signal(member, signal.SIGSTOP)
        stopped = time.monotonic()
        time.sleep(TIMES["ttl"] + 10)
        late = max(session.last_request for session in self.clients.sessions) - stopped
        if late > TIMES["ttl"]:
            raise Failed(f"a server was still a primary {late:.0f} s after the store had stopped")
        for member in members:
            self.store.signal(member, signal.SIGCONT)

    def store_restarted(self):
        self.store.restart(self.store.nodes, pause=3)
        time.sleep(TIMES["loop_wait"] + TIMES["retry_timeout"])


# The function that injects and repairs the fault of each case, and the outage with etcd in seconds.
CASES = {
    "switchover": (Failover.switchover, 2),
    "primary-killed": (Failover.primary_killed, 20),
    "patroni-killed": (Failover.patroni_killed, 1),
    "primary-cut-off": (Failover.primary_cut_off, 14),
    "store-leader-killed": (Failover.store_leader_killed, 1),
    "store-majority-stopped": (Failover.store_majority_stopped, 25),
    "store-restarted": (Failover.store_restarted, 1),
}


def save_logs(directory):
    """Copies the logs out of memory, and prints their last lines."""
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    for path in sorted([*directory.glob("*.log"), *directory.glob("*/*.log")]):
        name = str(path.relative_to(directory)).replace("/", "-")
        shutil.copyfile(path, LOGS / name)
        lines = [line for line in path.read_text(errors="replace").splitlines() if " DEBUG " not in line]
        print(f"--- {name}", *lines[-20:], sep="\n")
    print(f"complete logs: {LOGS}")


@pytest.fixture(scope="module")
def failover(request, tested):
    """The fixture stops no processes: they end with their namespace."""
    assert os.getppid() == 1 and os.geteuid() != 0, "run pytest inside tests/e2e/postgresql/isolate.sh"
    directory = pathlib.Path(tempfile.mkdtemp())
    store = {"etcd": Etcd, "nezha": Nezha}[tested.store](tested.program(), directory / "store")
    with on_failure(request, lambda: save_logs(directory)):
        yield Failover(store, Databases(directory, store.start().endpoints(), store.admit_patroni()))


@pytest.mark.parametrize("name", CASES)
def test_case(failover, name):
    print(f"outage: {failover.run(name):.1f} s")


def test_patroni_has_logged_no_problem(failover):
    problems = [*itertools.islice(failover.databases.log_problems(), 5)]
    assert not problems, "\n".join(problems)
