"""Starts nezha-jepsen, the fault harness."""

import pytest

from clusters import ROOT
from e2e.support import SEED, output

NEEDS = pytest.mark.needs("root", "ip", "nft", "strace", "mkfs.ext4")


def harness(command, *options, seed=SEED):
    """Fails unless the command succeeds. Returns its output. The harness has its own time limits."""
    printed = output(ROOT / "target/debug/nezha-jepsen", command, f"--seed={seed}", "--dir", ROOT / "target/jepsen", *options, timeout=None)
    print(printed)
    return printed
