"""The data directories and backups of the releases, and the check that this build reads them.

Each archive in testdata/ has folders `directories` and `backups`. Next to each item, a JSON file has the state that its release
served. create.py writes the archive of a new release. Never change an existing one.

0.5.0-supplement.tar.xz has two formats that 0.5.0's main archive lacks: a log of version 6, and a backup folder with the file OWNER.
OWNER names the cluster of the older chain, so a restore that ignores it returns other keys.

files-N.jsonl.xz has the keys of stored files in layout N, as `kvctl scan -w jsonl` prints them.
"""

import contextlib
import json
import pathlib
import signal
import tempfile

from clusters import ROOT, short, wait_for
from e2e.servers import Nezha
from e2e.support import KVCTL, KVD, MEMORY, output, run

ARCHIVES = ROOT / "tests/e2e/releases/testdata"
PASSWORD = "password-of-all-users"
# A leader raises older data to this feature level before it serves.
LEVEL_FLOOR = 7
# The history in the archives is older than the default retention.
KEEP_HISTORY = "--auto-compaction-retention=0"
ALL_KEYS = {"key": "\0", "range_end": "\0"}


def version():
    return output(KVD, "--version").split()[1].partition("+")[0]


class Member(Nezha):
    """The only voter of its cluster, on a given data directory."""

    def __init__(self, data, name, *options):
        super().__init__(KVD, tempfile.mkdtemp(dir=MEMORY), 1)
        self.data, self.name, self.options = data, name, options

    def command(self, node):
        addresses = [f"--listen-client={self.endpoint(0)}", f"--listen-peer=127.0.0.1:{self.peer_ports[0]}"]
        addresses += [] if self.data.exists() else [f"--initial-cluster={self.name}=127.0.0.1:{self.peer_ports[0]}"]
        return [KVD, f"--name={self.name}", f"--data-dir={self.data}", *addresses, KEEP_HISTORY, *self.options]

    def use(self, node, wait=None):
        """Waits for /readyz, because /health fails during an alarm. Logs in if authentication is on."""
        wait_for("/readyz", lambda: self.check_running() or self.call("/readyz", None).get("http_status") == 200, 120, 0.05)
        self.login("root")

    def call(self, path, body):
        """Logs in again if the upgrade has replaced the key of tokens."""
        response = super().call(path, body)
        if "invalid auth token" in response.get("message", "") and self.login("root"):
            return super().call(path, body)
        return response

    def login(self, name):
        return "token" in self.call("auth/authenticate", json.dumps({"name": name, "password": PASSWORD}))

    def ok(self, path, body):
        # In the calls of Auth, `name` is text instead of bytes.
        response = self.call(path, json.dumps(body) if path.startswith("auth/") else body)
        assert response.pop("http_status", None) == 200, f"{path} {body}: {response}"
        response.pop("header", None)
        return response

    def kvctl(self, *words, check=True):
        login = {"KVCTL_USER": "root", "KVCTL_PASSWORD": PASSWORD} if self.headers else {}
        return output(KVCTL, f"--endpoints={self.endpoint(0)}", *words, variables=login, check=check)

    def status(self):
        """Returns the status of this member. kvctl fails if other members are absent, but still prints it."""
        members = json.loads(self.kvctl("status", "-w", "json", check=False))["members"]
        return next(member for member in members if member["name"] == self.name)

    def state(self):
        """Returns all replicated state that clients can read."""
        if "import" in self.call("kv/range", ALL_KEYS).get("message", ""):
            return {"importing": True}
        state = {"keys": self.ok("kv/range", ALL_KEYS)["kvs"], "revision": self.known["now"], "history": []}
        for revision in range(state["revision"] - 1, 0, -1):
            past = self.call("kv/range", ALL_KEYS | {"revision": revision})
            if "compacted" in past.get("message", ""):
                break
            state["history"].append(past["kvs"])
        # Members of two releases compare their hashes during an upgrade.
        state["hash"] = self.ok("maintenance/hashkv", {})["hash"]
        leases = (self.ok("lease/timetolive", lease | {"keys": True}) for lease in self.ok("lease/leases", {})["leases"])
        state["leases"] = {lease["ID"]: [lease["grantedTTL"], lease.get("keys")] for lease in leases}
        names = [json.loads(line)["key"] for line in self.kvctl("file", "ls", "--recursive", "-w", "jsonl").splitlines()]
        state["files"] = {name: self.kvctl("file", "download", name, "-") for name in names}
        state["alarms"] = self.ok("maintenance/alarm", {})
        state["other_members"] = [each for each in self.ok("cluster/member/list", {})["members"] if each.get("name") != self.name]
        state["auth"] = self.ok("auth/status", {}).get("enabled")
        state["roles"] = {name: self.ok("auth/role/get", {"role": name}) for name in self.ok("auth/role/list", {})["roles"]}
        state["users"] = {name: self.ok("auth/user/get", {"name": name}) for name in self.ok("auth/user/list", {})["users"]}
        state["logins"] = [name for name in state["users"] if self.login(name)]
        self.login("root")
        return state


def compare(member, expected):
    found = member.state()
    for part, value in expected.items():
        assert found.get(part) == value, f"{part} differs: expected {short(value)}, found {short(found.get(part))}"


def check_member(member, expected):
    """Compares the state, also after gc has rewritten the old files. The member must then accept a write."""
    with member:
        assert member.status()["feature_level"] >= LEVEL_FLOOR
        compare(member, expected)
        if "importing" in expected:
            member.kvctl("import", "--abort")
        else:
            member.kvctl("gc", "run", "--wait")
            compare(member, expected)
        for alarm in member.ok("maintenance/alarm", {}).get("alarms", []):
            member.ok("maintenance/alarm", alarm | {"action": "DEACTIVATE"})
        member.ok("kv/put", {"key": "new", "value": "n" * 2000})
        member.signal(0, signal.SIGTERM)
    run(KVD, "check", member.data)


def dump(directory):
    return [json.loads(line) for line in output(KVD, "dump", "--json", directory).splitlines()]


def items(folder):
    """Yields the path and the expected state of each item."""
    files = sorted(folder.glob("*.json"))
    assert files, f"{folder} is empty"
    for file in files:
        print(f"  {folder.name}/{file.stem}", flush=True)
        yield file.with_suffix(""), json.loads(file.read_text())


@contextlib.contextmanager
def scratch_folder():
    with tempfile.TemporaryDirectory(dir=MEMORY) as folder:
        yield pathlib.Path(folder)


def extract(archive, root):
    run("tar", "--extract", "--no-same-owner", "--file", archive, "--directory", root)


def check_archive(archive):
    print(archive.name, flush=True)
    with scratch_folder() as root:
        extract(archive, root)
        for directory, expected in items(root / "directories"):
            run(KVD, "check", directory)
            check_member(Member(directory, dump(directory)[0]["name"]), expected)
        for backup, expected in items(root / "backups"):
            run(KVCTL, "backup", "verify", backup)
            run(KVD, "check-backup", backup, "--temp-dir", root)
            check_member(Member(root / backup.name, "restored", f"--restore-from={backup}", "--restore-keep-revision"), expected)
