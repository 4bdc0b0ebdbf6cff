"""Tests `kvctl file` against three healthy members. The Python client inspects and damages the stored keys."""

import contextlib
import json
import os
import random
import shlex
import signal
import subprocess

import pytest

from clusters import wait_for
from e2e.client.python.support import MIB
from e2e.support import KVCTL, SEED, TIMEOUT

pytestmark = pytest.mark.ci

PIECE = MIB - 4
CONTENT = random.Random(SEED).randbytes(20 * MIB)


class Kvctl:
    def __init__(self, cluster):
        self.command = [KVCTL, f"--endpoints={','.join(cluster.endpoints())}"]

    def __call__(self, *words, code=0, content=b""):
        done = subprocess.run([*self.command, *words], input=content, capture_output=True, timeout=TIMEOUT, check=False)
        assert done.returncode == code, done.stderr
        return done

    def upload(self, name, content, *options, code=0):
        return self("file", "upload", "-", name, *options, content=content, code=code)

    def download(self, name):
        return self("file", "download", name, "-").stdout

    def names(self, *words):
        return [row["key"] for row in json.loads(self("file", "ls", *words, "-w", "json").stdout)]

    def undo(self, removal):
        subprocess.run([KVCTL, *shlex.split(removal.stderr.decode().removeprefix("to undo this: kvctl")), "--yes"], timeout=TIMEOUT, check=True)

    @contextlib.contextmanager
    def start(self, *words):
        with subprocess.Popen([*self.command, "file", *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as process:
            try:
                yield process
            finally:
                process.kill()


@pytest.fixture
def kvctl(kv, cluster):
    return Kvctl(cluster)


def rows(kv, prefix=""):
    return list(kv.scan(prefix=prefix, keys_only=True))


def send_pieces(kv, upload, count):
    """Feeds a running upload until the cluster has that many further keys."""
    before = len(rows(kv))
    os.write(upload.stdin.fileno(), CONTENT[: count * PIECE])
    wait_for("the pieces", lambda: len(rows(kv)) == before + count)


def test_each_size_replaces_the_previous_file_with_all_its_pieces(kv, kvctl):
    for size in (len(CONTENT), 0, 1, PIECE - 1, 2 * PIECE, PIECE, PIECE + 1):
        kvctl.upload("a", CONTENT[:size])
        assert kvctl.download("a") == CONTENT[:size]
        assert [row.deadline for row in rows(kv)] == [None] * (2 + size // PIECE)


def test_files_and_keys_with_related_names_are_independent(kv, kvctl):
    for name in ("a", "a/b", "ab"):
        kvctl.upload(name, name.encode())
    assert kv.get("a") is None
    kv.put("a", "key")
    assert kvctl.names() == ["a/", "a", "ab"] and kvctl.names("--recursive") == ["a", "a/b", "ab"]
    kvctl("file", "rm", "a")
    assert (kv.get("a"), kvctl.download("a/b"), kvctl.download("ab")) == (b"key", b"a/b", b"ab")
    kvctl("file", "download", "a", "-", code=1)
    kvctl("file", "rm", "a", code=1)
    assert b"zero byte" in kvctl.upload(r"a\x00", b"", "--encoding=escape", code=2).stderr


def test_all_keys_of_a_file_share_its_deadline(kv, kvctl):
    kvctl.upload("a", CONTENT[: 2 * MIB], "--ttl", "1h")
    assert len({row.deadline for row in rows(kv)}) == 1 and 1800 < kv.ttl("a\0file") <= 3600


def test_a_condition_is_checked_at_the_start_and_at_the_end(kv, kvctl):
    with kvctl.start("upload", "-", "a", "--if-absent") as late:
        send_pieces(kv, late, 2)
        revision = json.loads(kvctl.upload("a", b"first", "--if-absent", "-w", "json").stdout)["revision"]
        late.communicate(timeout=TIMEOUT)
    assert late.returncode == 1 and len(rows(kv)) == 2
    kvctl.upload("a", b"", f"--if-revision={revision - 1}", code=1)
    assert kvctl.download("a") == b"first"
    kvctl.upload("a", b"second", f"--if-revision={revision}")


def test_of_two_uploads_the_one_that_ends_last_wins(kv, kvctl):
    with kvctl.start("upload", "-", "a") as slow:
        send_pieces(kv, slow, 2)
        kvctl.upload("a", bytes(3 * MIB))
        slow.communicate(timeout=TIMEOUT)
    assert slow.returncode == 0 and kvctl.download("a") == CONTENT[: 2 * PIECE] and len(rows(kv)) == 4


def test_an_upload_that_has_lost_a_piece_changes_nothing(kv, kvctl):
    kvctl.upload("a", b"old")
    with kvctl.start("upload", "-", "a") as upload:
        send_pieces(kv, upload, 2)
        kv.delete(next(row.key for row in rows(kv) if row.deadline))
        assert b"upload it again" in upload.communicate(timeout=TIMEOUT)[1]
    assert upload.returncode == 4 and kvctl.download("a") == b"old" and len(rows(kv)) == 2


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_reader_of_a_replaced_file_gets_the_old_one_or_an_error(kv, kvctl, cluster, is_compacted):
    kvctl.upload("a", CONTENT)
    with kvctl.start("download", "a", "-") as reader:
        first = reader.stdout.read(1)
        kvctl.upload("a", bytes(len(CONTENT)))
        if is_compacted:
            cluster.compact(kv.put("b", ""))
        content = first + reader.communicate(timeout=TIMEOUT)[0]
    assert CONTENT.startswith(content)
    assert (reader.returncode, content == CONTENT) == ((4, False) if is_compacted else (0, True))


def test_a_reader_of_an_unchanged_file_outlasts_the_history(kv, kvctl, cluster):
    kvctl.upload("a", CONTENT)
    with kvctl.start("download", "a", "-") as reader:
        first = reader.stdout.read(1)
        cluster.compact(kv.put("b", ""))
        assert first + reader.communicate(timeout=TIMEOUT)[0] == CONTENT


def test_a_damaged_file_is_an_error_and_leaves_the_local_one_alone(kv, kvctl, tmp_path):
    local = tmp_path / "a"
    local.write_bytes(b"local")
    damages = [
        lambda header, first, second: kv.delete(second.key),
        lambda header, first, second: kv.put(second.key, first.value),
        lambda header, first, second: kv.put(header.key, header.value.replace(b" %d " % (2 * PIECE), b" %d " % PIECE)),
        lambda header, first, second: kv.put(header.key, "nezha-file/2"),
    ]
    for damage in damages:
        kvctl.upload("a", CONTENT[: 2 * PIECE])
        damage(*kv.scan(limit=3))
        kvctl("file", "download", "a", local, code=8)
        assert list(tmp_path.iterdir()) == [local] and local.read_bytes() == b"local"
        kvctl("file", "rm", "a")
        assert rows(kv) == []


def test_an_interrupted_download_leaves_no_file(kvctl, tmp_path):
    kvctl.upload("a", bytes(200 * MIB))
    with kvctl.start("download", "a", tmp_path / "a") as download:
        wait_for("the temporary file", lambda: list(tmp_path.iterdir()), interval=0.001)
        download.send_signal(signal.SIGINT)
        download.wait(TIMEOUT)
    # The download may have been faster.
    assert [(file.name, file.stat().st_size) for file in tmp_path.iterdir()] in ([], [("a", 200 * MIB)])


def contents(folder):
    return {file.relative_to(folder): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def test_a_folder_is_copied_in_batches_and_its_removal_can_be_undone(kv, kvctl, tmp_path):
    source = tmp_path / "source"
    names = [f"{number % 7}/{number}" for number in range(300)] + ["0.txt", "größe", "-", "line\nbreak", os.fsdecode(b"\xff")]
    for name in names:
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(os.fsencode(name))
    (source / "3/large").write_bytes(CONTENT)
    kvctl("file", "upload", "--recursive", source, "copy")
    assert len({row.revision for row in rows(kv) if row.key.endswith(b"\0file")}) < 20
    kv.put("copy/key", "")
    removal = kvctl("file", "rm", "--recursive", "copy/")
    assert removal.stdout == b"306\n" and [row.key for row in rows(kv)] == [b"copy/key"]
    kvctl.undo(removal)
    kvctl("file", "download", "--recursive", "copy", tmp_path / "target")
    assert contents(tmp_path / "target") == contents(source)


def test_the_removal_of_a_file_can_be_undone(kvctl):
    kvctl.upload("it's", CONTENT)
    kvctl.undo(kvctl("file", "rm", "it's"))
    assert kvctl.download("it's") == CONTENT


def test_an_undo_restores_no_piece_of_a_file_that_was_written_again(kv, kvctl):
    kvctl.upload("a", CONTENT)
    removal = kvctl("file", "rm", "a")
    kvctl.upload("a", b"new")
    with pytest.raises(subprocess.CalledProcessError, match="exit status 13"):
        kvctl.undo(removal)
    assert kvctl.download("a") == b"new" and len(rows(kv)) == 2


def test_a_file_is_whole_after_each_step_of_a_revert(kv, kvctl):
    old = json.loads(kvctl.upload("a", CONTENT[: 6 * MIB], "-w", "json").stdout)["revision"]
    # With these keys, the revert needs several transactions.
    kv.put_many({f"a{number}": "" for number in range(200)})
    new = json.loads(kvctl.upload("a", bytes(6 * MIB), "-w", "json").stdout)["revision"]
    kvctl("revert", "a", f"--revision={old}", "--yes")
    for revision in range(new, kv.put("b", "")):
        upload = kv.get("a\0file", revision=revision).split()[1]
        assert len(list(kv.scan(prefix=b"a\0pieces/" + upload, keys_only=True, revision=revision))) == 7
    assert kvctl.download("a") == CONTENT[: 6 * MIB] and len(rows(kv, "a")) == 8


def test_an_upload_names_the_links_and_pipes_that_it_skips(kvctl, tmp_path):
    (tmp_path / "file").write_bytes(b"")
    (tmp_path / "link").symlink_to("file")
    os.mkfifo(tmp_path / "pipe")
    stderr = kvctl("file", "upload", "--recursive", tmp_path, "", code=13).stderr
    assert b"skipped link" in stderr and b"skipped pipe" in stderr and kvctl.names() == ["file"]
    kvctl("file", "upload", "--recursive", "--follow-links", tmp_path, "", code=13)
    assert kvctl.names() == ["file", "link"]


def test_a_download_stays_in_its_folder(kvctl, tmp_path):
    outside, target = tmp_path / "outside", tmp_path / "target"
    outside.mkdir()
    target.mkdir()
    (target / "link").symlink_to(outside)
    (target / "replaced").symlink_to(outside / "file")
    unsafe = ["../outside/a", f"{outside}/a", "b/../../outside/a", "link/a", ".", "x" * 300, "both"]
    for name in [*unsafe, "both/a", "replaced"]:
        kvctl.upload(f"folder/{name}", b"content")
    stderr = kvctl("file", "download", "--recursive", "folder", target, code=13).stderr
    assert stderr.count(b"skipped folder/") == len(unsafe)
    assert sorted(map(str, contents(tmp_path))) == ["target/both/a", "target/replaced"]
    kvctl("file", "download", "folder/.", target, code=2)
