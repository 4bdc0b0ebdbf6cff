"""Checks that scale.py measures the missing numbers of keys, and computes its table and plot. The tests start no process."""

import contextlib
import io
import pathlib
import tempfile
import unittest
from unittest import mock

from clusters import Failed

try:
    import scale
except ImportError:
    scale = None

LOG = """\
2026-12-18T18:00:00Z  INFO nezha::gc::worker: gc job ended reason=garbage inputs=2 finished=true seconds=1.25
2026-12-18T18:00:01Z  INFO nezha::gc::worker: gc job ended reason=garbage inputs=1 finished=true seconds=0.5
2026-12-18T18:00:02Z  INFO nezha::gc::worker: another event seconds=9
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


@unittest.skipUnless(scale, "matplotlib or Jinja2 is missing: run deploy/setup/deps.sh bench")
class ScaleTest(unittest.TestCase):
    def run_in(self, folder, *more):
        """Runs the script without a node. Returns the measured pairs of (keys before, keys), and the output."""
        options = scale.parse(["--work-dir", folder, *more])
        out = io.StringIO()
        with (
            mock.patch.object(scale.Scale, "cluster"),
            mock.patch.object(scale.Scale, "run", side_effect=lambda _, before, keys: measured(keys / 1000)) as run,
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(io.StringIO()),
        ):
            scale.run(options)
        return [call.args[1:] for call in run.call_args_list], out.getvalue()

    def test_only_missing_numbers_are_measured_and_all_are_shown(self):
        with tempfile.TemporaryDirectory() as folder:
            self.assertEqual(self.run_in(folder, "--keys", "50000,20000")[0], [(0, 20_000), (20_000, 50_000)])
            runs, shown = self.run_in(folder, "--keys", "20000,30000,60000")
            self.assertEqual(runs, [(0, 30_000), (30_000, 60_000)])
            self.assertIn("| keys | 20,000 | 30,000 | 50,000 | 60,000 |", shown)
            self.assertIn("| server CPU per get, us | 40.00 | 60.00 | 100 | 120 |", shown)
            self.assertIn("| hit rate of the index cache | - | - | - | - |", shown)
            self.assertIn("<svg", (pathlib.Path(folder) / "scale.svg").read_text())
            with self.assertRaisesRegex(Failed, "value_bytes 64, not 1024"):
                self.run_in(folder, "--value-bytes", "1KiB")

    def test_the_last_gc_job_is_found_in_the_log(self):
        self.assertEqual(scale.last_gc_seconds(LOG), 0.5)
        self.assertIsNone(scale.last_gc_seconds("started\n"))


if __name__ == "__main__":
    unittest.main()
