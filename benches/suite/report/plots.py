"""Draws the plots of a results file as SVG and PNG."""

import math

import matplotlib.pyplot as plt
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from clusters import NODES
from plan import ETCD_SYSTEMS, RAW
from report.claims import MAIN_RESULTS, SETTINGS, mean_ratios, of_the_paper, source_of, under
from report.figures import highest, latency, median_of_turns, of
from report.page import Section, svg
from report.tables import ETCD_PHASES, WORKLOADS, measured_titles, ycsb_conditions
from units import MIB, median, size_name

# Okabe and Ito's palette, which suits any kind of colour vision. Markers distinguish systems without colour.
STYLES = {
    "nezha": ("#0072B2", "o"),
    "nezha-etcd": ("#0072B2", "o"),
    "nezha-nogc": ("#009E73", "s"),
    "original": ("#D55E00", "^"),
    "original-synced": ("#8C510A", "P"),
    "pasv": ("#E69F00", "D"),
    "dwisckey": ("#CC79A7", "X"),
    "etcd": ("#555555", "*"),
}
# Names in legends. The baselines are Nezha's server with other storage: see benches/README.md.
NAMES = {
    "nezha": "Nezha",
    "nezha-nogc": "Nezha without gc",
    "original": "values in RocksDB",
    "original-synced": "values in RocksDB with a synced log",
    "pasv": "values in RocksDB without its log",
    "dwisckey": "values in RocksDB's blob files",
}
SETTING_NAMES = {"paper": " (untuned)", "tuned": " (tuned)"}
PUBLISHED = "published result, with 100 GB"
PUBLISHED_COLOUR = "#999999"
OTHER = ("#000000", "h")
QUANTILES = {"p50": "50", "p90": "90", "p99": "99", "p999": "99.9", "max": "max"}
# Value size of the plots that show only one.
ONE_SIZE = 16 << 10


def draw_all(figures, directory):
    """Draws every plot that has results, and writes it as SVG and PNG. Returns a section for each plot."""
    sections = []
    for name, (title, draw) in PLOTS.items():
        figure = draw(figures)
        if figure is not None:
            sections.append(Section(title, plot=svg(figure)))
            (directory / f"{name}.svg").write_bytes(sections[-1].plot)
            figure.savefig(directory / f"{name}.png", dpi=150, bbox_inches="tight")
    return sections


def style(system):
    """Returns colour and marker of the engine, with dashed lines for the untuned settings."""
    name, _, settings = system.partition(":")
    colour, marker = STYLES.get(name, OTHER)
    return {"color": colour, "marker": marker, "linestyle": "--" if settings == "paper" else "-"}


def bar_style(system):
    """Returns the colour of the engine, hatched for the untuned settings. A ratio has the style of its divisor."""
    hatch = "////" if system.endswith(":paper") else ""
    return {"color": style(system)["color"], "hatch": hatch, "edgecolor": "white"}


def shades(count):
    """Returns colours for series that are not systems, from light to dark. No system is purple."""
    return [plt.get_cmap("Purples")(0.3 + 0.7 * (at + 1) / count) for at in range(count)]


def name_of(system):
    name, _, settings = system.partition(":")
    return NAMES.get(name, name) + SETTING_NAMES.get(settings, "")


def line(axis, system, xs, ys, **options):
    hollow = {"markerfacecolor": "white"} if system.endswith(":paper") else {}
    axis.plot(xs, ys, label=name_of(system), linewidth=1.5, markersize=5, **style(system), **hollow, **options)


def value_axis(axis, values, names, label):
    """Makes the x axis logarithmic, and labels only the measured values."""
    axis.set_xscale("log", base=2)
    axis.set_xticks(values, names, rotation=45, ha="right")
    axis.xaxis.set_minor_formatter(NullFormatter())
    axis.set_xlabel(label)


def size_axis(axis, sizes):
    value_axis(axis, sizes, [size_name(size) for size in sizes], "value size")


def plain(axis):
    """Formats the labels as plain numbers instead of powers."""
    axis.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))


