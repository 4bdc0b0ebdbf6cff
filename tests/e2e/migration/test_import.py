"""Runs `kvctl import` from a real etcd to Nezha.

Keys, leases, locks and users must keep their meaning, and an unfinished copy must stay invisible. To act during an import, the test
delays the first request that kvctl sends to the source after the copy.
"""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time

import pytest

import clusters
from clusters import wait_for
from e2e.servers import Nezha
from e2e.support import KVCTL, KVD, TIMEOUT, etcd_tool

pytestmark = pytest.mark.needs("etcd", "etcdctl")

BUMP = 1_000_000_000
# A value of the source has this text, so that the relay recognizes the snapshot.
MARKER = "this is the snapshot"
ALL = {"key": "\0", "range_end": "\0"}
UNAVAILABLE = 14
# Sizes and a frame type of HTTP/2.
PREFACE_BYTES, FRAME_HEADER_BYTES, HEADERS = 24, 9, 1


class SmallNezha(Nezha):
    options = ("--value-bytes-max=64KiB",)


def ok(server, path, **body):
    response = server.call(path, body)
    assert response["http_status"] == 200, (path, response)
    return response


def rows(server):
    return wait_for("a read", lambda: server.call("kv/range", ALL).get("kvs"))


def fill(etcd, count, value):
    ok(etcd, "kv/put", key="marker", value=MARKER * 2)
    for first in range(0, count, 100):
        ok(etcd, "kv/txn", success=[{"request_put": {"key": f"a/{n}", "value": f"{n}{value}"}} for n in range(first, first + 100)])


def is_importing(server, path="kv/range", body=ALL | {"serializable": True}):
    response = server.call(path, body)
    error = response["error"] if isinstance(response.get("error"), dict) else response
    return error.get("code", error.get("grpc_code")) == UNAVAILABLE and "an import is unfinished" in error["message"]


def spawn(endpoints, *arguments, **variables):
    command = [KVCTL, "--endpoints", ",".join(endpoints), "-w", "json", "--timeout=5m", *arguments]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    return subprocess.Popen(command, env=os.environ | variables, preexec_fn=clusters.die_with_parent, **pipes)


def finish(process, code=0, text=""):
    out, errors = process.communicate(timeout=3 * TIMEOUT)
    assert process.returncode == code and text in out + errors, (process.args, process.returncode, out, errors)
    return out


def kvctl(target, *arguments, code=0, text="", **variables):
    return finish(spawn(target.endpoints(), *arguments, **variables), code, text)


@contextlib.contextmanager
def paused_import(etcd, target, code=0, text="", during_copy=lambda: None):
    """Runs an import, and pauses it between the copy and the check of the source."""
    has_snapshot, is_paused, may_continue = (threading.Event() for _ in range(3))

    def background(function, *arguments):
        def run():
            with contextlib.suppress(OSError):
                function(*arguments)

        threading.Thread(target=run, daemon=True).start()

    def responses(upstream, client):
        tail = b""
        while data := upstream.recv(1 << 16):
            if MARKER.encode() in tail + data:
                has_snapshot.set()
            tail = data[-len(MARKER) :]
            client.sendall(data)

    def requests(client):
        with client, client.makefile("rb") as reader, socket.create_connection(("127.0.0.1", etcd.client_ports[0])) as upstream:
            for each in (client, upstream):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            background(responses, upstream, client)
            upstream.sendall(reader.read(PREFACE_BYTES))
            while header := reader.read(FRAME_HEADER_BYTES):
                if header[3] == HEADERS and has_snapshot.is_set():
                    is_paused.set()
                    may_continue.wait()
                upstream.sendall(header + reader.read(int.from_bytes(header[:3], "big")))

    def accept():
        while True:
            background(requests, listener.accept()[0])

    with socket.create_server(("127.0.0.1", 0)) as listener:
        background(accept)
        process = spawn(target.endpoints(), "import", "--source", f"127.0.0.1:{listener.getsockname()[1]}")
        during_copy()
        while not is_paused.wait(0.1):
            assert process.poll() is None, process.communicate()
        yield process
        may_continue.set()
        finish(process, code, text)


