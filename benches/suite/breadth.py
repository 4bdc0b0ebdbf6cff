"""Times each of kvctl's data and maintenance commands beside etcdctl, or beside the least that it could cost."""

import base64
import dataclasses
import json
import os
import pathlib
import random
import shlex
import subprocess
import time
from typing import Any

from clusters import Cluster, Failed
from report.figures import Figures, Table
from stage import Stage
from units import number

VALUE_BYTES = 200
# Share of the keys that change before the commands that read the past.
CHANGED_SHARE = 0.02
# etcd's default limit of operations in a transaction.
TXN_PUTS_MAX = 128
TIMEOUT_SECONDS = 600
# The floor of a load.
FILE_SYNC = "writing and syncing its file"


@dataclasses.dataclass(frozen=True)
class Command:
    """A command of kvctl, and either the same one of etcdctl or the name of a floor.

    `{key}` is an existing key, `{old}` the revision before the changes, and `{dir}` a folder for files.
    """

    name: str
    kvctl: str
    etcdctl: str = ""
    floor: str = ""
    stdin: str = ""


# They run in this order. `revert` takes back the changes, and `undelete` the delete.
COMMANDS = [
    Command("load", "load {dir}/rows", floor=FILE_SYNC),
    Command("put", "put other value", "put other value"),
    Command("get", "get {key}", "get {key}"),
    Command("txn", "txn", "txn", stdin='mod("other") > "0"\n\nput other new\n\n\n'),
    Command("ttl", "ttl {key}", floor="get"),
    Command("history", "history {key}", floor="get"),
    Command("lease grant", "lease grant 1", "lease grant 1"),
    Command("lock", "lock name -- true", "lock name true"),
    Command("scan", "scan k/", "get k/ --prefix"),
    Command("scan --revision", "scan k/ --revision {old}", "get k/ --prefix --rev {old}"),
    Command("ls", "ls k/", "get k/ --prefix --keys-only"),
    Command("du", "du k/", "get k/ --prefix --count-only -w fields"),
    Command("watch", "watch k/ --from-revision 2", "watch k/ --prefix --rev 2"),
    Command("diff", "diff k/ --revision {old}", floor="scan --revision"),
    Command("revert", "revert k/ --revision {old} --yes", floor="scan --revision"),
    Command("backup save", "backup save {dir}/backup", "snapshot save {dir}/snapshot"),
    Command("backup verify", "backup verify {dir}/backup", "snapshot status {dir}/snapshot"),
    Command("check replicas", "check replicas", "endpoint hashkv --cluster"),
    Command("scrub", "scrub", floor="check replicas"),
    Command("status", "status", "endpoint status --cluster"),
    Command("del --prefix", "del k/ --prefix", "del k/ --prefix"),
    Command("undelete", "undelete k/ --prefix --revisions {now} --yes", floor="load"),
    Command("compact", "compact {now}", "compaction {now}"),
    Command("gc run", "gc run --wait", "defrag"),
    Command("purge", "purge", floor="status"),
    Command("import", "import --file {dir}/snapshot", floor="load"),
]


class Tool:
    """kvctl or etcdctl, with the leader of its cluster as the endpoint."""

    def __init__(self, program: str, cluster: Cluster, directory: pathlib.Path, keys: list[str]) -> None:
        self.program = program
        self.cluster = cluster
        self.directory = directory
        self.keys = keys
        self.leader = cluster.leader()
        self.old_revision = 0

    def revision(self) -> int:
        return int(self.cluster.request(self.leader, "/v3/kv/range", {"key": "AA=="})["header"]["revision"])

    def put(self, keys: list[str], value: str) -> None:
        for first in range(0, len(keys), TXN_PUTS_MAX):
            puts = [{"request_put": {"key": base64_of(key), "value": base64_of(value)}} for key in keys[first : first + TXN_PUTS_MAX]]
            self.cluster.request(self.leader, "/v3/kv/txn", {"success": puts})

    def change_keys(self) -> None:
        self.old_revision = self.revision()
        self.put(random.Random(1).sample(self.keys, round(CHANGED_SHARE * len(self.keys))), "w" * VALUE_BYTES)

    def time(self, line: str, stdin: str = "") -> float:
        """Runs a command, and returns its seconds. A watch runs until it has printed the last key."""
        names = {"key": self.keys[0], "old": self.old_revision, "now": self.revision(), "dir": self.directory}
        words = [word.format(**names) for word in shlex.split(line)]
        command = [self.program, "--endpoints", self.cluster.endpoint(self.leader), *words]
        self.cluster.wait_idle(0)
        began = time.monotonic()
        if "watch" in words:
            wait_for_output(command, self.keys[-1])
            return time.monotonic() - began
        # With a timeout, `subprocess.run` would poll for the exit, and so round a short time up.
        limited = ["timeout", str(TIMEOUT_SECONDS), *command]
        done = subprocess.run(limited, input=stdin, text=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False)
        if done.returncode != 0:
            raise Failed(f"{shlex.join(command)}: exit code {done.returncode}: {done.stderr[-500:]}")
        return time.monotonic() - began


