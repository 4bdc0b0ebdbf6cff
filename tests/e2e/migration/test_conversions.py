#!/usr/bin/env python3
"""Moves random stores from a real etcd to Nezha and back, and compares them after each conversion.

With --measure, prints the time and the peak memory of both conversions instead.
"""

import argparse
import base64
import json
import os
import pathlib
import random
import signal
import subprocess
import sys
import tempfile
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))

from servers import ROOT, TIMEOUT, Etcd, Nezha, clusters, find_etcd, start

BIN = pathlib.Path(os.environ.get("NEZHA_BIN_DIR", ROOT / "target/release"))
ALL_KEYS = {"key": "\0", "range_end": "\0"}
PASSWORD = "a long password"


def expect(found, expected):
    assert found == expected, f"expected {str(expected)[:1000]}, found {str(found)[:1000]}"


def call(server, path, **body):
    """Makes a call that must succeed."""
    # The names of users and roles are text, unlike those of locks.
    text = json.dumps(server.encoded(body) | {field: body[field] for field in body.keys() & {"name"}})
    response = server.call(path, text)
    assert response.pop("http_status", 0) == 200, f"{server.store}: {path}: {response}"
    response.pop("header", None)
    return response


def run(*command, **variables):
    done = subprocess.run(command, capture_output=True, text=True, timeout=10 * TIMEOUT, env=os.environ | variables)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def tool(name):
    return find_etcd().with_name(name)


def save(server, file, etcdctl=None):
    """Saves a snapshot of the current member, and returns its status."""
    user = [f"--user=root:{PASSWORD}"] if server.headers else []
    etcdctl = etcdctl or tool("etcdctl")
    run(etcdctl, f"--endpoints={server.endpoint(server.node)}", f"--dial-timeout={TIMEOUT}s", *user, "snapshot", "save", file)
    return json.loads(run(etcdctl, "snapshot", "status", "-w", "json", file))


def put_many(server, keys, value):
    """Writes keys in transactions."""
    value = base64.b64encode(value).decode()
    for first in range(0, len(keys), 100):
        names = (base64.b64encode(key.encode()).decode() for key in keys[first : first + 100])
        puts = ",".join(f'{{"request_put":{{"key":"{name}","value":"{value}"}}}}' for name in names)
        clusters.wait_for("a write", lambda: server.call("kv/txn", f'{{"success":[{puts}]}}').get("succeeded"))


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
            run(tool("etcdutl"), "snapshot", "restore", file, *flags, *options)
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
        expect((item, found.get(item)), (item, expected.get(item)))


def change_randomly(server, rng):
    """Adds leases, users and roles, and writes, deletes and compacts keys."""

    def key(number):
        return f"{number:04}" + "\0\xff" * (2000 if number % 97 == 0 else number % 5)

    def put(number):
        value = rng.randbytes(rng.randrange(100_000 if rng.random() < 0.02 else 5000) >> rng.randrange(13))
        return {"request_put": {"key": key(number), "value": value.decode("latin-1"), "lease": rng.choice([0, rng.choice(leases)])}}

    leases = [rng.randrange(1, 1 << 63) for _ in range(rng.choice([1, 5, 120]))]
    for lease in leases:
        call(server, "lease/grant", ID=lease, TTL=rng.randrange(3600, 10**6))
    for _ in range(rng.choice([0, 2, 20])):
        name = f"{rng.random()}" + "\u00e4" * rng.randrange(100)
        call(server, "auth/role/add", name=name)
        for number in rng.sample(range(3000), rng.randrange(4)):
            end = rng.choice(["", "\0", key(number + 1)])
            call(server, "auth/role/grant", name=name, perm={"permType": rng.randrange(3), "key": key(number), "range_end": end})
        call(server, "auth/user/add", name=name, options={"no_password": True})
        call(server, "auth/user/grant", user=name, role=name)
    for _ in range(rng.choice([1, 30, 150])):
        call(server, "kv/txn", success=[put(number) for number in rng.sample(range(3000), rng.choice([1, 3, 60]))])
        if rng.random() < 0.5:
            first = rng.randrange(3000)
            call(server, "kv/deleterange", key=key(first), range_end=key(first + rng.randrange(1, 60)))
        if rng.random() < 0.03:
            call(server, "kv/compaction", revision="now", physical=True)
    call(server, "lease/revoke", ID=leases[0])


def first_response(server, revision):
    """Returns the first response of a watch of all keys, after that for its creation."""
    server.open("watch", [{"create_request": ALL_KEYS | {"start_revision": revision}}])
    responses = [server.next("watch")["result"] for _ in range(2)]
    server.close("watch")
    return responses[1]


