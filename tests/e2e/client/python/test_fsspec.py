"""Runs fsspec's own test suite, and tests what our file system adds to it."""

import pickle
import random
import re
import sys

import fsspec
import pyarrow
import pyarrow.parquet
import pytest
from fsspec.tests import abstract

import nezha
from clusters import ROOT
from e2e.client.python.support import MIB, PATIENCE
from e2e.support import SEED, output

pytestmark = pytest.mark.ci

CONTENT = random.Random(SEED).randbytes(12 * MIB)


@pytest.fixture
def files(kv, cluster):
    return fsspec.filesystem("nezha", endpoints=cluster.endpoints(), timeout=PATIENCE)


class TestAbstractSuite(
    abstract.AbstractFixtures,
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
    abstract.AbstractPutTests,
):
    @pytest.fixture
    def fs(self, files):
        return files

    @pytest.fixture
    def fs_path(self):
        return "suite"

    @pytest.fixture
    def supports_empty_directories(self):
        return False


def test_one_column_of_parquet_is_read_by_ranges(files, monkeypatch):
    table = pyarrow.table({"id": range(24), "blob": [CONTENT[start : start + MIB // 2] for start in range(0, 12 * MIB, MIB // 2)]})
    pyarrow.parquet.write_table(table, "table.parquet", filesystem=files, write_statistics=False)
    assert pyarrow.parquet.read_table(f"fsspec+{files.unstrip_protocol('table.parquet')}") == table
    with files.open("table.parquet", cache_type="none") as file:
        fetch, lengths = file.cache.fetcher, []
        monkeypatch.setattr(file.cache, "fetcher", lambda start, end: lengths.append(end - start) or fetch(start, end))
        assert pyarrow.parquet.read_table(file, columns=["id"]) == table.select(["id"])
    assert 0 < sum(lengths) < MIB


def test_ranges_around_the_ends_of_pieces(files):
    draw, piece = random.Random(SEED), MIB - 4
    content = CONTENT[: 3 * piece]
    files.pipe_file("a", content)
    with files.open("a", cache_type="none") as file:
        for _ in range(100):
            start, end = sorted(max(0, draw.randrange(5) * piece + draw.randint(-1, 1)) for _ in range(2))
            file.seek(start)
            assert file.read(end - start) == content[start:end], (start, end)


def test_an_open_file_keeps_its_version(files):
    files.pipe_file("a", CONTENT)
    with files.open("a", block_size=MIB) as file:
        first, pickled = file.read(10), pickle.dumps(file)
        assert pickle.loads(pickled).read(10) == CONTENT[10:20]
        files.pipe_file("a", bytes(len(CONTENT)))
        assert first + file.read() == CONTENT
    with pytest.raises(nezha.Conflict):
        pickle.loads(pickled)


def test_an_exception_discards_the_new_file(files):
    files.pipe_file("a", b"old")
    with pytest.raises(KeyError), files.open("a", "wb") as file:
        file.write(CONTENT)
        raise KeyError
    with pytest.raises(KeyError, match="discarded"), fsspec.open(files.unstrip_protocol("a"), "w", compression="gzip") as file:
        file.write("half")
        raise KeyError
    with pytest.raises(KeyError), files.transaction:
        files.pipe_file("a", b"new")
        raise KeyError
    assert files.cat_file("a") == b"old"
    with files.transaction:
        files.pipe_file("a", b"new")
    assert files.cat_file("a") == b"new"


def test_a_handler_of_an_exception_can_write_a_file(files):
    try:
        raise KeyError
    except KeyError:
        files.pipe_file("a", b"report")
    assert files.cat_file("a") == b"report"


def test_conditions_hold_until_the_end_of_a_write(kv, files):
    with pytest.raises(FileExistsError), files.open("a", "xb") as file:
        file.write(b"late")
        files.pipe_file("a", b"first")
    revision = files.info("a")["revision"]
    files.pipe_file("a", b"second", if_revision=revision, ttl=3600)
    with pytest.raises(nezha.Conflict):
        files.pipe_file("a", b"third", if_revision=revision)
    assert files.cat_file("a") == b"second" and 0 < kv.ttl("a\0file") <= 3600


def test_storage_options_are_applied_or_refused(kv, files):
    with fsspec.open(files.unstrip_protocol("a"), "wb", ttl=3600):
        pass
    assert 0 < kv.ttl("a\0file") <= 3600
    with pytest.raises(TypeError, match="if_revision"):
        fsspec.open(files.unstrip_protocol("a"), "wb", if_revision=1)


def test_a_move_onto_itself_keeps_the_file(files):
    files.pipe_file("s//x", b"1")
    for source in ("s/x", "s/*"):
        files.mv(source, "s/")
    files.mv("s", "s/t", recursive=True)
    files.mv(["s"], ["u"], recursive=True)
    assert files.cat(files.find("")) == {"s/t/x": b"1"}


def test_a_removal_that_cannot_work_is_an_error(files):
    files.pipe_file("s/x", b"1")
    with pytest.raises(FileNotFoundError):
        files.rm("missing")
    with pytest.raises(IsADirectoryError):
        files.rm("s")


def test_a_failed_download_keeps_the_local_file(kv, files, tmp_path):
    files.pipe_file("a", CONTENT)
    files.get("a", str(tmp_path))
    kv.delete(next(kv.scan(reverse=True)).key)
    with pytest.raises(nezha.Error, match="missing"):
        files.get("a", str(tmp_path))
    assert [file.read_bytes() == CONTENT for file in tmp_path.iterdir()] == [True]


def test_a_url_names_the_cluster_and_the_whole_name(files, cluster):
    url = f"nezha://{','.join(cluster.endpoints())}/a/größe #1"
    with fsspec.open(url, "w", encoding="utf-8") as file:
        file.write("text")
    assert files.find("") == ["a/größe #1"] and files.unstrip_protocol("a/größe #1") == url


def test_an_outage_does_not_look_like_a_missing_file(files, cluster):
    broken = fsspec.filesystem("nezha", endpoints=f"https://{cluster.endpoint(0)}", timeout=0.2)
    for check in (broken.exists, broken.isfile, broken.isdir, broken.find):
        with pytest.raises(nezha.Unavailable):
            check("a")


@pytest.mark.usefixtures("kv")
def test_the_example_of_the_guide_runs(cluster):
    (program,) = re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / "docs/using/files.md").read_text().replace("127.0.0.1:7379", cluster.endpoint(0)))
    printed = output(sys.executable, "-I", "-c", program)
    assert "Ada" in printed and "1815" not in printed and "checkpoints/7" in printed
