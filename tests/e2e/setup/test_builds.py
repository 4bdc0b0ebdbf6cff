"""The optimized programs are fit to ship, and the scripts work with any mirror."""

import re

import pytest

from clusters import ROOT
from e2e.support import KVD, run

pytestmark = pytest.mark.ci


def test_only_the_kvd_of_the_tests_has_planted_bugs():
    assert b"NEZHA_PLANTED_BUG" in (ROOT / "target/debug/kvd").read_bytes()
    assert b"NEZHA_PLANTED_BUG" not in KVD.read_bytes()


def test_the_optimized_build_has_no_warnings():
    """Clippy checks only the profile dev. Cargo repeats the warnings of a finished build."""
    printed = run(ROOT / "deploy/setup/build.sh", "release", "kvd", "kvctl", timeout=None).stderr
    assert not re.search("(?m)^warning:", printed), printed


def test_scripts_name_no_mirror():
    mirror = re.compile(r"\b(debian|pypi|pythonhosted|anaconda|proxy\.golang)\.org|\bcrates\.io|--no-r[c]\b")
    for folder in ("deploy", "tests", "benches"):
        for file in [*(ROOT / folder).rglob("*.sh"), *(ROOT / folder).rglob("*.py")]:
            assert not mirror.search(file.read_text()), file
