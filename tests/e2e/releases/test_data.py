"""Checks that this build opens the data directories and restores the backups of all releases."""

import pytest

from e2e.releases.archives import ARCHIVES, check_archive, version

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("archive", sorted(ARCHIVES.glob("*.tar.xz")), ids=lambda archive: archive.name)
def test_the_data_is_readable_and_unchanged(archive):
    check_archive(archive)


def test_this_version_has_an_archive():
    assert (ARCHIVES / f"{version()}.tar.xz").exists(), "run deploy/setup/python.sh -m e2e.releases.create"