def logarithmic(axis):
    """Adds several labels per power of ten, because most panels span only two or three powers."""
    axis.set_yscale("log")
    axis.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axis.yaxis.set_minor_formatter(NullFormatter())
    plain(axis)


def legend_below(figure, axes):
    """Adds one legend for all panels below them."""
    entries = {}
    for axis in axes:
        for handle, label in zip(*axis.get_legend_handles_labels()):
            entries.setdefault(label, handle)
    if entries:
        columns = min(len(entries), 4)
        figure.legend(entries.values(), entries, loc="upper center", bbox_to_anchor=(0.5, 0.0), ncol=columns)


def panels(count, width=4.2, height=3.6):
    size = (width * count, height)
    figure, axes = plt.subplots(1, count, figsize=size, layout="constrained", squeeze=False)
    figure.get_layout_engine().set(w_pad=0.12)
    return figure, list(axes[0])


def by_size(figures, wanted, additions=None, empty_panels=0):
    """Plots the systems by value size, with one panel per (title, label, read, is_logarithmic).

    Returns None without results. `additions` maps the title of a panel to a function that adds lines to it.
    The figure starts with `empty_panels`, which the caller fills.
    """
    systems, sizes = figures.systems(), figures.sizes()
    if not systems:
        return None
    figure, axes = panels(empty_panels + len(wanted), width=3.2 if empty_panels else 4.2)
    axes = axes[empty_panels:]
    for axis, (title, label, read, is_logarithmic) in zip(axes, wanted):
        for system in systems:
            points = [(size, figures.middle("sizes", system, size, read)) for size in sizes]
            points = [point for point in points if point[1] is not None]
            if points:
                line(axis, system, *zip(*points))
        size_axis(axis, sizes)
        if is_logarithmic:
            logarithmic(axis)
        else:
            axis.set_ylim(bottom=0)
        (additions or {}).get(title, lambda _: None)(axis)
        axis.set_title(title)
        axis.set_ylabel(label)
    legend_below(figure, axes)
    return figure


def throughput(figures):
    wanted = [(title, "operations per second", of(op, "rate"), True) for op, title in measured_titles(figures).items()]
    return by_size(figures, wanted)


def bandwidth(figures):
    """Plots the throughput in bytes, and the limit of the raw disk."""

    def raw_limit(axis):
        sizes = figures.sizes()
        limits = [(size, figures.middle("sizes", RAW, size, lambda turn: turn["disk_mb"])) for size in sizes]
        limits = [(size, limit / NODES) for size, limit in limits if limit is not None]
        top = axis.get_ylim()[1]
        # The limit may be far above the systems. Keep the scale readable for the systems.
        if any(limit <= top * 2 for _, limit in limits):
            label = "raw disk, per node"
            axis.plot(*zip(*limits), color="black", linestyle=":", linewidth=1.2, label=label)
            axis.set_ylim(0, min(axis.get_ylim()[1], top * 2))

    wanted = [(title, "MB/s", of(op, "mb"), False) for op, title in measured_titles(figures).items()]
    return by_size(figures, wanted, {"Puts": raw_limit})


def amplification(figures):
    wanted = [
        ("Write amplification", "bytes written per logical byte", highest("written"), False),
        ("Space amplification", "bytes on disk per logical byte", highest("stored"), False),
        ("CPU time of the servers", "µs per put", of("put", "cpu_us"), True),
    ]
    return by_size(figures, wanted)


def main_results(figures):
    """Plots the paper's three results next to the measured means."""
    ours = {op: means for op in MAIN_RESULTS if any(means := mean_ratios(figures, op))}
    if not ours or not of_the_paper(figures):
        return None
    figure, axes = panels(len(ours), width=3.4)
    for axis, (op, means) in zip(axes, ours.items()):
        axis.bar_label(axis.bar(0, MAIN_RESULTS[op], color=PUBLISHED_COLOUR, label=PUBLISHED), fmt="%.4g")
        bars = [bar for bar in zip(means, SETTINGS.values()) if bar[0]]
        for x, (mean, (above, below)) in enumerate(bars, 1):
            label = f"{name_of(under('nezha', above))} over {name_of(under('original', below))}"
            marks = bar_style(under("original", below))
            if above == "paper":
                marks["hatch"] = "xxxx"
            bar = axis.bar(x, mean.middle, yerr=error_bars([mean]), capsize=3, label=label, **marks)
            axis.bar_label(bar, fmt="%.2f", padding=2)
        axis.axhline(1, color="black", linewidth=0.8)
        axis.margins(y=0.1)
        axis.set(title=source_of(figures, op)[1].capitalize(), ylabel="relative throughput", xticks=[])
    legend_below(figure, axes)
    return figure


