#!/usr/bin/env python3
"""Creates a report of the results of paper.py: one HTML file without external resources, and its plots as SVG and PNG.

Needs matplotlib and Jinja2. deploy/setup/python.sh finds a Python that has them.
"""

import argparse
import pathlib
import sys

from report import plots
from clusters import Failed
from common import number
from report.figures import Figures
from report.page import Section, render
from plan import read_lines
from report.tables import tables

METHOD = [
    "Each system runs as three server processes on the loopback interface of one machine, and shares the cores with the load "
    "generator. A turn starts an empty cluster of one system, loads the same keys, and waits until the nodes are idle. It then "
    "measures linearizable gets, scans, and puts of new keys. Each phase starts with a warm-up. The systems alternate within a "
    "repetition, and every second repetition reverses their order.",
    "Every system syncs a write on a quorum with fdatasync before it acknowledges the write. The baselines use the same server, "
    "network, Raft and log with another storage engine. etcd is version 3.5 with default settings. The settings `paper` are "
    "RocksDB's defaults without block cache and filters, as in the paper's prototype. The settings `tuned` suit production.",
    "After the load, the script waits for at most a minute until the nodes are idle, so that flushes and compactions have "
    "finished. Nezha then runs gc once. Clients are closed loops, so that latencies are those under full load. Scans return "
    "100 rows, and use fewer clients if more than 128 MiB of rows would be in flight. The load generator verifies every value "
    "that it reads.",
    "Written bytes are write_bytes in /proc, which counts whole pages. CPU time is the user and system time of the servers. For "
    "the raw disk, three writers append and sync records. Each record has the size of the largest group that the clients can "
    "fill. The result is that of the faster method, with or without the page cache.",
    "Each ratio compares results of one repetition. Tables show the median and, in brackets, the minimum and maximum.",
]


def page(figures, plot_sections):
    """Returns the report as HTML."""
    plan = figures.plan
    summary = [f"{plan.get('repetitions', '?')} repetitions, phases of {plan.get('seconds', '?')} s."]
    if figures.dropped:
        summary.append(f"{figures.dropped} turns were skipped because the time budget was used up.")
    if figures.failures:
        summary.append(f"{len(figures.failures)} turns failed and have no results.")
    summary.append("Compare ratios, not absolute figures, with other machines.")
    all_tables = tables(figures)
    summaries = [table for table in all_tables if table.title in ("Goals", "The paper's claims")]
    sections = [
        *summaries,
        *plot_sections,
        *(table for table in all_tables if table not in summaries),
        Section("Method", "\n\n".join(METHOD)),
        Section("Machine and settings", rows=list(machine(figures))),
    ]
    return render(f"Nezha: {plan.get('fixed', {}).get('mode', 'benchmark')}", " ".join(summary), sections)


def machine(figures):
    """Returns rows of name and value."""
    facts = {name: value for name, value in figures.facts.items() if name not in ("kind", "unix")}
    for name, value in (facts | figures.plan.get("fixed", {})).items():
        text = " ".join(map(str, value)) if isinstance(value, list) else number(value, 1) if isinstance(value, float) else value
        yield [name, str(text) or "-"]


def main(arguments):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=pathlib.Path, help="results file of paper.py (JSON lines)")
    parser.add_argument("--output", type=pathlib.Path, help="directory for the report and its plots (default: next to the results)")
    options = parser.parse_args(arguments)
    if not options.results.exists():
        raise Failed(f"{options.results} does not exist: run paper.py paper or paper.py bench first")
    figures = Figures(read_lines(options.results))
    if not figures.systems() and not figures.systems("ycsb"):
        raise Failed(f"{options.results} has no finished turn yet")
    directory = options.output or options.results.with_suffix("")
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / "index.html"
    path.write_text(page(figures, plots.draw_all(figures, directory)), encoding="utf-8")
    print(path)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except Failed as failure:
        sys.exit(f"report.py: {failure}")
