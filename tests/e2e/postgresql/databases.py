"""Three nodes with Patroni and PostgreSQL, and the check of Patroni's logs."""

import collections
import contextlib
import json
import os
import pathlib
import re
import signal
import subprocess
import time
import urllib.request

from clusters import ROOT
from e2e.postgresql import clients

PATRONI = ROOT / "target/patroni/bin"
NODES = ["pg1", "pg2", "pg3"]
PORTS = {node: 5441 + index for index, node in enumerate(NODES)}
REST_PORTS = {node: 8441 + index for index, node in enumerate(NODES)}
# All processes of a node have this group id. It identifies them, and their connections.
GROUPS = {node: 5441 + index for index, node in enumerate(NODES)}
# The smallest TTL that Patroni accepts. A primary without the store demotes itself loop_wait + 2 *
# retry_timeout after its last keep-alive. This is 6 s before its lease expires, so that a busy machine does
# not cause two primaries.
TIMES = {"ttl": 20, "loop_wait": 2, "retry_timeout": 6}

# The default of --auth-token-ttl.
TOKEN_SECONDS = 300

# The log line of urllib3 for each response of the store.
RESPONSE = re.compile(r'"(?:GET|POST) (/version|/v3/\S+) HTTP/1.1" (\d+)')
# The store has no leader or is slow; or a put uses a lease that has expired. Or a token has expired on a
# member that Patroni has not used for five minutes.
EXPECTED_STATUS = re.compile(r"\S+ (200|401|408|503|504)|/v3/kv/(put|txn) 404")
# A warning or error of Patroni's client for the store, with its traceback.
ERROR = re.compile(r"^@ .{23} (?:WARNING|ERROR|CRITICAL) patroni\.dcs\S*: .*(?:\n(?!@ ).*)*", re.MULTILINE)
# Causes of errors that also occur with etcd, if members are slow, unreachable or without a leader.
EXPECTED_ERROR = re.compile(
    r"Timeout|timeout|Connection|ProtocolError|MaxRetryError|ClosedPoolError|ResponseNotChunked|OSError|Unavailable|Deadline|"
    r"Exceeded retry deadline|request failed|No more machines|list of servers|StaleEtcdNode|Switching to another node|"
    r"LeaseNotFound|lease not found|lease disappeared|not owner of the lease|keepalive/grant lease|"
    r"[Ii]nvalid auth token|SSLEOFError"
)


def http_json(address, path, body=None):
    with urllib.request.urlopen(f"http://{address}{path}", body, timeout=5) as response:
        return json.load(response)


def nft(script):
    subprocess.run(["nft", script], check=True)


