"""Writes testdata/VERSION.tar.xz for test_data.py, with the programs in NEZHA_BIN_DIR (default: target/release). Takes six minutes.

The script fails if the data lacks a kind of file, of value record, of log request or of system row that the source code defines.
"""

import base64
import json
import os
import pathlib
import random
import re
import shutil
import signal
import subprocess
import time

from clusters import ROOT, run_script, wait_for
from e2e.releases.archives import ARCHIVES, PASSWORD, Member, check_archive, dump, scratch_folder, version
from e2e.servers import Etcd, started
from e2e.support import KVCTL, KVD, background, run

# The leader records the remaining time of leases every five minutes.
CHECKPOINT_SECONDS = 305
TTL = 1_000_000
# Address of the other members. No test listens on it, so the calls of a member from an archive disturb none.
OTHERS = "127.53.0.1"
FILES = ["IDENTITY", "PEERS", "CURRENT", "log/*.log", "store-*/MARKS", "store-*/values/*", "store-*/index/*.sst"]
# kvd cannot compress this value, but xz removes its copies, so they take space on disk and none in the archive.
BLOCK = random.Random(0).randbytes(16 << 10).decode("latin-1")
# A transaction that fills a segment of the log, and stores almost nothing.
FILLER = {
    "success": [{"request_put": {"key": "filler"}}],
    "failure": [{"request_put": {"key": f"filler/{number}", "value": BLOCK}} for number in range(64)],
}
# Only the upgrade of a cluster writes this request; test_upgrade.py tests it.
UNUSED_REQUESTS = {"RaiseFeatureLevel"}


def put(server, key, value, lease=0):
    assert server.call("kv/put", {"key": key, "value": value, "lease": lease})["http_status"] == 200


def save_state(item, state):
    item.with_suffix(".json").write_text(json.dumps(state, indent=1))


def save_directory(member, item, stop):
    """Saves the state, stops the member with the signal `stop`, copies its directory, and starts it again."""
    save_state(item, member.state())
    member.signal(0, stop)
    # RocksDB's text log describes the machine.
    shutil.copytree(member.data, item, ignore=shutil.ignore_patterns("LOG", "LOG.old.*"))
    member.execute(0)
    member.wait_ready()


def begin_import(member):
    """Sends the steps BEGIN, COPY of two leases, and REVOKE of one. kvctl cannot stop between steps."""
    for message in ("0801 2001", "0801 2002 3a040805103c 3a040806103c", "0801 2003 3a040805103c"):
        body = bytes.fromhex(message)
        curl = ["curl", "-sv", "--noproxy", "*", "--http2-prior-knowledge", "-H", "content-type: application/grpc", "--data-binary", "@-"]
        url = f"http://{member.endpoint(0)}/nezha.v1.ImportService/Import"
        done = subprocess.run([*curl, url], input=len(body).to_bytes(5, "big") + body, capture_output=True, check=False)
        assert b"grpc-status: 0" in done.stderr, done


def import_etcd(member):
    with started(Etcd) as etcd:
        etcd.call("lease/grant", {"ID": 1, "TTL": TTL})
        for value in ("first", "i" * 2000):
            put(etcd, "imported/large", value, 1)
            put(etcd, "imported/small", value[:5])
        etcd.add_user("imported", PASSWORD, "imported/")
        member.kvctl("import", "--source", etcd.endpoint(0))


def write_users(member):
    member.add_user("root", PASSWORD)
    member.add_user("certificate", prefix="a/")
    member.add_user("deleted", "first-password", "b/")
    bounds = {"key": base64.b64encode(b"b/").decode(), "range_end": base64.b64encode(b"b0").decode()}
    member.ok("auth/user/changepw", {"name": "deleted", "password": PASSWORD})
    member.ok("auth/role/revoke", {"role": "deleted", **bounds})
    member.ok("auth/user/revoke", {"name": "deleted", "role": "deleted"})
    member.ok("auth/role/delete", {"role": "deleted"})
    member.ok("auth/user/delete", {"name": "deleted"})
    for change in ("enable", "disable", "enable"):
        member.ok(f"auth/{change}", {})
        member.headers = {}
        member.login("root")