def base64_of(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def wait_for_output(command: list[str], text: str) -> None:
    """Runs a command that does not exit by itself, until it prints `text`."""
    with subprocess.Popen(["timeout", str(TIMEOUT_SECONDS), *command], stdout=subprocess.PIPE) as process:
        search = subprocess.run(["grep", "-qF", text], stdin=process.stdout, check=False)
        process.terminate()
    if search.returncode != 0:
        raise Failed(f"{shlex.join(command)} has not printed {text}")


def write_rows(path: pathlib.Path, keys: list[str]) -> float:
    """Writes the file to load, and returns the seconds that writing and syncing it takes."""
    rows = "".join(json.dumps({"key": key, "value": "v" * VALUE_BYTES}) + "\n" for key in keys).encode()
    began = time.monotonic()
    with open(path, "wb") as file:
        file.write(rows)
        file.flush()
        os.fsync(file.fileno())
    return time.monotonic() - began


def measure(stage: Stage, key_count: int) -> dict[str, Any]:
    """Returns the seconds of each command on three members, by tool."""
    keys = [f"k/{index:09}" for index in range(key_count)]
    with stage.cluster("nezha") as nezha, stage.cluster("etcd") as etcd:
        directory = etcd.directory
        kvctl = Tool(stage.program("kvctl"), nezha, directory, keys)
        etcdctl = Tool(str(pathlib.Path(etcd.binary).with_name("etcdctl")), etcd, directory, keys)
        ours = {FILE_SYNC: write_rows(directory / "rows", keys)}
        theirs = {}
        etcdctl.put(keys, "v" * VALUE_BYTES)
        for command in COMMANDS:
            if command.name == "import":
                nezha.stop()
                kvctl.leader = nezha.start().leader()
            ours[command.name] = kvctl.time(command.kvctl, command.stdin)
            if command.etcdctl:
                theirs[command.name] = etcdctl.time(f"--command-timeout={TIMEOUT_SECONDS}s {command.etcdctl}", command.stdin)
            if command.name == "load":
                kvctl.change_keys()
                etcdctl.change_keys()
    return {"kvctl": ours, "etcdctl": theirs}


def table(figures: Figures) -> Table | None:
    key_counts = figures.sizes("breadth")
    if not key_counts:
        return None

    def seconds(tool: str, name: str) -> list[float]:
        return [figures.middle("breadth", "nezha", count, lambda turn: turn[tool][name]) for count in key_counts]

    rows = []
    for command in COMMANDS:
        ours = seconds("kvctl", command.name)
        theirs = seconds("etcdctl", command.name) if command.etcdctl else seconds("kvctl", command.floor)
        ratios = [f"{own / other:.2f}" for own, other in zip(ours, theirs, strict=True)]
        milliseconds = " / ".join(number(1000 * each) for each in ours)
        rows.append([command.name, milliseconds, command.floor or "etcdctl", " / ".join(ratios)])
    counts = " / ".join(f"{count:,}" for count in key_counts)
    note = (
        f"Wall time with {counts} keys of {VALUE_BYTES} bytes, of which {CHANGED_SHARE:.0%} have changed since the load. "
        "A command that etcdctl lacks is compared with a floor. Above 1, kvctl is slower."
    )
    return Table("kvctl's commands", note, ["Command", "Milliseconds", "Compared with", "Ratio"], rows)
