"""Calls, snapshots and comparisons that work on etcd and on Nezha."""

import base64
import json
import signal

from clusters import wait_for
from e2e.servers import Etcd
from e2e.support import TIMEOUT, etcd_tool, output, run

ALL_KEYS = {"key": "\0", "range_end": "\0"}
PASSWORD = "a long password"


def call(server, path, **body):
    """Makes a call that must succeed."""
    # The names of users and roles are text, unlike those of locks.
    text = json.dumps(server.encoded(body) | {field: body[field] for field in body.keys() & {"name"}})
    response = server.call(path, text)
    assert response.pop("http_status", 0) == 200, f"{server.store}: {path}: {response}"
    response.pop("header", None)
    return response


def save(server, file, etcdctl=None):
    """Saves a snapshot of the current member, and returns its status."""
    user = [f"--user=root:{PASSWORD}"] if server.headers else []
    etcdctl = etcdctl or etcd_tool("etcdctl")
    run(etcdctl, f"--endpoints={server.endpoint(server.node)}", f"--dial-timeout={TIMEOUT}s", *user, "snapshot", "save", file)
    return json.loads(output(etcdctl, "snapshot", "status", "-w", "json", file))


def put_many(server, keys, value):
    """Writes keys in transactions."""
    value = base64.b64encode(value).decode()
    for first in range(0, len(keys), 100):
        names = (base64.b64encode(key.encode()).decode() for key in keys[first : first + 100])
        puts = ",".join(f'{{"request_put":{{"key":"{name}","value":"{value}"}}}}' for name in names)
        wait_for("a write", lambda: server.call("kv/txn", f'{{"success":[{puts}]}}').get("succeeded"))


class QuickEtcd(Etcd):
    def command(self, node):
        return [*super().command(node), "--heartbeat-interval=10", "--election-timeout=100", "--bcrypt-cost=4"]

    def restart(self, file=None, *options):
        """Restarts the only member, with the data of a snapshot if `file` is given."""
        self.signal(0, signal.SIGTERM)
        if file:
            run("rm", "-r", self.data_dir(0))
            names = "--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"
            flags = [flag for flag in self.command(0) if flag.split("=")[0] in names]
            run(etcd_tool("etcdutl"), "snapshot", "restore", file, *flags, *options)
        self.execute(0)
        self.wait_ready(TIMEOUT)
        if self.headers:
            login(self)


def login(server, name="root"):
    server.headers = {}
    call(server, "auth/authenticate", name=name, password=PASSWORD)


def state(server):
    """Returns all that a conversion must keep, except the revision of the store."""
    found = {("key", pair["key"]): pair for pair in call(server, "kv/range", **ALL_KEYS).get("kvs", [])}
    for lease in call(server, "lease/leases").get("leases", []):
        details = call(server, "lease/timetolive", keys=True, **lease)
        found["lease", lease["ID"]] = details["grantedTTL"], sorted(details.get("keys", []))
    for name in call(server, "auth/user/list").get("users", []):
        found["user", name] = call(server, "auth/user/get", name=name)
    for name in call(server, "auth/role/list").get("roles", []):
        # Nezha lists all keys for the role root.
        found["role", name] = name == "root" or call(server, "auth/role/get", role=name)
    return found | {"auth": call(server, "auth/status").get("enabled", False)}


def expect_state(server, expected):
    found = state(server)
    for item in found.keys() | expected.keys():
        assert (item, found.get(item)) == (item, expected.get(item))
