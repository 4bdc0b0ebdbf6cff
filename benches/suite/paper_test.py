"""Checks that paper.py runs the missing turns, and computes correct tables and reports.

The tests start no store. `report/testdata/bench.jsonl` contains invented results.
"""

import collections
import contextlib
import importlib.util
import io
import itertools
import json
import pathlib
import tempfile
import unittest
from unittest import mock

import paper
import plan
import run
import stage
from clusters import Failed
from plan import Turn
from report import claims, figures, tables
from results import Results
from scale import memory_limit

RECORDED = pathlib.Path(__file__).parent / "report/testdata/bench.jsonl"
PUBLISHED = pathlib.Path(__file__).parents[1] / "results"
ONLY_SIZES = "--time-systems none --failover-systems none --etcd-sizes none --breadth-keys none --repetitions 2".split()
LATENCY = {"latency_us": {"p99": 1}}
HAS_PLOTS = all(map(importlib.util.find_spec, ("jinja2", "matplotlib")))


def options(mode="bench", *more):
    return run.parse([mode, *more])


def line(turn, took=20.0, seconds=2.0, **fields):
    """Returns the line of a successful turn."""
    return {"kind": "turn", **vars(turn), "seconds": seconds, "took": took} | fields


def put(turn, rate):
    return line(turn, ops={"put": {"rate": rate}})


class Turns(unittest.TestCase):
    def test_systems_take_turns_within_each_repetition(self):
        chosen = options("bench", "--systems", "nezha,etcd", "--sizes", "1KiB,4KiB", *ONLY_SIZES)
        names = [(turn.repetition, turn.size, turn.system) for turn in plan.turns_of(chosen)]
        self.assertEqual(names[:3], [(0, 1024, "nezha"), (0, 1024, plan.RAW), (0, 1024, "etcd")])
        self.assertEqual(names[6:9], [(1, 1024, "etcd"), (1, 1024, "nezha"), (1, 4096, "etcd")])
        self.assertEqual(len(names), 10)

    def test_every_part_has_its_turns(self):
        turns = plan.turns_of(options("paper"))
        self.assertEqual({turn.part for turn in turns}, {"sizes", "scan", "ycsb", "time", "failover"})
        self.assertEqual(len(turns), len(set(turns)))
        self.assertEqual({turn.repetition for turn in turns if turn.part == "failover"}, {0})

    def test_further_systems_have_one_turn_of_each_comparison_at_one_size(self):
        turns = plan.turns_of(options("paper"))
        for system in ("nezha-nogc:tuned", "pasv:paper", "dwisckey:paper"):
            own = {(turn.part, turn.size, turn.repetition) for turn in turns if turn.system == system}
            self.assertEqual(own, {(part, 16384, 0) for part in ("sizes", "scan", "ycsb")})

    def test_the_paper_loads_enough_for_compactions_to_show(self):
        chosen = options("paper")
        volumes = [size * plan.keys_of(chosen, Turn("sizes", "nezha", size, 0)) for size in chosen.sizes]
        self.assertTrue(volumes[0] >= 2e9 and min(volumes[1:]) >= 4e9, volumes)
        memory = plan.keys_of(chosen, Turn("memory", "nezha", 16384, 0))
        self.assertGreater(memory * 16384, chosen.memory_limit)

    def test_paper_short_runs_ycsb_with_the_programs_of_make_run(self):
        chosen = options("paper-short")
        turns = [(turn.part, turn.system) for turn in plan.turns_of(chosen)]
        self.assertEqual(turns, [("ycsb", "nezha"), ("ycsb", "original:paper")])
        self.assertEqual(chosen.bin_dir.name, "release")

    def test_scans_of_large_rows_have_fewer_clients(self):
        chosen = options("bench")
        clients = [plan.scan_clients_of(chosen, size << 10, 100) for size in (1, 16, 64, 256)]
        self.assertEqual(clients, [32, 32, 20, 5])
        self.assertEqual(plan.scan_clients_of(chosen, 64 << 20, 100), 1)

    def test_a_group_is_what_the_clients_fill_up_to_the_writers_bound(self):
        self.assertEqual(plan.group_of(64, 1), 4096)
        self.assertEqual(plan.group_of(1024, 128), 128 << 10)
        self.assertEqual(plan.group_of(256 << 10, 128), 8 << 20)


