"""Checks that many_keys.py measures the missing numbers of keys, and computes its table and plot."""

import contextlib
import io
import pathlib
import tempfile
import unittest
from unittest import mock

import run
from clusters import Failed
from paper_test import HAS_PLOTS
from scale.many_keys import ManyKeys, last_gc_seconds

LOG = """\
INFO gc job ended reason=garbage inputs=2 finished=true seconds=1.25
INFO gc job ended reason=garbage inputs=1 finished=true seconds=0.5
INFO another event seconds=9
"""


def turn(cpu_us):
    return {"rate": 1e6 / cpu_us, "cpu_us": cpu_us, "latency_us": {"p50": 1000, "p99": 5000}}


def measured(cpu_us):
    return {
        "load": {"rate": 1000.0, "cpu_us": 30.0},
        "memory_loaded": 100 << 20,
        "memory_read": 200 << 20,
        "index_bytes": 3 << 20,
        "hit_rate": None,
        "gc_seconds": 0.5,
        "turns": {"get": [turn(cpu_us), turn(cpu_us * 9), turn(cpu_us * 2)], "put": [turn(50)]},
    }


class ManyKeysTest(unittest.TestCase):
    def run_in(self, folder, *more):
        """Runs the mode without a node. Returns the measured pairs of (keys before, keys), and the output."""
        out = io.StringIO()
        with (
            mock.patch.object(ManyKeys, "cluster"),
            mock.patch.object(ManyKeys, "step", side_effect=lambda *step: measured(step[2] / 1e3)) as step,
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(io.StringIO()),
        ):
            run.measure(run.parse(["keys", "--work-dir", folder, *more]))
        return [call.args[1:] for call in step.call_args_list], out.getvalue()

    def test_only_missing_numbers_are_measured_and_all_are_shown(self):
        with tempfile.TemporaryDirectory() as folder:
            self.assertEqual(self.run_in(folder, "--keys", "50000,20000")[0], [(0, 20_000), (20_000, 50_000)])
            runs, shown = self.run_in(folder, "--keys", "20000,30000,60000")
            self.assertEqual(runs, [(0, 30_000), (30_000, 60_000)])
            shown = " ".join(shown.split())
            self.assertIn("| keys | 20,000 | 30,000 | 50,000 | 60,000 |", shown)
            self.assertIn("| server CPU per get, us | 40.00 | 60.00 | 100 | 120 |", shown)
            self.assertIn("| hit rate of the index cache | - | - | - | - |", shown)
            with self.assertRaisesRegex(Failed, "value_bytes 64, not 1024"):
                self.run_in(folder, "--value-bytes", "1KiB")

    @unittest.skipUnless(HAS_PLOTS, "matplotlib or Jinja2 is missing: run deploy/setup/deps.sh bench")
    def test_the_report_has_the_plot(self):
        with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
            self.run_in(folder, "--keys", "20000,50000")
            run.report(run.parse(["report", f"{folder}/keys.jsonl"]))
            self.assertIn("<svg", pathlib.Path(folder, "keys/keys.svg").read_text())

    def test_the_last_gc_job_is_found_in_the_log(self):
        self.assertEqual(last_gc_seconds(LOG), 0.5)
        self.assertIsNone(last_gc_seconds("started\n"))
