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

sys.path.append(str(ROOT / "deploy/test"))
import docs_test


def run_sections(*arguments):
    """Runs a section with a part that cannot run, and a section that cannot run at all. Returns exit code and output."""
    met, unmet = machine.Need("a shell", "true"), machine.Need("a tape drive", "echo no tape; false")

    def steps(section, options):
        section.run("true" if section.can_run("reading", met) else "false")
        section.run("false" if section.can_run("rewinding", met, unmet) else "true")

    output = io.StringIO()
    with tempfile.TemporaryDirectory() as logs, mock.patch.object(runner, "LOGS", pathlib.Path(logs)):
        lane = [runner.Section("disk", "", steps), runner.Section("tape", "", lambda section, _: section.run("false"), [unmet])]
        with mock.patch.multiple(runner, LANES=[lane], BUILDS=[]), mock.patch("sys.argv", ["test.py", *arguments]):
            try:
                with contextlib.redirect_stdout(output):
                    runner.main()
            except SystemExit as end:
                return end.code, output.getvalue()


class MachineTest(unittest.TestCase):
    def test_parts_that_cannot_run_are_listed(self):
        code, output = run_sections()
        self.assertEqual(code, 0, output)
        self.assertRegex(output, r"(?s)disk +rewinding: needs a tape drive\n +tape +all tests: needs a tape drive\n.*: no tape")

    def test_ci_fails_if_a_part_cannot_run(self):
        self.assertNotEqual(run_sections("--strict")[0], 0)
        ci = subprocess.check_output([ROOT / ".ci/run"], env=os.environ | {"MAKEFLAGS": "-n"}, text=True)
        self.assertIn("--strict", ci)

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
