#!/usr/bin/env python3
"""Runs a benchmark and prints its tables, or creates the HTML report of its results. See benches/README.md.

Each result is appended to --output as a JSON line. The same command continues an interrupted run. To start
from the beginning, remove the file.
"""

import argparse
import functools
import pathlib
import sys

sys.dont_write_bytecode = True

import paper
from cloud import comparison
from clusters import ROOT, Failed, run_script, say
from peers import comparison as peers
from results import Results, machine_facts
from scale import many_keys, steps

# The module of each mode. A module has MODES, FIXED, METHOD, `add_options`, `measure` and `tables_of`.
BENCHMARKS = {mode: module for module in (paper, comparison, peers, steps, many_keys) for mode in module.MODES}


def measure(options):
    benchmark = BENCHMARKS[options.mode]
    results = Results(options.output or options.work_dir / f"{options.mode}.jsonl")
    fixed = {name: getattr(options, name) for name in ("mode", "kvd", "kvd_options", *benchmark.FIXED)}
    fixed["profile"] = options.bin_dir.name
    results.check(fixed)
    say(f"results go to {results.path}")
    results.add("facts", **machine_facts(options.work_dir, options.kvd or options.bin_dir / "kvd"))
    try:
        benchmark.measure(options, results, fixed)
    finally:
        for table in benchmark.tables_of(results):
            print(table.markdown(), flush=True)
        print(f"\nDisk: {results.disk()}", flush=True)


def report(options):
    # Only the report needs matplotlib and Jinja2.
    from report.write import write

    results = Results(options.results)
    plans = results.of_kind("plan")
    benchmark = plans and BENCHMARKS[plans[0]["fixed"]["mode"]]
    if not (tables := benchmark and benchmark.tables_of(results)):
        raise Failed(f"{results.path} has no results: run one of {', '.join(BENCHMARKS)} first")
    print(write(results, tables, benchmark.METHOD, options.output or results.path.with_suffix("")))


def add_option(parser, name, default, text, **more):
    """Adds an option. Its type is that of `default`, unless `more` has one."""
    text += " (%(default)s)" if default else ""
    parser.add_argument(name, default=default, help=text, **{"type": type(default)} | more)


def parse(arguments):
    parser = argparse.ArgumentParser(description=__doc__)
    modes = parser.add_subparsers(dest="mode", required=True, metavar="MODE")
    for mode, benchmark in BENCHMARKS.items():
        sub = modes.add_parser(mode, help=benchmark.MODES[mode]["help"], description=benchmark.__doc__)
        sub.set_defaults(main=measure)
        add = functools.partial(add_option, sub)
        benchmark.add_options(add, mode)
        add("--bin-dir", ROOT / "target/release", "directory of kvd, kvctl, ycsb and baseline")
        add("--kvd", None, "another build of kvd", type=str)
        add("--kvd-options", "", "more options of kvd and of the baselines")
        add("--etcd", None, "etcd binary (default: from Debian 13, unpacked in --work-dir)", type=str)
        add("--work-dir", ROOT / "target/bench", "directory on the measured disk")
        add("--output", None, "file for JSON lines (default: MODE.jsonl in --work-dir)", type=pathlib.Path)
    sub = modes.add_parser("report", help="create one HTML file, and its plots; needs matplotlib and Jinja2")
    sub.set_defaults(main=report)
    sub.add_argument("results", help="results file of another mode")
    sub.add_argument("--output", type=pathlib.Path, help="directory (default: next to the results)")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    chosen = parse(sys.argv[1:])
    run_script(lambda: chosen.main(chosen))
