"""Checks the order of the runs, and the table. The tests start no store, and their results are invented."""

import contextlib
import pathlib
import tempfile
import types
import unittest

import run
from peers import comparison, stores
from units import KIB

OPTIONS = run.parse(["peers", "--systems", "nezha,postgresql,ceph", "--sizes", "16KiB", "--repetitions", "2"])


def results_of(*lines):
    plan = {"kind": "plan", "fixed": {"sizes": OPTIONS.sizes, "clients": OPTIONS.clients}}
    return types.SimpleNamespace(lines=[plan, *lines])


def line(system, part="json", **fields):
    return {"kind": "turn", "part": part, "system": system, "size": 16 * KIB, "repetition": 0} | fields


def measured(system, rates, stored):
    ops = {operation: {"rate": rate} for operation, rate in rates.items()}
    return line(system, version="1.0", keys=16384, ops=ops, written=1, stored=[stored], directory_bytes=[1 << 30])


class Comparison(unittest.TestCase):
    def test_the_order_alternates_and_failed_or_incomplete_runs_are_repeated(self):
        complete = [line("nezha", part) for part in comparison.FORMATS]
        failed = [line("postgresql", part, failed="timeout") for part in comparison.FORMATS]
        self.assertEqual(
            comparison.missing_turns(OPTIONS, results_of(*complete, *failed, line("ceph"))),
            [(0, "postgresql"), (0, "ceph"), (1, "ceph"), (1, "postgresql"), (1, "nezha")],
        )

    def test_kvd_is_found_at_a_relative_path(self):
        """Regression: the mode `peers` looked for target/release/target/release/kvd."""
        with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
            kvd = pathlib.Path("bin/kvd")
            kvd.parent.mkdir()
            kvd.write_text("#!/bin/sh\necho kvd 1.2.3\n")
            kvd.chmod(0o755)
            for option in ("--bin-dir=bin", "--kvd=bin/kvd"):
                with self.subTest(option):
                    stage = comparison.Comparison(run.parse(["peers", "--work-dir=work", option]))
                    self.assertEqual(stores.Nezha(stage).version(), "1.2.3")

    def test_a_lead_below_one_is_a_loss_against_the_best_store_for_rates_and_for_costs(self):
        results = results_of(
            measured("nezha", {"put": 600, "scan": 100}, stored=0.5),
            measured("postgresql", {"put": 200, "scan": 400}, stored=0.25),
            measured("ceph", {"put": 300}, stored=1),
        )
        rows = {row[0]: row[2:] for row in comparison.tables_of(results)[0].rows}
        self.assertEqual(rows["Puts per second"], ["600", "200", "300", "2.00 (2.00-2.00)"])
        self.assertEqual(rows["Short scans per second"], ["100", "400", "-", "0.25 (0.25-0.25)"])
        self.assertEqual(rows["MiB of disk space after loading 256 MiB"], ["128", "64.00", "256", "0.50 (0.50-0.50)"])