def write_keys(member, prefix, lease):
    """Writes values that the index stores and larger ones, compressible or not, with each kind of operation."""
    put(member, f"{prefix}/random", BLOCK[:2000])
    for letter in "xy":
        for size in (0, 10, 2000):
            put(member, f"{prefix}/{size}/\0\xff", letter * size)
    for each in (lease, lease + 1):
        member.ok("lease/grant", {"ID": each, "TTL": TTL})
        put(member, f"{prefix}/leased/{each}", "l" * 2000, each)
    member.ok("lease/revoke", {"ID": lease + 1})
    member.kvctl("put", f"{prefix}/plain", "p" * 2000)
    member.kvctl("del", f"{prefix}/plain")
    leased = {"key": f"{prefix}/leased/{lease}"}
    nested = {
        "compare": [leased | {"target": "VERSION", "version": 7}],
        "failure": [{"request_put": leased | {"ignore_value": True, "ignore_lease": True, "prev_kv": True}}],
    }
    delete = {"key": f"{prefix}/1", "range_end": f"{prefix}/2"}
    operations = [{"request_range": leased}, {"request_delete_range": delete}, {"request_txn": nested}]
    assert member.ok("kv/txn", {"compare": [leased | {"target": "VALUE", "value": "l" * 2000}], "success": operations})["succeeded"]


def write_deadlines_and_files(member):
    """The deadlines must outlast all later releases."""
    member.kvctl("put", "deadline/changed", "d" * 2000, "--ttl", "100years")
    member.kvctl("ttl", "deadline/", "--prefix", "--set", "200years")
    member.kvctl("put", "deadline/expired", "value", "--ttl", "1s")
    # The archive repeats the state of each revision, so larger files are in testdata/files-1.jsonl.xz.
    member.kvctl("file", "upload", ROOT / "proto/NOTICE", "files/permanent")
    member.kvctl("file", "upload", ROOT / "proto/NOTICE", "files/expiring", "--ttl", "200years")


def write_log(member):
    import_etcd(member)
    # The leader trims only a large bucket of the history.
    for value in [BLOCK] * 128 + [""]:
        put(member, "trimmed", value)
    write_keys(member, "compacted", 10)
    member.ok("kv/compaction", {"revision": "now-2"})
    write_keys(member, "anonymous", 20)
    write_users(member)
    write_keys(member, "root", 30)
    write_deadlines_and_files(member)
    for action in ("ACTIVATE", "DEACTIVATE"):
        member.ok("maintenance/alarm", {"action": action, "memberID": "member", "alarm": "NOSPACE"})
    time.sleep(CHECKPOINT_SECONDS)
    # The connection and the token have expired.
    member.connection.close()
    assert member.login("root")
    put(member, "last", "value")


def add_members(member, replica):
    """Adds a read replica, which receives a snapshot into the directory `replica`, and two members that never start."""
    peer, client = f"{OTHERS}:7380", f"{OTHERS}:7379"
    member.kvctl("member", "add", "n2", "--peer-addr", peer, "--client-addr", client, "--read-replica", "--no-wait")
    join = [f"--join=127.0.0.1:{member.peer_ports[0]}", "--read-replica"]
    with background(KVD, "--name=n2", f"--data-dir={replica}", f"--listen-peer={peer}", f"--listen-client={client}", *join):
        health = [KVCTL, f"--endpoints={client}", "health", "--service"]
        wait_for("the read replica", lambda: subprocess.run(health, capture_output=True, check=False).returncode == 0)
    [added] = member.state()["other_members"]
    member.ok("cluster/member/update", {"ID": added["ID"], "peerURLs": [f"http://{OTHERS}:1"]})
    for port, is_learner in ((2, False), (3, True)):
        member.ok("cluster/member/add", {"peerURLs": [f"http://{OTHERS}:{port}"], "isLearner": is_learner})


