"""Checks that this build opens the data directories and restores the backups of all releases."""

import lzma

import pytest

from e2e.releases.archives import ARCHIVES, Member, check_archive, version
from e2e.support import KVCTL, run

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("archive", sorted(ARCHIVES.glob("*.tar.xz")), ids=lambda archive: archive.name)
def test_the_data_is_readable_and_unchanged(archive):
    check_archive(archive)


@pytest.mark.parametrize("keys", sorted(ARCHIVES.glob("files-*.jsonl.xz")), ids=lambda keys: keys.name)
def test_stored_files_are_readable(keys, tmp_path):
    """The file with the name N has the first N bytes of a sequence that no piece repeats."""
    with Member(tmp_path / "data", "n1") as member:
        run(KVCTL, f"--endpoints={member.endpoint(0)}", "load", "-", input=lzma.decompress(keys.read_bytes()).decode())
        member.kvctl("file", "download", "--recursive", "sizes", tmp_path / "sizes")
    files = {int(file.name): file.read_bytes() for file in (tmp_path / "sizes").iterdir()}
    assert files == {size: (bytes(range(251)) * 9000)[:size] for size in (0, 5, 1_048_572, 2_200_000)}


def test_this_version_has_an_archive():
    assert (ARCHIVES / f"{version()}.tar.xz").exists(), "run deploy/setup/python.sh -m e2e.releases.create"
