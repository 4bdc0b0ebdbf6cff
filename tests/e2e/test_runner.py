"""Tests that `make test` reports what a machine cannot run, and depends neither on a mirror nor on the data of its user."""

import contextlib
import io
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import unittest
from unittest import mock

import machine
import run as runner
from machine import ROOT
from sections import Section, Task

sys.path.append(str(ROOT / "deploy/test"))
import docs_test


def run_tasks(tasks, *arguments):
    """Runs a section with these tasks, in a folder that `$LOGS` names. Returns exit code and output."""
    output, section = io.StringIO(), {"tape": Section("", lambda job: tasks)}
    with tempfile.TemporaryDirectory() as logs, contextlib.redirect_stdout(output), mock.patch.dict(os.environ, LOGS=logs):
        with mock.patch.multiple(runner, LOGS=pathlib.Path(logs), SECTIONS=section, PRODUCT=section):
            codes = []
            for each in arguments or [[]]:
                with mock.patch("sys.argv", ["run.py", *each]):
                    codes.append(runner.main())
    return codes, output.getvalue()


TAPE = [Task("true", after=()), Task("false", [machine.Need("a tape drive", "echo no tape; false")], after=())]


class MachineTest(unittest.TestCase):
    def test_tasks_that_cannot_run_are_listed(self):
        codes, output = run_tasks(TAPE)
        self.assertEqual(codes, [0], output)
        self.assertIn("Not run, for lack of a tape drive (no tape):\n  false\n", output)

    def test_a_failed_task_fails_the_run_and_stops_the_tasks_after_it(self):
        codes, output = run_tasks([Task("false", after=()), Task("true", after=["false"])])
        self.assertEqual(codes, [1])
        self.assertIn("0 passed, 1 failed, 1 skipped", output)

    def test_tasks_with_a_common_lock_do_not_overlap(self):
        tasks = [Task('mkdir "$LOGS/held" && sleep 0.2 && rmdir "$LOGS/held"', name=name, after=(), locks=["x"]) for name in "ab"]
        self.assertEqual(run_tasks(tasks)[0], [0])

    def test_all_repeats_a_job_until_it_has_passed(self):
        # Passes only at its second run.
        task = Task('echo >>"$LOGS/runs"; [ "$(wc -l <"$LOGS/runs")" = 2 ]', after=())
        with mock.patch.object(runner, "output_of", lambda command: "abc" if "rev-parse" in command else ""):
            self.assertEqual(run_tasks([task], *[["--all"]] * 3)[0], [1, 0, 0])

    def test_ci_fails_if_a_part_cannot_run(self):
        self.assertNotEqual(run_tasks(TAPE, ["--strict"])[0], [0])
        self.assertRegex((ROOT / ".ci/run").read_text(), r"make test STRICT=1\nmake test-systems STRICT=1")
        self.assertIn("--strict", subprocess.check_output(["make", "-n", "test", "STRICT=1"], cwd=ROOT, text=True))

    def test_rust_modules_have_the_needs_of_the_modules_that_they_use(self):
        needs = machine.needs_of_rust_modules(ROOT / "tests/process")
        self.assertEqual(needs["power_cut"], {machine.MOUNTS})
        self.assertLessEqual({machine.MOUNTS, machine.TRACING}, needs["planted_bugs"])
        self.assertEqual(needs["kills"], set())

    def test_documents_do_not_use_the_cluster_of_the_user(self):
        for part in docs_test.GROUPS["local"] + docs_test.GROUPS["containers"]:
            for _, commands, _ in docs_test.blocks(docs_test.text_of(part)):
                self.assertNotRegex(commands, r"local-cluster|127\.0\.0\.1:7379|nezha_")
        command = subprocess.check_output(["make", "-n", "run"], cwd=ROOT, env=docs_test.ENV, text=True)
        self.assertIn(f'"{ROOT / docs_test.DATA_DIR}" "{docs_test.CLIENT_PORT}"', command)

    def test_scripts_name_no_mirror(self):
        mirror = re.compile(r"\b(debian|pypi|pythonhosted|anaconda|proxy\.golang)\.org|\bcrates\.io|--no-r[c]\b")
        for folder in ("deploy", "tests", "benches"):
            for file in [*(ROOT / folder).rglob("*.sh"), *(ROOT / folder).rglob("*.py")]:
                self.assertIsNone(mirror.search(file.read_text()), file)


if __name__ == "__main__":
    unittest.main()