@pytest.mark.ci
def test_changes(etcd, nezha):
    """Changes of the source fail the import, and the last attempt has exactly the data of the source."""
    fill(etcd, 300, "")
    # The key of the owner of the lock is the older one, but sorts after that of the waiter.
    owner, waiter, ending = 0x20, 0x10, 7
    for lease in (owner, waiter, ending):
        ok(etcd, "lease/grant", ID=lease, TTL=3600)
    for key, lease in [("job/20", owner), ("job/10", waiter), ("a/1", owner), ("a/2", ending), ("b/\0\xff", 0)]:
        ok(etcd, "kv/put", key=key, lease=lease)

    def compact():
        for _ in range(2):
            ok(etcd, "kv/put", key="a/3")
        ok(etcd, "kv/compaction", revision="now")

    for change, text in [
        (lambda: ok(etcd, "kv/put", key="a/3"), "the key a/3 was written"),
        (lambda: ok(etcd, "kv/put", key="a/3"), "copied 304 of 304 keys"),
        (lambda: ok(etcd, "kv/deleterange", key="a/4"), "the key a/4 was deleted"),
        (lambda: ok(etcd, "kv/deleterange", key="a/1"), "the key a/1 was deleted"),
        (lambda: ok(etcd, "lease/grant", ID=9, TTL=3600), "9 was granted"),
        (lambda: etcd.add_user("ann"), "users or roles differ"),
        (compact, "has compacted"),
    ]:
        with paused_import(etcd, nezha, 12, text):
            change()
    for path, body in [
        ("kv/range", ALL),
        ("kv/txn", {"success": [{"request_range": ALL}]}),
        ("kv/put", {"key": "k"}),
        ("kv/deleterange", ALL),
        ("lock/lock", {"name": "job", "lease": waiter}),
        ("lease/grant", {"TTL": 60}),
        ("lease/leases", {}),
        *((f"lease/{call}", {"ID": 404}) for call in ("revoke", "keepalive", "timetolive")),
        ("auth/role/add", {"name": "role"}),
    ]:
        assert is_importing(nezha, path, body), (path, nezha.call(path, body))
    # After UNAVAILABLE, `etcdctl snapshot save` would retry for many minutes.
    refusal = nezha.call("maintenance/snapshot", {})
    assert "an import is unfinished" in str(refusal) and not is_importing(nezha, "maintenance/snapshot", {}), refusal
    assert [nezha.call(path, None)["http_status"] for path in ("/livez", "/readyz", "/health")] == [200, 200, 503]
    kvctl(nezha, "status", code=6, text="kvctl import --abort")

    with paused_import(etcd, nezha, 13, "another import has replaced"):
        kvctl(nezha, "import", "--abort")
    assert [ok(nezha, "kv/range", **ALL).get("kvs"), ok(nezha, "lease/leases").get("leases")] == [None, None]

    with paused_import(etcd, nezha):
        ok(etcd, "lease/revoke", ID=ending)
    for lease in (owner, waiter, 9):
        found = ok(nezha, "lease/timetolive", ID=lease)
        assert found["grantedTTL"] == "3600" and int(found["TTL"]) > 3500, found
    assert ok(nezha, "lease/timetolive", ID=ending)["TTL"] == "-1"
    kvctl(nezha, "import", "--source", etcd.endpoint(0), code=4, text="the target is not empty")
    kvctl(nezha, "import", "--abort", code=4, text="no unfinished import")
    assert rows(nezha) == rows(etcd)
    assert nezha.known["now"] > etcd.known["now"] + BUMP
    nezha.open("watch", [{"create_request": {"key": "a/0", "start_revision": etcd.known["now"] + 1}}])
    assert [nezha.next("watch")["result"].get("compact_revision") for _ in range(2)] == [None, str(nezha.known["now"] + 1)]

    # The locks of etcd's clients watch from the current revision.
    nezha.open("watch", [{"create_request": {"key": "job/20", "start_revision": "now", "filters": ["NOPUT"]}}])
    assert nezha.next("watch")["result"]["created"]
    # Regression: the import lost the order of create_revision, so that both clients got the lock.
    nezha.open("lock/lock", [{"name": "job", "lease": waiter}])
    ok(nezha, "lock/lock", name="job", lease=owner)
    released = ok(nezha, "lease/revoke", ID=owner)["header"]["revision"]
    assert nezha.next("lock/lock")["header"]["revision"] == released
    assert nezha.next("watch")["result"]["events"][0]["type"] == "DELETE"


