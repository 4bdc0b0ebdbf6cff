"""Tests `Maintenance.Snapshot` with many keys, stalled clients, a full disk, a lagging follower, and without a majority."""

import base64
import contextlib
import hashlib
import json
import pathlib
import random
import signal

import pytest

from clusters import wait_for
from e2e.migration.stores import QuickEtcd, call, expect_state, put_many, save, state
from e2e.servers import Nezha, Stream
from e2e.support import IS_COMPLETE, TIMEOUT

pytestmark = pytest.mark.needs("etcd", "etcdctl")

PATH = "maintenance/snapshot"


def temporary_files(nezha):
    """Returns the number of open files without a name in the data directory itself."""
    count = 0
    for descriptor in pathlib.Path(f"/proc/{nezha.pids()[0]}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            file = descriptor.readlink()
            count += file.parent == nezha.data_dir(0).resolve() and file.name.endswith("(deleted)")
    return count


def stalled_client(nezha):
    stream = Stream(nezha.client_ports[0], PATH, "{}")
    assert "result" in json.loads(stream.next())
    return stream


def check_messages(nezha):
    *parts, last = [message["result"] for message in call(nezha, PATH)["messages"]]
    blobs = [base64.b64decode(part["blob"]) for part in parts]
    assert base64.b64decode(last["blob"]) == hashlib.sha256(b"".join(blobs)).digest()
    for number, part in enumerate([*parts, last]):
        assert int(part.get("remaining_bytes", 0)) == sum(map(len, blobs[number + 1 :]))
        assert (part["version"], int(part["header"]["revision"])) == ("3.5.0", nezha.known["now"])


@pytest.mark.ci
def test_one_member(start, nezha):
    etcd = start(QuickEtcd)
    file = nezha.directory / "snapshot.db"
    save(nezha, file)
    etcd.restart(file)
    assert (state(etcd), etcd.known["now"]) == ({"auth": False}, 1)

    # The keys need several sorted runs, and the file exceeds the buffers of a connection.
    put_many(nezha, [f"{n:05000}" for n in random.Random(1).sample(range(2000), 2000)], b"v" * 200)
    call(nezha, "kv/put", key="large", value="x" * (5 << 20))
    check_messages(nezha)
    streams = [stalled_client(nezha) for _ in range(3)]
    assert temporary_files(nezha) > 0
    call(nezha, "kv/put", key="later")
    save(nezha, file)
    etcd.restart(file)
    expect_state(etcd, state(nezha))
    for stream in streams:
        stream.close()
    wait_for("the end of the snapshots of closed connections", lambda: temporary_files(nezha) == 0, 20)
    if IS_COMPLETE:
        with contextlib.closing(stalled_client(nezha)):
            wait_for("the end of a stalled snapshot", lambda: temporary_files(nezha) == 0)

    with contextlib.closing(stalled_client(nezha)):
        nezha.signal(0, signal.SIGTERM)
    assert nezha.processes[0].returncode == 0
    nezha.options = ["--disk-reserve-bytes=1000TiB"]
    nezha.execute(0)
    wait_for("the error of a full disk", lambda: "sorting the keys needs" in str(nezha.call(PATH, {})))


def test_three_members(start):
    nezha = start(Nezha, 3)
    file, leader = nezha.directory / "snapshot.db", nezha.leader()
    follower = (leader + 1) % 3
    nezha.signal(follower, signal.SIGSTOP)
    put_many(nezha, [str(n) for n in range(2000)], random.randbytes(2000))
    # The request is waiting when the follower continues.
    with contextlib.closing(Stream(nezha.client_ports[follower], PATH, "{}")) as stream:
        nezha.signal(follower, signal.SIGCONT)
        first = json.loads(stream.next())
    # A follower that needs too long refuses the call.
    assert "request timed out" in str(first) or int(first["result"]["header"]["revision"]) >= nezha.known["now"]

    nezha.use(follower, TIMEOUT)
    assert save(nezha, file)["totalKey"] >= 2000
    for node in set(nezha.nodes) - {follower}:
        nezha.signal(node, signal.SIGKILL)
    refuses = lambda: "could lack acknowledged writes" in str(nezha.call(PATH, {}))
    wait_for("the error of a member without a leader", refuses)
    if IS_COMPLETE:
        nezha.signal(follower, signal.SIGKILL)
        nezha.execute(follower)
        wait_for("the error of a restarted member", refuses)
