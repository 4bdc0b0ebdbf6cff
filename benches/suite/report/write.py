"""Writes a report: one HTML file without external resources, and its plots as SVG and PNG."""

from report import plots
from report.figures import Figures
from report.page import Section, render
from units import number


def write(results, tables, method, directory):
    """Returns the path of the HTML file."""
    directory.mkdir(parents=True, exist_ok=True)
    figures = Figures(results.lines)
    fixed = figures.plan["fixed"]
    summary = [f"Disk: {results.disk()}."]
    if short := figures.short_phases():
        summary.append(f"{len(short)} phases took less than ten seconds, such as {', '.join(short[:3])}.")
        summary.append("Raise --seconds, --volume or --ycsb-volume before you publish their results.")
    if with_errors := figures.phases_with_errors():
        summary.append(f"Requests failed in these phases, and do not count as throughput: {', '.join(with_errors)}.")
    if figures.failures:
        summary.append(f"{len(figures.failures)} turns failed and have no results.")
    summary.append("Compare ratios, not absolute figures, with other machines.")
    settings = figures.facts | figures.plan | fixed
    rows = [[name, shown(value)] for name, value in settings.items() if name not in ("kind", "unix", "fixed")]
    sections = [
        tables[0],
        *plots.draw_all(figures, directory),
        *tables[1:],
        Section("Method", method),
        Section("Machine and settings", rows=rows),
    ]
    path = directory / "index.html"
    path.write_text(render(f"Nezha: {fixed['mode']}", " ".join(summary), sections), encoding="utf-8")
    return path


def shown(value):
    if isinstance(value, list):
        return " ".join(map(str, value)) or "-"
    return number(value, 1) if value is None or isinstance(value, float) else str(value) or "-"