def to_nezha(etcd, nezha, source):
    """Imports a snapshot, the file of a stopped etcd, or a snapshot after a bump of the revision."""
    file = etcd.directory / "etcd.db"
    if source == "bumped":
        save(etcd, file)
        etcd.restart(file, "--bump-revision=1000", "--mark-compacted")
    expected, revision = state(etcd), etcd.known["now"]
    if source == "stopped":
        etcd.signal(0, signal.SIGTERM)
        file = etcd.data_dir(0) / "member/snap/db"
    else:
        save(etcd, file)
    report = json.loads(run(BIN / "kvctl", f"--endpoints={nezha.endpoint(0)}", "-wjson", "import", f"--file={file}"))
    expect(report["source_revision"], revision)
    if etcd.headers:
        login(nezha)
    expect_state(nezha, expected)


def to_etcd(nezha, etcd, etcdctl):
    """Restores a snapshot, and returns its revision."""
    expected, revision, file = state(nezha), nezha.known["now"], nezha.directory / "nezha.db"
    expect(save(nezha, file, etcdctl)["revision"], revision)
    etcd.restart(file)
    expect_state(etcd, expected)
    expect(etcd.known["now"], revision)
    expect(first_response(etcd, revision - 1).get("compact_revision"), str(revision))
    return revision


def round_trip(seed):
    rng = random.Random(seed)
    with start((QuickEtcd, find_etcd()), (Nezha, BIN / "kvd")) as (etcd, nezha):
        if seed % 2:
            etcd.add_user("root", PASSWORD)
            call(etcd, "auth/enable")
            login(etcd)
        change_randomly(etcd, rng)
        to_nezha(etcd, nezha, ["snapshot", "stopped", "bumped"][seed % 3])
        # No key has the revision of this store. The etcdctl in the path is version 3.4.
        to_etcd(nezha, etcd, "etcdctl")

        change_randomly(nezha, rng)
        call(nezha, "auth/user/add", name="new", password=PASSWORD)
        call(nezha, "kv/put", key="a")
        call(nezha, "kv/txn", success=[{"request_delete_range": {"key": "a"}}, {"request_put": {"key": "b"}}])
        revision = to_etcd(nezha, etcd, tool("etcdctl"))
        expect(first_response(etcd, revision)["events"], first_response(nezha, revision)["events"])
        if etcd.headers:
            login(etcd, "new")
            login(etcd)

        # These changes split and merge the pages that Nezha has written. `save` checks all pages.
        for server in etcd, nezha:
            change_randomly(server, random.Random(f"{seed} after"))
            call(server, "kv/deleterange", key="1", range_end="\0")
        call(etcd, "kv/compaction", revision="now", physical=True)
        save(etcd, etcd.directory / "changed.db")
        call(etcd, "maintenance/defragment")
        etcd.restart()
        expect_state(etcd, state(nezha))


def timed(what, cluster, *command):
    """Runs a client, and prints its time, and the peaks of the anonymous memory of it and of the first member."""

    def memory(process):
        return (clusters.proc_value(process.pid, "status", "RssAnon:") or 0) >> 10

    member = cluster.processes[0]
    before, peaks, began = memory(member), [0, 0], time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as client:
        while client.poll() is None:
            peaks = list(map(max, peaks, map(memory, (client, member))))
            time.sleep(0.02)
    expect(client.returncode, 0)
    print(f"{what}: {time.monotonic() - began:.1f} s, client {peaks[0]} MiB, kvd from {before} to {peaks[1]} MiB", flush=True)


def measure(keys):
    """Uses keys in random order, of which a million have 2 GiB."""
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as directory:
        file = f"{directory}/snapshot.db"
        with Nezha(BIN / "kvd", f"{directory}/source") as source:
            put_many(source, [f"/registry/objects/{n:012}" for n in random.sample(range(keys), keys)], random.randbytes(2118))
            source.wait_idle(1)
            timed("export", source, tool("etcdctl"), f"--endpoints={source.endpoint(0)}", "snapshot", "save", file)
        print(run(tool("etcdutl"), "snapshot", "status", "-w", "json", file), end="")
        for members in 1, 3:
            with Nezha(BIN / "kvd", f"{directory}/target", members) as target:
                endpoints = ",".join(target.endpoints())
                timed(f"import, cluster of {members}", target, BIN / "kvctl", f"--endpoints={endpoints}", "import", f"--file={file}")
                target.use(0)
                expect(call(target, "kv/range", count_only=True, **ALL_KEYS)["count"], str(keys))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--measure", type=int, nargs="?", const=1_000_000, metavar="KEYS", help="default: a million, with 2 GiB")
    if keys := parser.parse_args().measure:
        return measure(keys)
    first = int(os.environ.get("NEZHA_SEED") or random.randrange(1 << 30))
    for seed in range(first, first + (12 if os.environ.get("NEZHA_TEST_ALL") else 2)):
        print(f"NEZHA_SEED={seed}", flush=True)
        round_trip(seed)


if __name__ == "__main__":
    clusters.run_script(main)