def write_all(root):
    directories, backups = root / "directories", root / "backups"
    directories.mkdir()
    backups.mkdir()
    with Member(root / "n1", "n1", "--gc=manual", "--log-segment-bytes=1MiB") as member:
        begin_import(member)
        save_directory(member, directories / "importing", signal.SIGTERM)
        member.kvctl("import", "--abort")

        # A restore of this chain applies all requests.
        chain, login = backups / "chain", {"KVCTL_USER": "root", "KVCTL_PASSWORD": PASSWORD}
        with background(KVCTL, f"--endpoints={member.endpoint(0)}", "backup", "run", chain, env=os.environ | login):
            wait_for("the first snapshot", lambda: list(chain.glob("*/snapshot-*.nzb")))
            write_log(member)
            wait_for("the last write", lambda: list(chain.glob(f"*/log-*-{member.known['now']}-*.nzb")))
        assert len(list(chain.glob("*/snapshot-*.nzb"))) == 1
        member.kvctl("backup", "save", backups / "single")
        for name in ("chain", "single"):
            save_state(backups / name, member.state())
        write_keys(member, "unflushed", 40)
        # From this restart on, the directory mixes both codecs.
        member.options += ("--lagging-log-bytes-max=1MiB", "--compression=zstd")
        save_directory(member, directories / "killed", signal.SIGKILL)

        put(member, "before-gc", "z" * 2000)
        # The member keeps the log for the stopped backup, up to --lagging-log-bytes-max.
        for _ in range(4):
            member.ok("kv/txn", FILLER)
        member.kvctl("gc", "run", "--wait")
        member.kvctl("scrub")
        write_keys(member, "after-gc", 50)
        member.ok("kv/txn", FILLER)
        add_members(member, root / "n2")
        member.ok("maintenance/alarm", {"action": "ACTIVATE", "memberID": "member", "alarm": "NOSPACE"})
        save_directory(member, directories / "after-gc", signal.SIGTERM)
    run(KVD, "recover", root / "n2")
    # A start could purge the requests of the recovery.
    shutil.copytree(root / "n2", directories / "recovered", ignore=shutil.ignore_patterns("LOG", "LOG.old.*"))
    with Member(root / "n2", "n2") as member:
        save_state(directories / "recovered", member.state())


def missing_records(lines):
    """Returns the pairs of folder and encoding for which the dumps list no value record."""
    missing = {(folder, encoding) for folder in ("log", "values") for encoding in ("compressed", "uncompressed")}
    for line in lines:
        if line["item"] == "segment":
            folder = pathlib.Path(line["file"]).parent.name
        elif line["item"] == "record" and line["value_bytes"] > 0:
            missing.discard((folder, "compressed" if line["stored_bytes"] < line["value_bytes"] else "uncompressed"))
    return {f"{encoding} record in {folder}/" for folder, encoding in missing}


def missing_kinds(directories):
    """Returns the kinds of files, records, requests and rows that no directory has."""
    lines = [line for directory in directories.iterdir() if directory.is_dir() for line in dump(directory)]
    oneofs = "".join(re.findall(r"oneof \w+ \{(.*?)\}", (ROOT / "proto/schema/nezha/log/v1/request.proto").read_text(), re.DOTALL))
    requests = {name.title().replace("_", "") for name in re.findall(r"(\w+) = \d+;", oneofs)}
    code = "".join(file.read_text() for file in ROOT.glob("src/store/system/**/*.rs"))
    tables = set(re.findall(r'const NAME: &str = "(.+)"', code))
    assert requests and tables
    requests -= {name for line in lines for name in re.findall(r"(\w+)\(", line.get("request") or "")}
    tables -= {line.get("table") for line in lines}
    files = {pattern for pattern in FILES if not list(directories.glob(f"*/{pattern}"))}
    parts = {"footer", "change"} - {line["item"] for line in lines}
    snapshot = set() if any(line.get("installed_at") for line in lines) else {"installed snapshot"}
    return requests - UNUSED_REQUESTS | tables | files | parts | snapshot | missing_records(lines)


def main():
    archive = ARCHIVES / f"{version()}.tar.xz"
    assert not archive.exists(), f"{archive} exists; delete it only if this version is not released yet"
    with scratch_folder() as root:
        write_all(root)
        packed = root / archive.name
        run("tar", "--create", "--xz", "--sparse", "--numeric-owner", "--file", packed, "--directory", root, "directories", "backups")
        missing = missing_kinds(root / "directories")
        assert not missing, f"the data lacks {sorted(missing)}: extend this script"
        check_archive(packed)
        shutil.copy(packed, archive)
    print(f"wrote {archive}: {archive.stat().st_size} bytes")


if __name__ == "__main__":
    run_script(main)
