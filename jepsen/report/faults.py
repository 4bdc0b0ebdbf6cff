"""Creates the report of a run of nezha-jepsen, or a summary of the runs in a folder, as index.html in the given folder.

A folder with a verdict.json is a run. Needs matplotlib and Jinja2. deploy/setup/python.sh finds a Python that has them.
"""

import argparse
import collections
import json
import pathlib
import time
import urllib.parse

import matplotlib.pyplot as plt
import numpy as np
from markupsafe import Markup
from matplotlib.ticker import FuncFormatter

from report.page import Section, render, svg, visible

KINDS = {"read": "#0072B2", "write": "#D55E00", "cas": "#CC79A7", "delete": "#009E73", "append": "#8C510A", "scan": "#E69F00",
    "txn": "#56B4E9", "lease": "#666666"}
# Colours of the groups of faults, which `nezha-jepsen list` shows.
GROUPS = {"process": "#D55E00", "network": "#0072B2", "disk": "#E69F00", "membership": "#009E73", "api": "#555555"}
OUTCOMES = {"ok": "#56B4E9", "fail": "#999999", "unknown": "#F0E442"}
# The worst verdict first. The summary of many runs shows the worst one.
VERDICTS = ["violated", "invalid", "harness-failed", "no-verdict", "undecided", "passed"]
# Limits that keep a report small. verdict.json and history.jsonl contain all data.
FINDINGS_MAX, DRAWN_MAX, ROWS_MAX, RUNS_MAX, TEXT_MAX = 20, 40, 1000, 2000, 300


def word(verdict):
    return verdict.replace("-", " ").capitalize()


def shorten(text, length=TEXT_MAX):
    return text if len(text) <= length else text[: length - 1] + "…"


def duration(seconds):
    """Formats seconds with a suitable unit. None is a dash."""
    if seconds is None:
        return "-"
    unit, name = next(((unit, name) for unit, name in [(1, "s"), (1e-3, "ms")] if seconds >= unit), (1e-6, "µs"))
    return f"{seconds / unit:.3g} {name}" if seconds < 1000 else f"{seconds:.0f} s"


def link(path, text):
    """Returns a link to a file below the folder of the report."""
    return Markup('<a href="./{}">{}</a>').format(urllib.parse.quote(path), text)


def read_history(path):
    """Returns the operations as an array of (kind, outcome, invoked, ended), and the faults. Converts times to seconds."""
    operations, faults = [], []
    with open(path, encoding="utf-8") as lines:
        next(lines)
        for line in lines:
            entry = json.loads(line)
            if "fault" in entry:
                faults.append(in_seconds(entry["fault"], "began", "ended"))
            elif "operation" in entry:
                one = in_seconds(entry["operation"], "invoked", "ended")
                ended = one["invoked"] if one["ended"] is None else one["ended"]
                operations.append((one["call"]["f"], one["outcome"]["type"], one["invoked"], ended))
    columns = [("kind", "U8"), ("outcome", "U8"), ("invoked", float), ("ended", float)]
    return np.array(operations, columns), sorted(faults, key=lambda fault: fault["began"])


def in_seconds(entry, *names):
    return entry | {name: None if entry[name] is None else entry[name] / 1e9 for name in names}


def spans(faults, total):
    """Returns (start, length) of each fault for a plot over `total` seconds. A fault without an end becomes a thin line."""
    return [(fault["began"], max((fault["ended"] or 0) - fault["began"], total / 500)) for fault in faults]