def test_files(start, etcd):
    """A refused file changes nothing. A backup can restore each revision after an import."""
    nezha = start(SmallNezha)
    file, backups = etcd.directory / "snapshot.db", etcd.directory / "backups"

    def save():
        command = [etcd_tool("etcdctl"), "--endpoints", etcd.endpoint(0), "snapshot", "save", file]
        subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT)
        return file.read_bytes()

    fill(etcd, 300, "x" * 500)
    for key, value, text in [("large", "x" * 70_000, "key large: its value has 70000"), ("k" * 9000, "", "kk: it has 9000")]:
        ok(etcd, "kv/put", key=key, value=value)
        save()
        kvctl(nezha, "import", "--file", file, code=4, text=text)
        ok(etcd, "kv/deleterange", key=key)
    whole = save()
    for content, text in [(whole[:20_000], "page"), (whole.replace(b"xxx", b"xyx", 1), "SHA-256")]:
        file.write_bytes(content)
        kvctl(nezha, "import", "--file", file, code=8, text=text)
    assert ok(nezha, "kv/range", **ALL)["header"]["revision"] == "1"

    def back_up():
        process, revision = spawn(nezha.endpoints(), "backup", "run", backups), nezha.known["now"]
        listed = lambda: spawn(nezha.endpoints(), "backup", "list", backups).communicate()[0]
        wait_for("the backup", lambda: re.search(rf'revision": ?{revision}\b', listed()))
        process.terminate()
        process.wait()

    back_up()
    expected = rows(etcd)
    kvctl(nezha, "import", "--file", etcd.data_dir(0) / "member/snap/db", code=2, text="is in use")
    etcd.signal(0, signal.SIGTERM)
    kvctl(nezha, "import", "--file", etcd.data_dir(0) / "member/snap/db", code=2, text="no checksum")
    assert ok(nezha, "kv/range", **ALL)["header"]["revision"] == "1"
    imported = json.loads(kvctl(nezha, "import", "--file", etcd.data_dir(0) / "member/snap/db", "--accept-loss"))
    assert [imported["keys"], imported["source_revision"], rows(nezha)] == [301, etcd.known["now"], expected]
    ok(nezha, "kv/deleterange", **ALL)
    back_up()

    class Restored(Nezha):
        options = (f"--restore-from={backups}", f"--restore-revision={imported['revision']}")

    restored = start(Restored)
    assert rows(restored) == expected


def test_full_lease(etcd, nezha):
    """kvctl refuses a lease with more than 128 MiB of keys before it changes the target."""
    ok(etcd, "lease/grant", ID=0xABC, TTL=3600)
    # The import reads this key first, so that a long key crosses the limit.
    ok(etcd, "kv/put", key="/excess", lease=0xABC)
    for first in range(0, 16 << 10, 128):
        ok(etcd, "kv/txn", success=[{"request_put": {"key": f"{n:08}" * 1024, "lease": 0xABC}} for n in range(first, first + 128)])
    kvctl(nezha, "import", "--source", etcd.endpoint(0), code=4, text="cannot import the lease abc")
    assert not is_importing(nezha)
    ok(etcd, "kv/put", key="/excess")
    kvctl(nezha, "import", "--source", etcd.endpoint(0))