def next_to_etcd(figures):
    """Plots the throughput of Nezha divided by that of etcd, with etcd's client on both."""
    sizes = figures.sizes("etcd")
    if not sizes:
        return None
    figure, (axis,) = panels(1, width=10)
    for at, (size, colour) in enumerate(zip(sizes, shades(len(sizes)))):
        found = [figures.ratio("etcd", *ETCD_SYSTEMS, size, of(phase, "rate")) for phase in ETCD_PHASES]
        xs = [x + (at - (len(sizes) - 1) / 2) * 0.8 / len(sizes) for x, ratio in enumerate(found) if ratio]
        found = list(filter(None, found))
        style_ = {"color": colour, "capsize": 2, "label": f"values of {size_name(size)}"}
        bars = axis.bar(xs, [ratio.middle for ratio in found], 0.75 / len(sizes), yerr=error_bars(found), **style_)
        axis.bar_label(bars, fmt="%.1f", padding=2)
    axis.axhline(1, color=style("etcd")["color"], linewidth=0.8, label="etcd")
    axis.set_xticks(range(len(ETCD_PHASES)), ["\n".join(names).replace(" on ", "\non ") for names in ETCD_PHASES.values()])
    axis.set_ylabel("throughput of Nezha divided by that of etcd")
    axis.grid(axis="x", visible=False)
    legend_below(figure, [axis])
    return figure


def over_volume(figures):
    """Plots the ratio of the throughputs over the loaded volume, next to p99 and the written bytes."""
    if figures.option("puts") != "load":
        return None
    wanted = [("Latency of the load", "99th percentile, ms", latency("put", "p99"), True)]
    wanted += [("Write amplification", "bytes written per logical byte", highest("written"), False)]
    if not (figure := by_size(figures, wanted, empty_panels=2)):
        return None
    for axis, below in zip(figure.axes, ("original:paper", "original:tuned")):
        for size, colour in zip(figures.sizes(), shades(len(figures.sizes()))):
            for turn in list(figures.turns("sizes", below, size).values())[:1]:
                steps = range(len(turn["progress"]))
                found = [figures.ratio("sizes", below, "nezha", size, lambda turn: turn["progress"][at]) for at in steps]
                volumes = [turn["keys"] * size / 1e9 * (at + 1) / len(steps) for at in steps]
                axis.plot(volumes, [ratio and ratio.middle for ratio in found], color=colour, label=size_name(size))
        axis.axhline(MAIN_RESULTS["put"], color=PUBLISHED_COLOUR, linestyle=":", label="published, 100 GB")
        axis.set(title=f"Nezha over\n{name_of(below)}", xlabel="loaded so far, GB", ylabel="relative throughput", ylim=(0, None))
    figure.axes[0].legend(fontsize=7, loc="lower right")
    return figure


def error_bars(spreads):
    """Returns the distances to the extremes, or None for single turns."""
    if all(math.isclose(each.low, each.high) for each in spreads):
        return None
    return [[each.middle - each.low for each in spreads], [each.high - each.middle for each in spreads]]