def over_time(verdict, operations, faults):
    """Draws rates, failures, latencies and the faults of each member over time. Also returns the seconds of each point."""
    total = max(verdict["duration_seconds"], 1e-3)
    # Limit for a readable number of names in the plot.
    named = len(faults) <= 200
    lanes = lanes_of(verdict["members"], faults, total / 150 if named else 0)
    height = 0.3 + 0.17 * len(lanes)
    figure, axes = plt.subplots(
        4, 1, figsize=(12, 6.6 + height), height_ratios=[2.2, 1.2, 2.2, height], sharex=True, layout="constrained"
    )
    rates, losses, latencies, members = axes
    # Ignore the final reads, which follow the load.
    operations = operations[operations["invoked"] <= verdict["load_seconds"]]
    # With few operations, use wide intervals to reduce noise.
    edges = np.linspace(0, total, 1 + int(np.clip(len(operations) / 100, 60, 400)))
    middles, width = (edges[1:] + edges[:-1]) / 2, edges[1]
    ok = operations["outcome"] == "ok"

    def rate(axis, name, chosen, colour):
        if chosen.any():
            axis.plot(middles, np.histogram(operations["ended"][chosen], edges)[0] / width, color=colour, label=name)

    for kind, colour in KINDS.items():
        rate(rates, kind, ok & (operations["kind"] == kind), colour)
    rate(losses, "fail", operations["outcome"] == "fail", "#555555")
    rate(losses, "unknown", operations["outcome"] == "unknown", "#D55E00")
    took = (operations["ended"] - operations["invoked"])[ok] * 1e3
    interval = np.digitize(operations["ended"][ok], edges[1:-1])
    took = [took[interval == at] for at in range(len(middles))]
    for name, percent, colour in [("max", 100, "#999999"), ("p99", 99, "#D55E00"), ("median", 50, "#0072B2")]:
        values = [np.percentile(some, percent) if some.size else np.nan for some in took]
        latencies.plot(middles, values, color=colour, label=name, marker=".", markersize=2)
    latencies.set_yscale("log")

    groups = {kind: fault["group"] for kind, fault in verdict["faults"].items()}
    # Draw many shapes as an image inside the SVG, to limit its size.
    shape = {"linewidth": 0, "rasterized": len(faults) > ROWS_MAX}
    for axis, title in [
        (rates, "Acknowledged operations per second"),
        (losses, "Failures and unknown outcomes per second"),
        (latencies, "Latency of acknowledged operations, ms"),
    ]:
        for group, colour in GROUPS.items():
            shaded = spans([fault for fault in faults if groups[fault["kind"]] == group], total)
            axis.broken_barh(shaded, (0, 1), transform=axis.get_xaxis_transform(), color=colour, alpha=0.15, **shape)
        axis.set_title(title, loc="left")
        axis.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))
    draw_members(members, lanes, verdict, total, named, shape)
    for axis in axes:
        if axis.get_legend_handles_labels()[0]:
            axis.legend(loc="upper left", bbox_to_anchor=(1, 1))
    return svg(figure), width


def draw_members(axis, lanes, verdict, total, named, shape):
    """Draws a bar for each fault of each member, with its name if `named`."""
    groups = {kind: fault["group"] for kind, fault in verdict["faults"].items()}
    for row, (_, shown) in enumerate(lanes):
        colours = [GROUPS[groups[fault["kind"]]] for fault in shown]
        axis.broken_barh(spans(shown, total), (row + 0.1, 0.8), color=colours, alpha=0.4, **shape)
        for fault in shown if named else []:
            axis.text(fault["began"], row + 0.5, f" {fault['kind']}", va="center", fontsize=7)
    rows = {name: row for row, (name, _) in reversed(list(enumerate(lanes)))}
    for each in verdict["failovers"]:
        axis.text(each["began_seconds"], rows[each["member"]] + 0.5, "★", va="center", ha="right")
    for group in sorted(set(groups.values())):
        axis.barh(0, 0, color=GROUPS[group], alpha=0.4, label=group)
    axis.set_yticks([row + 0.5 for row in rows.values()], rows)
    axis.set_title("Faults of each member (★ it was the leader)", loc="left")
    axis.grid(visible=False, axis="y")
    axis.set(xlim=(0, total), ylim=(len(lanes), 0), xlabel="seconds")


def lanes_of(members, faults, letter):
    """Returns rows of (member, faults). Neither faults nor their names overlap within a row. A letter is `letter` seconds wide."""
    names = [*members, *(name for fault in faults for name in fault["members"])]
    # A fault without members affects the whole cluster.
    names += ["cluster"] if any(not fault["members"] for fault in faults) else []
    rows = []
    for name in dict.fromkeys(names):
        lanes = [[]]
        ends = [0]
        for fault in faults:
            if name in (fault["members"] or ["cluster"]):
                lane = next((lane for lane, end in enumerate(ends) if end <= fault["began"]), len(lanes))
                if lane == len(lanes):
                    lanes.append([])
                    ends.append(0)
                lanes[lane].append(fault)
                ends[lane] = max(fault["ended"] or 0, fault["began"] + letter * len(fault["kind"]))
        rows += [(name, lane) for lane in lanes]
    return rows


