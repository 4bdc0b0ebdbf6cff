"""Runs etcd's Go client from Debian against Nezha and etcd, with authorities that are no host names, and with gzip.

Then runs its watches, mutexes and elections against three members of Nezha, and kills two of them.
"""

import signal
import subprocess

import pytest

from clusters import ROOT
from e2e.servers import Etcd
from e2e.support import build_go, run

pytestmark = pytest.mark.needs("etcd", "go")

SOURCES = ROOT / "tests/e2e/etcd/go"
# Authorities of clientv3 3.5.0 and of etcdctl 3.4, and a compressor.
ARGUMENTS = [
    ["#initially=[http://10.0.0.1:2379]"],
    ["http://10.0.0.1:2379"],
    ["localhost", "gzip"],
]


def test_watches_mutexes_and_elections(start, tested):
    """Kills and starts the members that the program names."""
    program, cluster = build_go(SOURCES / "watches/main.go", "watches"), start(tested, 3)
    endpoints, leader = cluster.endpoints(), cluster.leader()
    command = [program, *endpoints[leader:], *endpoints[:leader]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        for action, endpoint in map(str.split, process.stdout):
            if action == "kill":
                cluster.signal(endpoints.index(endpoint), signal.SIGKILL)
            else:
                cluster.execute(endpoints.index(endpoint))
            print("done", file=process.stdin, flush=True)
    assert process.returncode == 0, cluster.log_tails()


def test_authorities_and_gzip(start, tested):
    program = build_go(SOURCES / "client/main.go", "client")
    for server in start(Etcd), start(tested):
        for arguments in ARGUMENTS:
            run(program, server.endpoint(0), *arguments)
