"""Runs each kind of step of `make bench SUITE=scale`, and creates its report."""

import shutil

import pytest

from clusters import ROOT
from e2e.support import PROGRAMS, PYTHON, run

WORK = ROOT / "target/test/scale"
STEPS = "one:200MB:16KiB,segments:100,three:100MB:4KiB,replica"
SIZES = ["--seconds=1", "--settle=3", "--minutes=1", "--backup-bytes=100MB", "--garbage-bytes=600MB"]


@pytest.mark.needs("root", "h2load", "plots")
def test_each_kind_of_step():
    shutil.rmtree(WORK, ignore_errors=True)
    benchmark = [PYTHON, ROOT / "benches/suite/run.py"]
    run(*benchmark, "scale", "--bin-dir", PROGRAMS, "--work-dir", WORK, "--steps", STEPS, *SIZES, timeout=45 * 60)
    run(*benchmark, "report", WORK / "scale.jsonl")