def witness(operations, faults, groups):
    """Draws the operations that prove a violation, and above them the faults at that time.

    The events have equal distances, because the time between them varies from microseconds to minutes.
    """
    times = sorted({time for one in operations for time in (one["invoked"], one["ended"]) if time is not None})
    rows = [(f"{fault['kind']} {' '.join(fault['members'])}", fault["began"], fault["ended"] or fault["began"], "",
             GROUPS[groups[fault["kind"]]]) for fault in faults]
    for one in operations:
        # An operation without a response may take effect at any later time.
        ended = times[-1] if one["outcome"]["type"] == "unknown" else one["ended"]
        rows.append((f"process {one['process']}", one["invoked"], ended, one["text"], OUTCOMES[one["outcome"]["type"]]))
    figure, axis = plt.subplots(figsize=(12, 0.8 + 0.28 * len(rows)), layout="constrained")
    last = len(times) - 1
    for row, (_, began, ended, text, colour) in enumerate(rows):
        left, right = np.interp([began, ended], times, range(len(times)))
        axis.barh(row, max(right - left, last / 300), left=left, color=colour, alpha=0.6, height=0.8)
        at, side = (left, "left") if left <= last / 2 else (max(right, left), "right")
        axis.text(at, row, f" {visible(shorten(text, 90))} ", va="center", ha=side, fontsize=8)
    axis.set_yticks(range(len(rows)), [visible(shorten(name, 40)) for name, *_ in rows])
    axis.set_ylim(len(rows) - 0.5, -0.5)
    axis.set_xticks(range(len(times)), [f"{time:.6f}" for time in times], rotation=45, ha="right", fontsize=7)
    axis.set_xlabel("seconds, not to scale")
    return svg(figure)


def fault_rows(faults):
    return [
        [f"{fault['began']:.3f} s", "-" if fault["ended"] is None else duration(fault["ended"] - fault["began"]), fault["kind"],
         " ".join(fault["members"]), shorten(fault["detail"])]
        for fault in faults[:ROWS_MAX]
    ]


FAULT_COLUMNS = ["began", "lasted", "kind", "members", "detail"]


def finding(found, faults, groups):
    """Returns the sections of a violation: its operations and the faults at that time."""
    operations = [in_seconds(one, "invoked", "ended") for one in found["operations"]]
    title, text = f"Violation: {found['check']}", shorten(found["text"], 2000)
    if not operations:
        yield Section(title, text)
        return
    began = min(one["invoked"] for one in operations)
    ended = max(one["ended"] or one["invoked"] for one in operations)
    around = [fault for fault in faults if fault["began"] <= ended and (fault["ended"] or fault["began"]) >= began]
    before = [fault for fault in faults if (fault["ended"] or fault["began"]) < began]
    rows = [
        [one["position"], str(one["process"]), one.get("endpoint", ""), f"{one['invoked']:.6f} s",
         "no response" if one["ended"] is None else duration(one["ended"] - one["invoked"]), shorten(one["text"])]
        for one in operations[:ROWS_MAX]
    ]
    plot = witness(operations[:DRAWN_MAX], around[:10], groups)
    text += "\nBlue: succeeded. Grey: failed. Yellow: unknown, may take effect later."
    yield Section(title, text, ["position", "process", "member", "invoked", "took", "request and response"], rows, plot)
    nearest = before and [max(before, key=lambda fault: fault["ended"] or fault["began"])]
    yield Section("Faults during these operations, and the previous one", "", FAULT_COLUMNS, fault_rows([*nearest, *around]))


def totals(runs):
    """Returns tables of the operations, faults and failovers of all runs."""
    operations, faults, failovers = {}, {}, {}
    for run in runs:
        for kind, counts in run["operations"].items():
            operations.setdefault(kind, collections.Counter()).update(counts)
        for kind, fault in run["faults"].items():
            faults.setdefault(kind, collections.Counter()).update(count=fault["count"], seconds=fault["seconds"])
        for each in run["failovers"]:
            failovers.setdefault(each["fault"], []).append(each["first_write_ms"])
    operations["all"] = sum(operations.values(), collections.Counter())
    rows = [[kind, *(counts[name] for name in OUTCOMES), counts.total()] for kind, counts in operations.items()]
    yield Section("Operations", "", ["kind", *OUTCOMES, "all"], rows)
    rows = [[kind, fault["count"], f"{fault['seconds']:.1f} s"] for kind, fault in sorted(faults.items())]
    yield Section("Faults", "", ["kind", "number", "in force"], rows)
    rows = [[fault, len(times), *quantiles(times), times.count(None)] for fault, times in sorted(failovers.items())]
    if rows:
        note = "Time from a fault of the leader to the next acknowledged write."
        yield Section("Failover", note, ["fault", "number", "median", "p99", "max", "no write"], rows)


def quantiles(times_ms):
    """Returns median, 99th percentile and maximum of the known times."""
    known = [time for time in times_ms if time is not None]
    return [duration(np.percentile(known, percent, method="inverted_cdf") / 1e3) if known else "-" for percent in (50, 99, 100)]


def counted(run):
    """Returns the numbers of acknowledged operations, all operations, and faults of a run."""
    outcomes = run["operations"].values()
    return (
        sum(counts["ok"] for counts in outcomes),
        sum(sum(counts.values()) for counts in outcomes),
        sum(fault["count"] for fault in run["faults"].values()),
    )


