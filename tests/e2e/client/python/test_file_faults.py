"""Kills writers and leaders under concurrent readers of files. No read may be mixed, and no piece may stay behind."""

import collections
import concurrent.futures
import random
import subprocess
import threading
import time

import pytest

import nezha
from clusters import wait_for
from e2e.client.python.support import MIB, PATIENCE, Members
from e2e.support import IS_COMPLETE, KVCTL, SEED, TIMEOUT

NAMES = ["a", "a/b"]
# The TTL of an unfinished upload's pieces, in seconds.
PIECE_TTL = 60


def content(number):
    """Returns the file that a write with this number stores. It starts with the number."""
    draw = random.Random(number)
    return number.to_bytes(8) + draw.randbytes(draw.randrange(5 * MIB))


class Workload:
    def __init__(self, cluster):
        self.command = [KVCTL, f"--endpoints={','.join(cluster.endpoints())}", "file"]
        self.stopping, self.counts, self.unfinished = threading.Event(), collections.Counter(), set()

    def write(self, draw, name, is_killed):
        number = draw.getrandbits(64)
        with subprocess.Popen([*self.command, "upload", "-", name], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as writer:
            if not is_killed:
                writer.communicate(content(number), PATIENCE)
                assert writer.returncode == 0
                return "written"
            writer.stdin.write(content(number))
            writer.stdin.flush()
            # Half of the kills race with the commit.
            if draw.random() < 0.5:
                writer.stdin.close()
            else:
                self.unfinished.add(number)
            time.sleep(draw.uniform(0, 0.1))
            writer.kill()
            return "killed"

    def read(self, name):
        found = subprocess.run([*self.command, "download", name, "-"], stdout=subprocess.PIPE, timeout=PATIENCE, check=True).stdout
        number = int.from_bytes(found[:8])
        is_whole = found == content(number)
        assert is_whole and number not in self.unfinished
        return "read"

    def repeat(self, worker):
        draw = random.Random(SEED + worker)
        while not self.stopping.is_set():
            name = draw.choice(NAMES)
            self.counts[self.write(draw, name, draw.random() < 0.5) if worker % 2 else self.read(name)] += 1


def leftovers(kv):
    """Returns the rows of the pieces that belong to no file."""
    current = tuple(b"%s\0pieces/%s/" % (name.encode(), kv.get(f"{name}\0file").split()[1]) for name in NAMES)
    return [row for row in kv.scan(keys_only=True) if not row.key.endswith(b"\0file") and not row.key.startswith(current)]


@pytest.mark.ci
def test_no_file_is_mixed_and_no_piece_leaks(start):
    cluster = start(Members, 3)
    workload = Workload(cluster)
    for name in NAMES:
        workload.write(random.Random(name), name, is_killed=False)
    with concurrent.futures.ThreadPoolExecutor(4) as threads:
        workers = [threads.submit(workload.repeat, worker) for worker in range(4)]
        try:
            for _ in range(20 if IS_COMPLETE else 3):
                goals = {kind: workload.counts[kind] + 3 for kind in ("written", "killed", "read")}
                wait_for("progress", lambda: any(each.done() for each in workers) or all(workload.counts[kind] >= goal for kind, goal in goals.items()))
                cluster.restart(cluster.leader())
        finally:
            workload.stopping.set()
        for worker in workers:
            worker.result()
    with nezha.Client(cluster.endpoints(), timeout=PATIENCE) as kv:
        assert leftovers(kv), "no writer was killed in the middle"
        assert all(row.deadline and row.deadline <= time.time() + PIECE_TTL + 1 for row in leftovers(kv))
        if IS_COMPLETE:
            wait_for("the expiry of the leftovers", lambda: not leftovers(kv), PIECE_TTL + TIMEOUT)
    for name in NAMES:
        workload.read(name)


def test_an_upload_renews_its_pieces_while_its_input_pauses(kv, cluster):
    command = [KVCTL, f"--endpoints={cluster.endpoint(0)}", "file"]
    with subprocess.Popen([*command, "upload", "-", "a"], stdin=subprocess.PIPE) as writer:
        writer.stdin.write(bytes(2 * MIB))
        writer.stdin.flush()
        time.sleep(PIECE_TTL + 5)
    assert writer.returncode == 0 and len(subprocess.check_output([*command, "download", "a", "-"])) == 2 * MIB