def ratios(figures):
    """Plots the throughput of nezha relative to the classic store, with the paper's averages as lines."""
    settings = [at for at in ("paper", "tuned") if f"original:{at}" in figures.systems()]
    if "nezha" not in figures.systems() or not settings:
        return None
    figure, axes = panels(len(MAIN_RESULTS))
    for axis, op in zip(axes, MAIN_RESULTS):
        part, title = source_of(figures, op)
        sizes = figures.sizes(part)
        for at, name in enumerate(settings):
            below = under("original", name)
            points = enumerate(figures.ratio(part, "nezha", below, size, of(op, "rate")) for size in sizes)
            points = [(x + (at - (len(settings) - 1) / 2) * 0.4, ratio) for x, ratio in points if ratio]
            middles = [ratio.middle for _, ratio in points]
            reach = error_bars([ratio for _, ratio in points])
            axis.bar(
                [x for x, _ in points], middles, 0.38, yerr=reach, label=f"Nezha over {name_of(below)}",
                **bar_style(below),
                error_kw={"elinewidth": 1, "capsize": 2, "ecolor": "#333333"},
            )
        axis.axhline(MAIN_RESULTS[op], color=PUBLISHED_COLOUR, linestyle="--", lw=1.5, label=PUBLISHED)
        axis.axhline(1, color="black", linewidth=0.8)
        axis.set_xticks(range(len(sizes)), [size_name(size) for size in sizes], rotation=45, ha="right")
        axis.set_title(title.capitalize())
        axis.set_ylabel("relative throughput")
        axis.set_xlabel("value size")
        axis.grid(axis="x", visible=False)
    legend_below(figure, axes)
    return figure