class Databases:
    def __init__(self, directory, endpoints, access):
        self.directory, self.endpoints, self.began = directory, endpoints, time.monotonic()
        # Settings of Patroni for TLS and its login.
        self.access = access
        self.processes = {}
        # Marks all connections of a node to the store, and all connections to the node's REST API: a replica
        # does not take over while it sees there that the primary is alive.
        nft("add table ip nodes; add set ip nodes cut { type mark; }")
        nft("add chain ip nodes output { type filter hook output priority 0; }")
        store_ports = ",".join(endpoint.rpartition(":")[2] for endpoint in endpoints)
        for node, group in GROUPS.items():
            nft(f"add rule ip nodes output meta skgid {group} tcp dport {{ {store_ports} }} ct mark set {group}")
            nft(f"add rule ip nodes output tcp dport {REST_PORTS[node]} ct mark set {group}")
            (directory / f"{node}.json").write_text(json.dumps(self.settings(node)))
            self.start(node)
        nft("add rule ip nodes output ct mark @cut drop")

    def settings(self, node):
        address, rest = f"127.0.0.1:{PORTS[node]}", f"127.0.0.1:{REST_PORTS[node]}"
        newest = max(pathlib.Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: float(path.parts[4]))
        return {
            "scope": "test",
            "name": node,
            "restapi": {"listen": rest, "connect_address": rest},
            "log": {
                "dir": str(self.directory / node),
                "format": "@ %(asctime)s %(levelname)s %(name)s: %(message)s",
                "loggers": {"urllib3.connectionpool": "DEBUG"},
            },
            "etcd3": {"hosts": self.endpoints, **self.access},
            "bootstrap": {
                "dcs": {**TIMES, "synchronous_mode": True, "postgresql": {"use_pg_rewind": True}},
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "data-checksums"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.directory / node / "data"),
                "bin_dir": str(newest.parent),
                "pgpass": str(self.directory / node / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "basebackup": {"checkpoint": "fast"},
                "remove_data_directory_on_rewind_failure": True,
                "parameters": {"unix_socket_directories": "", "shared_buffers": "32MB"},
            },
        }

    def start(self, node):
        (self.directory / node).mkdir(exist_ok=True)
        with open(self.directory / node / "postgresql.log", "ab") as log:
            command = [PATRONI / "patroni", self.directory / f"{node}.json"]
            self.processes[node] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, group=GROUPS[node], env={"LANG": "C.UTF-8"}
            )

    def switch_over(self, candidate):
        command = [PATRONI / "patronictl", "-c", self.directory / "pg1.json", "switchover", "--candidate", candidate, "--force"]
        with open(self.directory / "patronictl.log", "ab") as log:
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, timeout=120, check=False)

    def kill_patroni(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def kill(self, node):
        """Kills Patroni and PostgreSQL."""
        self.kill_patroni(node)
        for status in pathlib.Path("/proc").glob("[0-9]*/status"):
            with contextlib.suppress(OSError):
                if f"Gid:\t{GROUPS[node]}\t" in status.read_text():
                    os.kill(int(status.parent.name), signal.SIGKILL)

    def cut_off(self, node):
        """Drops the packets between a node and the store, and those of its REST API. Replication continues."""
        nft(f"add element ip nodes cut {{ {GROUPS[node]} }}")

    def reconnect(self):
        nft("flush set ip nodes cut")

    def roles(self):
        """Returns the primary and the synchronous replica. Raises ValueError unless all nodes see two streaming replicas."""
        for port in REST_PORTS.values():
            members = http_json(f"127.0.0.1:{port}", "/cluster")["members"]
            states = sorted(f"{member['role']} {member['state']}" for member in members)
            timelines = {member.get("timeline") for member in members}
            if states != ["leader running", "replica streaming", "sync_standby streaming"] or len(timelines) != 1:
                raise ValueError(f"{', '.join(states)}; timelines {timelines}")
        names = {member["role"]: member["name"] for member in members}
        states = clients.query(PORTS[names["leader"]], "SELECT state FROM pg_stat_replication")
        if states != ["streaming"] * 2:
            raise ValueError(f"states of the replicas: {states}")
        return names["leader"], names["sync_standby"]

    def log_problems(self):
        """Yields a text for each refused call and unexpected error in Patroni's logs, and if watches have ended early."""
        log = "".join((self.directory / node / "patroni.log").read_text(errors="replace") for node in NODES)
        responses = collections.Counter(f"{path} {status}" for path, status in RESPONSE.findall(log))
        for response, count in responses.items():
            if not EXPECTED_STATUS.fullmatch(response):
                yield f"the store refused {count} calls: {response}"
        # A token can expire once in its lifetime on each of the three members, for a call and for a watch.
        expired = sum(count for response, count in responses.items() if response.endswith(" 401"))
        if expired > (time.monotonic() - self.began) // TOKEN_SECONDS * len(NODES) * 3 * 2:
            yield f"the store refused {expired} tokens, more than can have expired"
        # Each node needs one watch, and another one after each failed call. If a watch ends, Patroni starts
        # the next one at once.
        watches, limit = responses["/v3/watch 200"], 30 + time.monotonic() - self.began
        if not len(NODES) <= watches <= limit:
            yield f"Patroni started {watches} watches, expected {len(NODES)} to {limit:.0f}"
        for error in ERROR.findall(log):
            # The last line is the message, or the exception that ends a traceback.
            if not EXPECTED_ERROR.search(error.strip().splitlines()[-1]):
                yield f"unexpected error: {error}"