def test_users(start, etcd, nezha):
    """The source needs TLS and a user. One target has no users, and one has its own root."""
    secured = start(Nezha)
    fill(etcd, 100, "")
    for server, user, password, prefix in [(etcd, "root", "old", None), (etcd, "ann", "her", "a/"), (secured, "root", "new", None)]:
        server.add_user(user, password, prefix)
    ok(secured, "auth/enable")
    # Neither the users of an open source nor those of an open target may gain permissions.
    kvctl(secured, "import", "--source", etcd.endpoint(0), "--user=root", code=4, text="only root", KVCTL_PASSWORD="new")
    kvctl(nezha, "role", "add", "other")
    kvctl(nezha, "import", "--source", etcd.endpoint(0), code=4, text="only root")
    kvctl(nezha, "role", "delete", "other")
    ok(etcd, "auth/enable")
    etcd.signal(0, signal.SIGTERM)
    ca, cert, key = clusters.SecureNezha.certificate(nezha, "members/all")
    command = [part.replace("client-urls=http:", "client-urls=https:") for part in etcd.command(0)]
    etcd.command = lambda _: [*command, f"--trusted-ca-file={ca}", f"--cert-file={cert}", f"--key-file={key}"]
    etcd.execute(0)
    source = ["import", "--source", f"https://{etcd.endpoint(0)}", "--source-cacert", ca, "--source-cert", cert, "--source-key", key]
    kvctl(nezha, *source, code=14, text="--source-user")
    for user, password, code in [("root", "wrong", 14), ("ann", "her", 14), ("root", "old", 0)]:
        kvctl(nezha, *source, "--source-user", user, code=code, KVCTL_SOURCE_PASSWORD=password)
    source = ["import", "--source", nezha.endpoint(0), "--source-user=root"]
    kvctl(secured, *source, code=14, KVCTL_SOURCE_PASSWORD="old")
    kvctl(secured, *source, "--user=root", KVCTL_SOURCE_PASSWORD="old", KVCTL_PASSWORD="new")
    for target in (nezha, secured):
        kvctl(target, "get", "a/1", code=14)
        for user, password, key, code in [("ann", "her", "a/1", 0), ("ann", "her", "marker", 14), ("root", "old", "marker", 0)]:
            kvctl(target, "get", key, "--user", user, code=code, KVCTL_PASSWORD=password)


def test_faults(start, etcd):
    """An import survives the loss of its leader, a Raft snapshot and a restart of all members. Leases expire only after it."""
    nezha = start(Nezha, 3)
    fill(etcd, 12_000, "x" * 1000)
    expected, leader, ttl = rows(etcd), nezha.leader(), 8

    def kill_leader():
        wait_for("the import", lambda: is_importing(nezha), interval=0.01)
        nezha.signal(leader, signal.SIGKILL)

    def refuses_reads(node):
        nezha.connection = nezha.connect(node, TIMEOUT)
        wait_for(f"n{node + 1} to refuse reads", lambda: is_importing(nezha, body=ALL))

    def purge(node):
        applied = nezha.statuses([node])[node]["raftAppliedIndex"]
        return spawn(nezha.endpoints([node]), "purge", "--index", applied).wait() == 0

    with paused_import(etcd, nezha, -signal.SIGKILL, during_copy=kill_leader) as process:
        process.kill()
    for node in set(nezha.nodes) - {leader}:
        # The purge must include an entry of the next leader, because the old one may have the whole copy.
        refuses_reads(node)
        wait_for("a purge", lambda: purge(node))
    nezha.execute(leader)
    refuses_reads(leader)
    wait_for("a snapshot", lambda: "installed a snapshot" in (nezha.directory / f"n{leader + 1}.log").read_text())
    for node in nezha.nodes:
        nezha.signal(node, signal.SIGKILL)
    for node in nezha.nodes:
        nezha.execute(node)
    for node in nezha.nodes:
        refuses_reads(node)

    ok(etcd, "lease/grant", ID=7, TTL=ttl)
    ok(etcd, "kv/put", key="short", lease=7)
    command = [etcd_tool("etcdctl"), "--endpoints", etcd.endpoint(0), "lease", "keep-alive", "7"]
    renewer = subprocess.Popen(command, stdout=subprocess.DEVNULL, preexec_fn=clusters.die_with_parent)
    with paused_import(etcd, nezha, text='"expired_leases": 0'):
        # A new leader loads the lease.
        leader = clusters.Cluster.leader(nezha)
        nezha.signal(leader, signal.SIGTERM)
        nezha.execute(leader)
        time.sleep(ttl + 2)
        resumed = time.monotonic()
    renewer.kill()
    nezha.use(leader)
    wait_for("the end of the lease", lambda: nezha.call("lease/timetolive", {"ID": 7}).get("TTL") == "-1")
    assert time.monotonic() - resumed >= ttl
    for node in nezha.nodes:
        nezha.use(node)
        assert rows(nezha) == expected
    wait_for("equal replicas", lambda: spawn(nezha.endpoints(), "check", "replicas").wait() == 0)
    nezha.signal(leader, signal.SIGTERM)
    subprocess.run([KVD, "check", nezha.data_dir(leader)], check=True, stdout=subprocess.DEVNULL)