def run_page(folder):
    """Returns the report of one run as HTML."""
    verdict = json.loads((folder / "verdict.json").read_text())
    operations, faults = read_history(folder / "history.jsonl")
    groups = {kind: fault["group"] for kind, fault in verdict["faults"].items()}
    acknowledged, all_operations, _ = counted(verdict)
    started = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(verdict["started_unix_ms"] / 1e3))
    summary = (
        f"{all_operations:,} operations ({acknowledged:,} acknowledged) under {len(faults):,} faults. "
        f"Started {started}, lasted {verdict['duration_seconds']:.1f} s. Tested: {verdict['version']}."
    )
    requirements = [
        [each["what"], each["needed"], each["happened"], "met" if each["met"] else "not met"]
        for each in verdict["requirements"]
    ]
    plot, width = over_time(verdict, operations, faults)
    files = [path.relative_to(folder).as_posix() for path in [*folder.glob("*.*"), *folder.glob("logs/*")]]
    findings = verdict["findings"]
    sections = [
        Section("Failures of the harness", rows=[[text] for text in verdict["harness_failures"]]),
        Section("Undecided", rows=[[text] for text in verdict["undecided"]]),
        *(section for found in findings[:FINDINGS_MAX] for section in finding(found, faults, groups)),
        Section("More violations", rows=[[found["check"], shorten(found["text"])] for found in findings[FINDINGS_MAX:]]),
        Section("Requirements", "A run must meet them to be valid.", ["what", "needed", "happened", ""], requirements),
        *totals([verdict]),
        Section("Over time", f"Each point is {width:.2g} s. Final reads are not included. Faults are shaded.", plot=plot),
        Section(f"{len(faults):,} faults", f"Lists at most {ROWS_MAX:,}.", FAULT_COLUMNS, fault_rows(faults), folded=True),
        Section("Options", rows=verdict["options"], folded=True),
        Section("Machine", rows=verdict["machine"], folded=True),
        Section("Counts of the checkers", rows=list(verdict["counts"].items()), folded=True),
        Section("Files and logs", rows=[[link(name, name)] for name in sorted(files) if name != "index.html"], folded=True),
    ]
    shown = [section for section in sections if section.rows or section.note and not section.columns]
    return render(f"nezha-jepsen, seed {verdict['seed']}", summary, shown, word(verdict["verdict"]), verdict["command"])


def runs_page(folder):
    """Returns the summary of all runs in a folder as HTML. A run without a readable verdict was interrupted."""
    runs = {}
    for path in sorted(folder.iterdir()):
        if (path / "history.jsonl").exists() or (path / "verdict.json").exists():
            try:
                runs[path.name] = json.loads((path / "verdict.json").read_text())
            except (OSError, ValueError):
                runs[path.name] = {"verdict": "no-verdict"}
    complete = [run for run in runs.values() if run["verdict"] != "no-verdict"]
    verdicts = collections.Counter(run["verdict"] for run in runs.values())
    rows = []
    for name, run in sorted(runs.items(), key=lambda item: VERDICTS.index(item[1]["verdict"]))[:RUNS_MAX]:
        row = [name, word(run["verdict"])]
        if run["verdict"] != "no-verdict":
            row[0] = link(f"{name}/index.html", name)
            started = time.strftime("%Y-%m-%d %H:%M", time.gmtime(run["started_unix_ms"] / 1e3))
            failovers = quantiles([each["first_write_ms"] for each in run["failovers"]])
            row += [run["seed"], started, f"{run['duration_seconds']:.0f} s", *counted(run), *failovers]
        rows.append(row)
    columns = ["run", "verdict", "seed", "started, UTC", "lasted", "acknowledged", "operations", "faults"]
    summary = f"{len(runs):,} runs: " + ", ".join(f"{count:,} {word(verdict).lower()}" for verdict, count in verdicts.items())
    note = f"The worst first; at most {RUNS_MAX:,}."
    sections = [*totals(complete), Section("Runs", note, [*columns, "failover median", "p99", "max"], rows)]
    worst = min(verdicts, key=VERDICTS.index, default="no-verdict")
    return render("nezha-jepsen, all runs", summary, sections, word(worst))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=pathlib.Path, help="folder of one run or of many runs, such as target/jepsen")
    folder = parser.parse_args().folder
    page = run_page(folder) if (folder / "verdict.json").exists() else runs_page(folder)
    (folder / "index.html").write_text(page, encoding="utf-8")
    print(folder / "index.html")


if __name__ == "__main__":
    main()