class Suite:
    """Records turns instead of running them."""

    def __init__(self, chosen, took):
        self.options = chosen
        self.ran = []
        self.clock = 0.0
        self.took = took

    program = cluster = mock.Mock()

    def turn(self, turn, seconds):
        self.ran.append(turn)
        self.clock += self.took
        if turn.system == "etcd":
            raise Failed("etcd is not ready")
        return {"ops": {"put": {"rate": 1.0, "latency_us": {"p99": 1}}}}


class Resumption(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.path = pathlib.Path(folder.name) / "bench.jsonl"
        quiet = mock.patch("clusters.sys.stderr", io.StringIO())
        quiet.start()
        self.addCleanup(quiet.stop)

    def go(self, chosen, took=10.0):
        """Runs the suite once with the results file, and returns the turns that ran."""
        suite = Suite(chosen, took)
        with (
            mock.patch.object(paper.time, "monotonic", lambda: suite.clock),
            mock.patch.object(paper, "Suite", lambda _: suite),
            contextlib.redirect_stdout(io.StringIO()),
        ):
            run.measure(chosen)
        return suite.ran

    def chosen(self, *more):
        systems = ("--systems", "nezha,original:paper", "--sizes", "1KiB", *ONLY_SIZES)
        return options("bench", *systems, "--seconds", "1", "--output", str(self.path), *more)

    def test_finished_turns_are_not_run_again(self):
        ran = self.go(self.chosen())
        self.assertEqual(len(ran), 5)
        lines = self.path.read_text().splitlines(keepends=True)
        # The suite was killed while it wrote the line of the third turn.
        self.path.write_text("".join(lines[:4]) + lines[4][:20])
        self.assertEqual(self.go(self.chosen()), ran[2:])
        self.assertEqual(len(Results(self.path).of_kind("turn")), 5)

    def test_failed_turns_are_run_again(self):
        chosen = self.chosen("--systems", "nezha,etcd")
        self.assertEqual(len(self.go(chosen)), 5)
        self.assertEqual([turn.system for turn in self.go(chosen)], ["etcd", "etcd"])

    def test_one_part_runs_alone_and_the_others_can_follow(self):
        chosen = options("bench", "--output", str(self.path), "--only", "etcd")
        ran = self.go(chosen)
        self.assertEqual([turn.part for turn in ran], ["etcd"] * 18)
        later = self.go(options("bench", "--output", str(self.path), "--only", "etcd", "sizes"))
        self.assertNotIn(ran[0], later)
        self.assertEqual(later[-1].part, "sizes")
        with self.assertRaisesRegex(Failed, "no turns"):
            self.go(options("bench", "--output", str(self.path), "--only", "scan"))

    def test_other_settings_are_refused(self):
        self.go(self.chosen())
        with self.assertRaisesRegex(Failed, "volume"):
            self.go(self.chosen("--volume", "1GiB"))

    def test_a_time_limit_ends_a_run_and_the_next_one_continues(self):
        self.assertEqual([len(self.go(self.chosen("--minutes", "0.4"))) for _ in range(3)], [3, 2, 0])


class Modes(unittest.TestCase):
    def test_the_options_of_each_mode_are_enough_to_create_a_cluster(self):
        # `peers` creates its clusters itself.
        for mode in run.BENCHMARKS.keys() - {"peers"}:
            with self.subTest(mode), tempfile.TemporaryDirectory() as folder:
                chosen = options(mode, "--work-dir", folder, "--kvd", "/bin/true")
                self.assertEqual(stage.Stage(chosen).cluster("nezha").store, "nezha")


class Arithmetic(unittest.TestCase):
    def test_geometric_mean(self):
        self.assertAlmostEqual(figures.geometric_mean([2, 8]), 4)
        self.assertAlmostEqual(figures.geometric_mean([3]), 3)
        self.assertIsNone(figures.geometric_mean([]))

    def test_ratios_are_taken_within_repetitions(self):
        rates = {"nezha": [100, 400, 900], "etcd": [50, 100, 450]}
        lines = [put(Turn("sizes", name, 1024, at), rates[name][at]) for name in rates for at in range(3)]
        # There is no ratio for a failed repetition, or if only one system has a result.
        lines += [put(Turn("sizes", "nezha", 1024, 3), 1e9)]
        lines += [line(Turn("sizes", "etcd", 1024, 3), failed="no leader")]
        found = figures.Figures(lines)
        ratio = found.ratio("sizes", "nezha", "etcd", 1024, figures.of("put", "rate"))
        self.assertEqual((ratio.middle, ratio.low, ratio.high), (2, 2, 4))
        self.assertEqual(len(found.failures), 1)
        self.assertIsNone(found.ratio("sizes", "nezha", "pasv:paper", 1024, figures.of("put", "rate")))

    def test_what_is_missing_is_counted_once_and_not_when_it_was_made_up_for(self):
        turn, other = Turn("sizes", "nezha", 1024, 0), Turn("sizes", "etcd", 1024, 0)
        lines = [line(turn, failed="no leader")] * 2 + [line(other, failed="no leader")]
        self.assertEqual(figures.Figures(lines).failures, {turn, other})
        self.assertEqual(figures.Figures(lines + [put(turn, 1)]).failures, {other})

    def test_short_phases_are_counted(self):
        ops = {"load": {"seconds": 1}, "put": {"seconds": 9}, "get": {"seconds": 10}}
        for part, expected in {"sizes": 1, "ycsb": 2}.items():
            self.assertEqual(len(figures.Figures([line(Turn(part, "nezha", 1, 0), ops=ops)]).short_phases()), expected)

    def test_the_progress_of_a_load_is_interpolated(self):
        series = [{"at": 1, "ops": 100}, {"at": 2, "ops": 0}, {"at": 4, "ops": 100}, {"at": 4.1, "ops": 0}]
        times = paper.progress_of(series)
        self.assertEqual((len(times), times[0], times[9], times[10], times[19]), (20, 0.1, 1, 2.2, 4))

    def test_a_system_that_only_failed_is_told(self):
        etcd = Turn("memory", "etcd", 16384, 0)
        lines = [put(Turn("memory", "nezha", 16384, 0), 10), line(etcd, failed="n1 ended")]
        found = figures.Figures(lines)
        self.assertEqual(found.failing("memory"), ["etcd"])
        rows = tables.memory(found).rows
        self.assertEqual([row[0] for row in rows], ["nezha", "etcd"])
        self.assertIn("failed", rows[1])
        self.assertEqual(figures.Figures(lines + [put(etcd, 5)]).failing("memory"), [])

    def test_a_mean_ratio_is_geometric_over_sizes(self):
        rates = {(1024, 0): (2, 1), (1024, 1): (4, 1), (4096, 0): (8, 1), (4096, 1): (16, 1)}
        rates[65536, 0] = (9, None)
        lines = []
        for (size, at), (above, below) in rates.items():
            lines.append(put(Turn("sizes", "nezha", size, at), above))
            if below:
                lines.append(put(Turn("sizes", "original:paper", size, at), below))
        read = figures.of("put", "rate")
        mean = figures.Figures(lines).mean_ratio("nezha", "original:paper", [1024, 4096, 65536], read)
        self.assertAlmostEqual(mean.middle, 6)  # medians 3 and 12
        self.assertAlmostEqual(mean.low, 4)  # 2 and 8
        self.assertAlmostEqual(mean.high, 8)  # 4 and 16

    def test_the_share_of_the_disk_counts_three_replicas(self):
        lines = [
            line(Turn("sizes", "nezha", 65536, 0), ops={"put": {"mb": 100.0}}),
            line(Turn("sizes", plan.RAW, 65536, 0), disk_mb=400.0),
        ]
        self.assertAlmostEqual(figures.Figures(lines).share_of_disk("nezha", 65536).middle, 0.75)

    def test_ratios_are_those_of_the_first_system(self):
        lines = [put(Turn("sizes", "etcd", 256, 0), 10), put(Turn("sizes", "nezha-etcd", 256, 0), 30)]
        table = tables.ratio_table(figures.Figures(lines), "put")
        self.assertEqual(table.title, "Puts: nezha-etcd over each system")
        self.assertEqual(table.rows[0][:2], ["etcd", "3.00 (3.00-3.00)"])

    def test_failovers_have_a_median(self):
        found = figures.Figures([line(Turn("failover", "nezha", 0, 0), failovers=[1.0, 4.0, 1.5])])
        self.assertEqual(tables.failovers(found).rows, [["nezha", "3", "1.50 (1.00-4.00)"]])


class Measured(unittest.TestCase):
    def test_phases_give_the_figures_of_all_three_servers(self):
        processes = [{"cpu_us_per_op": us, "rss_peak_bytes": us} for us in (10.0, 20.0, None)]
        processes[2]["rss_peak_bytes"] = 5
        result = {"ops": 100, "ops_per_second": 50.0, "errors": {"Unavailable": 2}, "latency_us": {"p50": 7}}
        found = stage.figures_of(result | {"processes": processes, "client_cpu_seconds": 1.0, "seconds": 2})
        self.assertEqual((found["rate"], found["cpu_us"], found["rss_peak"]), (50, 30, 20))
        self.assertEqual((found["client_cpu_us"], found["errors"]), (10_000, 2))

    def test_looks_at_gc(self):
        def node(job, used):
            return {"error": None, "job": job, "file_bytes": used, "space": {"limit_bytes": 100}}

        samples = [(11.5, [node(None, 50), node({}, 80)]), (12.5, [node({"reason": "x"}, 90)])]
        self.assertEqual(paper.gc_series(samples, 10), [[1.5, 0, 0.8], [2.5, 1, 0.9]])

    def test_a_failover_ends_with_the_first_put_that_succeeds(self):
        cluster = mock.Mock()
        cluster.request.side_effect = [Failed("no leader")] * 5 + [{}] * 1000
        began = paper.time.monotonic()
        self.assertGreaterEqual(paper.first_put(cluster, [0, 2]) - began, 5 * 0.02)
        cluster.request.side_effect = OSError
        with self.assertRaisesRegex(Failed, "no put succeeded"):
            paper.first_put(cluster, [0, 2], wait=0.1)

    def test_memory_that_cannot_be_limited_is_refused_with_the_reasons(self):
        with tempfile.TemporaryDirectory() as folder:
            root = pathlib.Path(folder)
            own = root / "own"
            own.write_text("0::/a\n")
            with self.assertRaisesRegex(Failed, "no memory controller"), memory_limit.MemoryLimit(1 << 30, root, own):
                pass
            (root / "cgroup.controllers").write_text("cpu memory")
            self.assertEqual(memory_limit.candidates(root, own)[0], (root / "a", "memory.max"))
            with self.assertRaisesRegex(Failed, "--memory-systems none"), memory_limit.MemoryLimit(1 << 30, root / "missing", own):
                pass


class Parts(unittest.TestCase):
    """Runs turns with a fake cluster and fake programs."""

    def setUp(self):
        self.folder = self.enterContext(tempfile.TemporaryDirectory())
        self.cluster = mock.MagicMock(paper.Nezha, store="nezha", driver="nezha", members=None)
        self.cluster.directory = pathlib.Path(self.folder)
        self.cluster.pids.return_value = ["self"]
        self.cluster.written.return_value = [0]
        self.cluster.stored.return_value = [100]
        self.cluster.cpu_seconds.return_value = self.cluster.read.return_value = self.cluster.read_calls.return_value = 0
        self.cluster.nodes = range(3)
        self.limit = self.enterContext(mock.patch.object(paper, "MemoryLimit"))().__enter__()
        self.loads, self.limited, self.jobs, self.scanned = [], [], [], 1 << 30

    def program(self, name, arguments, *_, **__):
        if name == "h2load":
            self.limited.append(self.cluster.join is self.limit.join)
            return f"traffic: 2GB ({2 << 30}) total, 9B (9) headers, 1GB ({self.scanned}) data"
        if arguments[0] == "gc":
            self.assertEqual(arguments[1], "status", "no benchmark may request a gc")
            return json.dumps([{"job": self.jobs and self.jobs.pop()}])
        values = dict(itertools.pairwise(arguments))
        self.loads.append((values["--threads"], values.get("--members")))
        self.cluster.written.return_value = [100]
        result = dict.fromkeys("ops_per_second seconds bytes_put bytes_read client_cpu_seconds".split(), 100)
        result |= {"ops": 1 << 30, "series": [{"at": 1, "ops": 1}], "errors": {}, "processes": [{"cpu_us_per_op": 7, "rss_peak_bytes": 1}]}
        return json.dumps(result | {"operations": dict.fromkeys(("INSERT", "READ", "SCAN", "UPDATE"), LATENCY)})

    def suite(self, mode, *more):
        suite = paper.Suite(options(mode, "--work-dir", self.folder, *more))
        suite.run, suite.check_disk, suite.cluster = self.program, mock.Mock(), lambda *_: self.cluster
        return suite

    def turn(self, mode, part, system="nezha"):
        self.cluster.store, self.cluster.options, self.cluster.written.return_value = system, [], [0]
        turn = Turn(part, system, 1024, 0)
        return line(turn, **self.suite(mode, "--seconds", "0").turn(turn, 1e-9))

    def test_the_history_is_off_only_next_to_the_baselines(self):
        for mode, expected in {"paper": ["--history=off"], "bench": []}.items():
            self.turn(mode, "sizes")
            self.assertEqual(self.cluster.options, expected)

    def test_the_first_table_has_the_client_of_etcd(self):
        self.cluster.driver = "etcd"
        ours, theirs = (self.turn("bench", "etcd", system) for system in plan.ETCD_SYSTEMS)
        self.assertEqual(self.loads[:5], [(128, "leader"), (128, "all"), (1, "leader"), (1, "leader"), (128, "all")])
        theirs["ops"]["put-one"] |= {"rate": 50, "cpu_us": 9}
        rows = tables.tables(figures.Figures([ours, theirs]))[0].rows
        self.assertEqual(rows[3], ["Puts", "etcd-client, one client at the leader", "2.00 (7 / 9 us)"])

    def test_the_claim_for_scans_uses_the_full_scan_with_the_memory_limit(self):
        ours, theirs = (self.turn("paper", "scan", system) for system in ("nezha", "original:paper"))
        # The first scan, twenty that let it settle, and the measured one.
        self.assertEqual(self.limited[:24], [True] * 22 + [False] * 2)
        ours["ops"]["scan"]["rate"] = 3 * theirs["ops"]["scan"]["rate"]
        found = figures.Figures([ours, theirs])
        self.assertAlmostEqual(claims.mean_ratios(found, "scan")[1].middle, 3)
        written = tables.tables(found)[-1]
        self.assertEqual(written.rows, [["nezha", "1.00"], ["original:paper", "1.00"]])

    def test_the_puts_of_the_paper_are_the_load(self):
        ops = self.turn("paper", "sizes")["ops"]
        self.assertIs(ops["put"], ops["load"])

    def settle(self, work, scans_per_interval):
        """Lets scans of 1,000 keys settle. `work` names what the nodes do in each interval: write, a job, or nothing."""
        suite, clock, work = self.suite("paper"), [0], iter(work)

        def short_scans(_cluster, _size, _keys, seconds, warmup):
            clock[0] += seconds + warmup
            step = next(work, None)
            if step == "write":
                self.cluster.written.return_value = [self.cluster.written()[0] + 10**9]
            self.jobs = [{"reason": "sort"}] if step == "job" else []
            return {"ops": scans_per_interval}

        suite.short_scans, self.cluster.written.return_value = short_scans, [0]
        with mock.patch.object(paper.time, "monotonic", lambda: clock[0]):
            return suite.scan_until_settled(self.cluster, 1024, 1000, 0, [0]), clock[0]

    def test_scans_settle_once_the_nodes_stay_idle_for_a_phase_and_for_enough_rows(self):
        self.assertEqual(self.settle([], scans_per_interval=1000), ({"seconds": 0, "bytes": [0], "is_settled": True}, 10))
        work = ["write", *[None] * 3, "write", "job"]
        settled = {"seconds": 12, "bytes": [2e9], "is_settled": True}
        self.assertEqual(self.settle(work, scans_per_interval=1000), (settled, 22))
        # 25,600 rows pay for merging 1,000 values of 1 KiB.
        self.assertEqual(self.settle(work, scans_per_interval=1), (settled, 524))

    def test_full_scans_settle_after_twenty_passes_without_work(self):
        self.cluster.written.return_value, passes = [0], [1]

        def scan():
            passes[0] += 1
            if passes[0] == 9:
                self.cluster.written.return_value = [10**9]

        background = self.suite("paper").pass_until_settled(self.cluster, scan)
        self.assertEqual((background["passes"], background["bytes"], passes), (9, [10**9], [29]))

    def test_scans_that_never_settle_stop_at_the_limit(self):
        background, seconds = self.settle(itertools.repeat("job"), scans_per_interval=1000)
        self.assertEqual((background["is_settled"], seconds), (False, 1800))

    def test_first_and_settled_scans_have_separate_tables(self):
        self.cluster.read_calls.side_effect = itertools.count(step=3 << 30)
        turn = self.turn("paper", "sizes", "original:paper")
        turn["ops"]["scan-settled"] |= {"rate": 200, "cpu_us": 5}
        turn["background"]["scan"] = {"seconds": 300, "bytes": [1e9], "is_settled": False}
        made = {table.title: table.rows[0][1] for table in tables.tables(figures.Figures([turn]))}
        self.assertRegex(made["First short scans per second"], "^100 ")
        self.assertRegex(made["Settled short scans per second"], "^200 ")
        self.assertEqual(made["Settled short scans: CPU time and reads per scan"], "5 us (0), 3.0 reads")
        self.assertEqual(made["Background work until short scans have settled"], "300.0 s, 1,000 MB (1 of 1 runs did not settle)")

    def test_a_load_needs_free_space(self):
        with self.assertRaisesRegex(Failed, "GiB needed"):
            paper.Suite(options("paper", "--work-dir", self.folder)).loaded(self.cluster, 1 << 30, 1 << 30)

    def test_an_incomplete_scan_fails(self):
        self.scanned = 1000
        with self.assertRaisesRegex(Failed, "incomplete scan"):
            self.turn("paper", "scan")

    def test_writes_syncs_and_gc_jobs_each_extend_the_wait(self):
        self.cluster.written.side_effect = [[0]] * 2 + [[1 << 30]] * 8
        self.jobs = [{"reason": "sort"}]
        with mock.patch.object(paper, "waits_for_disk", side_effect=[True, False, False]):
            background = self.suite("paper").wait_for_background(self.cluster)
        self.assertEqual(self.cluster.wait_idle.call_count, 4)
        self.assertEqual(background["bytes"], [1 << 30])

    def test_the_report_has_the_background_work_before_the_reads(self):
        turn = self.turn("paper", "sizes")
        turn["background"]["load"] |= {"seconds": 12, "bytes": [1e6, 3e9]}
        made = {table.title: table.rows for table in tables.tables(figures.Figures([turn]))}
        self.assertEqual(made["Background work after the load"], [["nezha", "12.0 s, 3,000 MB"]])

    def test_a_claim_names_only_the_sizes_of_its_systems(self):
        cells = [("original:paper", 1024), ("original:paper", 16384), ("pasv:paper", 16384)]
        found = figures.Figures([put(Turn("sizes", system, size, 0), 1) for system, size in cells])
        self.assertEqual([row[-1] for row in claims.of_the_paper(found).rows], ["16 KiB"])


class Tables(unittest.TestCase):
    def test_all_tables_come_from_a_recorded_file(self):
        made = {table.title: table for table in tables.tables(figures.Figures(Results(RECORDED).lines))}
        for title in ["Overwrites", "The paper's claims", "Puts per second", "Raw limits", "CPU per get, us"]:
            self.assertIn(title, made)
        for table in made.values():
            self.assertTrue(all(len(row) == len(table.columns) for row in table.rows), table.title)
            self.assertTrue(all(isinstance(cell, str) for row in table.rows for cell in row), table.title)
        puts = {row[0]: row[1:] for row in made["Puts: nezha over each system"].rows}
        self.assertNotIn("nezha", puts)
        self.assertRegex(puts["etcd"][0], r"^\d+\.\d\d \(\d+\.\d\d-\d+\.\d\d\)$")


@unittest.skipUnless(HAS_PLOTS, "matplotlib or Jinja2 is missing: run deploy/setup/deps.sh bench")
class Page(unittest.TestCase):
    def test_the_page_and_its_plots_come_from_a_recorded_file(self):
        with tempfile.TemporaryDirectory() as folder:
            with contextlib.redirect_stdout(io.StringIO()):
                run.report(options("report", str(RECORDED), "--output", folder))
            page = (pathlib.Path(folder) / "index.html").read_text()
            plots = list(pathlib.Path(folder).glob("*.svg"))
            self.assertEqual((len(plots), page.count("data:image/svg+xml;base64,")), (7, 7))
            for path in plots:
                self.assertIn("<svg", path.read_text())
                self.assertTrue(path.with_suffix(".png").read_bytes().startswith(b"\x89PNG"))
        for part in ["<h2>Overwrites</h2>", "nezha over original", "fdatasync", "kernel"]:
            self.assertIn(part, page)
        self.assertRegex(page.split("<img")[1], '^ alt="The paper.*s three results"')
        for outside in ["http://", "https://", "<script", "src=\"/", "@import"]:
            self.assertNotIn(outside, page)

    def test_a_system_has_one_style_in_all_plots(self):
        from matplotlib.colors import to_hex

        from report import plots

        published = figures.Figures(Results(PUBLISHED / "paper.jsonl").lines + Results(PUBLISHED / "ycsb.jsonl").lines)
        styles = collections.defaultdict(set)
        for draw in (plots.main_results, plots.ratios, plots.ycsb):
            for bars, label in zip(*draw(published).axes[0].get_legend_handles_labels()):
                for bar in getattr(bars, "patches", []):
                    styles[label.removeprefix("Nezha over ")].add((to_hex(bar.get_facecolor()), bar.get_hatch() or ""))
        for drawn in plots.throughput(published).axes[0].lines:
            self.assertEqual([colour for colour, _ in styles[drawn.get_label()]], [to_hex(drawn.get_color())])
        self.assertEqual(len(set.union(*styles.values())), len(styles), styles)

    def test_settled_scans_get_a_panel_only_if_they_were_measured(self):
        from report import plots

        for scans in (["scan"], ["scan", "scan-settled"]):
            turn = line(Turn("sizes", "nezha", 1024, 0), ops={op: {"rate": 1} for op in scans})
            titles = [axis.get_title() for axis in plots.throughput(figures.Figures([turn])).axes]
            self.assertEqual(titles, ["First short scans", "Settled short scans"][: len(scans)])

    def test_ycsb_alone_has_one_table_and_one_plot_that_state_the_volume(self):
        from report import plots

        ycsb = figures.Figures(Results(PUBLISHED / "ycsb.jsonl").lines)
        (table,) = tables.tables(ycsb)
        (plot,) = filter(None, (draw(ycsb) for _, draw in plots.PLOTS.values()))
        for text in (table.note, plot.texts[0].get_text()):
            self.assertIn("2 GB in values of 16 KiB; the paper loads 100 GB", text)

    def test_the_ratio_is_plotted_over_the_volume(self):
        from report import plots

        lines = [{"kind": "plan", "fixed": {"puts": "load"}}]
        for system, progress in {"nezha": [1, 2], "original:paper": [2, 12]}.items():
            ops = {"put": LATENCY}
            lines.append(line(Turn("sizes", system, 1000, 0), keys=4e6, progress=progress, ops=ops, written=[1]))
        drawn = plots.over_volume(figures.Figures(lines)).axes[0].lines[0]
        self.assertEqual(drawn.get_xydata().tolist(), [[2, 2], [4, 6]])

    def test_no_results_are_an_error_that_says_what_to_run(self):
        with tempfile.TemporaryDirectory() as folder:
            empty = pathlib.Path(folder) / "empty.jsonl"
            empty.write_text(json.dumps({"kind": "plan", "fixed": {"mode": "bench"}}) + "\n")
            for path in (folder + "/none.jsonl", str(empty)):
                with self.assertRaisesRegex(Failed, "no results: run one of paper"):
                    run.report(options("report", path))

    def test_the_background_shows_when_gc_runs(self):
        from report import plots

        looks = [[1, 0, None], [2, 1, None], [3, 2, None], [4, 0, None], [5, 1, 0.5]]
        self.assertEqual(plots.gc_periods(looks), [(1, 3), (4, 5)])
