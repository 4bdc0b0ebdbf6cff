"""Tests do not see the user's own cluster, and STRICT turns a missing requirement into a failure."""


import pytest

from clusters import ROOT
from e2e.support import output, run

pytestmark = pytest.mark.ci
SETTINGS = {"KVCTL_ENDPOINTS": "127.0.0.1:1", "KVD_DATA_DIR": "mine", "AWS_SECRET_ACCESS_KEY": "mine", "KUBECONFIG": "mine"}


@pytest.mark.parametrize("folder, kept", [("debug/deps", set()), ("debug", set(SETTINGS))], ids=["cargo test", "cargo run"])
def test_only_tests_lose_the_settings_of_the_user(tmp_path, folder, kept):
    program = tmp_path / folder / "env"
    program.parent.mkdir(parents=True)
    program.symlink_to("/usr/bin/env")
    printed = output(ROOT / "tests/clean-env.sh", program, variables=SETTINGS | {"CARGO_PKG_NAME": "kvctl"})
    assert {name for name in SETTINGS if f"{name}=" in printed} == kept


@pytest.mark.parametrize("strict, code, summary", [("", 0, "1 passed, 1 skipped"), ("1", 1, "1 passed, 1 error")])
def test_a_missing_requirement_fails_only_if_strict(tmp_path, strict, code, summary):
    file = tmp_path / "test_inner.py"
    file.write_text("""import os, pytest
@pytest.mark.needs("tape-drive")
def test_tape(): pass
@pytest.mark.needs("sh")
def test_settings(): assert "KVCTL_ENDPOINTS" not in os.environ
""")
    done = run(ROOT / "tests/pytest", "-p", "e2e.conftest", file, variables=SETTINGS | {"STRICT": strict}, check=False)
    assert (done.returncode, summary in done.stdout, "needs tape-drive" in done.stdout) == (code, True, True), done.stdout


@pytest.mark.needs("plots")
def test_the_scripts_skip_no_test_of_their_plots():
    printed = output(ROOT / "tests/pytest", ROOT / "jepsen/report")
    assert "passed" in printed and "skipped" not in printed, printed


def test_an_unknown_section_is_refused():
    done = run(ROOT / "tests/section.sh", "unit", "tape", check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert "unknown section 'tape'" in done.stderr