def percentiles(figures):
    """Plots the latency percentiles of one value size."""
    sizes, titles = figures.sizes(), measured_titles(figures)
    if not titles:
        return None
    size = ONE_SIZE if ONE_SIZE in sizes else sizes[len(sizes) // 2]
    figure, axes = panels(len(titles))
    for axis, (op, title) in zip(axes, titles.items()):
        for system in figures.systems():
            values = [figures.middle("sizes", system, size, latency(op, name)) for name in QUANTILES]
            if None not in values:
                line(axis, system, range(len(QUANTILES)), values)
        axis.set_xticks(range(len(QUANTILES)), QUANTILES.values())
        logarithmic(axis)
        axis.set_title(f"{title}, values of {size_name(size)}")
        axis.set_ylabel("latency, ms")
        axis.set_xlabel("percentile")
    legend_below(figure, axes)
    return figure


def ycsb(figures):
    """Plots each workload on its own scale, because a scan takes as long as dozens of gets."""
    if not (systems := figures.systems("ycsb")):
        return None
    size = figures.sizes("ycsb")[0]
    figure, axes = panels(len(WORKLOADS), width=1.6, height=3.4)
    for axis, (phase, title) in zip(axes, WORKLOADS.items()):
        for x, system in enumerate(systems):
            rate = figures.middle("ycsb", system, size, of(phase, "rate")) or 0
            bar = axis.bar(x, rate, label=name_of(system), **bar_style(system))
            axis.bar_label(bar, [f"{rate:,.0f}"], padding=2, rotation=90)
        axis.margins(y=0.22)
        axis.set(xlabel=title, xticks=[], yticks=[])
    axes[0].set_ylabel("operations per second")
    figure.suptitle(f"YCSB with {ycsb_conditions(figures)}. Each workload has its own scale.")
    legend_below(figure, axes)
    return figure


def over_time(figures):
    """Plots the acknowledged overwrites per second. The background is shaded while any node ran a gc job."""
    runs = []
    for system in figures.systems("time"):
        for size in figures.sizes("time"):
            runs += [(system, size, turn["series"]) for turn in figures.turns("time", system, size).values()][:1]
    if not runs:
        return None
    figure, axes = plt.subplots(
        len(runs), 1, figsize=(11, 2.4 * len(runs) + 0.4), layout="constrained", squeeze=False,
        sharex=True, sharey=True,
    )
    axes = list(axes[:, 0])
    for axis, (system, size, series) in zip(axes, runs):
        rates = series["puts_per_second"]
        times = [second + 0.5 for second in range(len(rates))]
        axis.plot(times, rates, color=style(system)["color"], linewidth=1.5)
        for first, last in gc_periods(series["gc"]):
            axis.axvspan(first, last, color="#009E73", alpha=0.18, linewidth=0, label="gc runs on a node")
        axis.set_ylim(bottom=0)
        axis.set_xlim(0, max(len(rates), 1))
        axis.set_ylabel("puts per second")
        axis.set_title(f"Overwrites of {size_name(size)}: {name_of(system)}, median {median(rates) or 0:,.0f}/s")
        plain(axis)
    axes[-1].set_xlabel("time, s")
    legend_below(figure, axes)
    return figure


def gc_periods(samples):
    """Returns (first, last) second of each period with a gc job. A sample covers the time before it."""
    found, begun, before = [], None, 0
    for at, jobs, _ in samples:
        if jobs and begun is None:
            begun = before
        if not jobs and begun is not None:
            found.append((begun, before))
            begun = None
        before = at
    if begun is not None:
        found.append((begun, before))
    return [(max(first, 0), last) for first, last in found if last > 0]


def many_keys(figures):
    """Plots the CPU time per operation and the memory over the number of keys."""
    if not (lines := figures.by_keys):
        return None
    keys = [line["keys"] for line in lines]
    figure, (cost, resident) = panels(2)
    for op, field, when, marks in [
        ("get", "memory_loaded", "after the load", style("nezha")),
        ("put", "memory_read", "after the gets", style("nezha") | {"marker": "^"}),
    ]:
        times = [median_of_turns(line, op, lambda turn: turn["cpu_us"]) for line in lines]
        cost.plot(keys, times, label=f"{op}s", **marks)
        resident.plot(keys, [line[field] / MIB for line in lines], label=when, **marks)
    cost.set(title="CPU of the server", ylabel="us per operation")
    resident.set(title="Memory of the server", ylabel="resident MiB")
    for axis in (cost, resident):
        value_axis(axis, keys, [f"{count:,}" for count in keys], "keys")
        axis.set_ylim(bottom=0)
        axis.legend()
    return figure


def timeline(figures):
    """Plots the rate and p99 of overwrites, and the space of each member. Events are shaded."""
    if not (run := figures.timeline):
        return None
    figure, axes = plt.subplots(3, 1, figsize=(11, 7), layout="constrained", sharex=True)
    rate, p99, space = axes
    times, *series = zip(*run["puts"])
    for axis, values in zip(axes, series):
        axis.plot([at / 60 for at in times], values, color=style("nezha")["color"], linewidth=1.2)
    times, *members = zip(*run["space"])
    for node, (stored, colour, dashes) in enumerate(zip(members, shades(NODES), ("-", "--", ":")), 1):
        gigabytes = [each / 1e9 for each in stored]
        space.plot([at / 60 for at in times], gigabytes, dashes, color=colour, label=f"n{node}")
    for name, first, last in run["events"]:
        for axis in axes:
            axis.axvspan(first / 60, last / 60, color="#E69F00", alpha=0.25)
        rate.text((first + last) / 120, 1.03, name, ha="center", transform=rate.get_xaxis_transform())
    rate.set(ylabel="puts per second", ylim=(0, 1.1 * rate.get_ylim()[1]))
    p99.set_ylabel("99th percentile of the latency, ms")
    logarithmic(p99)
    space.set(ylabel="disk space, GB", ylim=(0, None), xlabel="time, minutes", xlim=(0, times[-1] / 60))
    legend_below(figure, axes)
    return figure


PLOTS = {
    "etcd": ("Nezha next to etcd", next_to_etcd),
    "paper": ("The paper's three results", main_results),
    "volume": ("Loads over their volume; the paper loads 100 GB", over_volume),
    "throughput": ("Throughput by value size", throughput),
    "bandwidth": ("Throughput in bytes", bandwidth),
    "ratios": ("Throughput relative to the classic store", ratios),
    "percentiles": ("Latency percentiles", percentiles),
    "amplification": ("Write amplification, space amplification and CPU time", amplification),
    "ycsb": ("YCSB", ycsb),
    "over-time": ("Throughput over time", over_time),
    "keys": ("CPU time and memory by number of keys", many_keys),
    "timeline": ("Three members during overwrites", timeline),
}
