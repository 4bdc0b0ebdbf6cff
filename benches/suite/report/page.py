"""Common template, stylesheet and plot style for the reports of benchmarks and of fault tests.

A report is one HTML file without external resources. Each of its sections has a note, a plot and a table.
"""

import base64
import dataclasses
import io
import pathlib
import re

import jinja2
import matplotlib.pyplot as plt

plt.switch_backend("Agg")
plt.rcParams.update(
    {
        "font.size": 9,
        "axes.titlesize": 10,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.grid": True,
        "axes.axisbelow": True,
        "grid.color": "#dddddd",
        "grid.linewidth": 0.6,
        "legend.frameon": False,
        "svg.hashsalt": "nezha",
        # Keys and values from a history may contain dollar signs.
        "text.parse_math": False,
    }
)

# Verdicts and cells with these texts get a colour and a symbol.
MARKS = {
    "good": ("Passed",),
    "bad": ("Violated", "Invalid"),
    "open": ("Undecided", "Harness failed", "No verdict"),
}
CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


@dataclasses.dataclass
class Section:
    """A section of a report. Cells are strings, integers or `markupsafe.Markup`. `plot` is an SVG."""

    title: str
    note: str = ""
    columns: list = ()
    rows: list = ()
    plot: bytes = b""
    # Collapsed until the reader opens it.
    folded: bool = False


def css_class(cell):
    """Returns the CSS class of a cell by its text: a mark, `number`, or none."""
    text = str(cell)
    marks = [name for name, texts in MARKS.items() if text in texts]
    return marks[0] if marks else "number" if text[:1].isdigit() or text == "-" else ""


def visible(value):
    """Converts a value to text for a report or plot. Replaces control characters, which are invalid there."""
    if isinstance(value, int):
        return f"{value:,}"
    return value if hasattr(value, "__html__") else CONTROL.sub("\ufffd", str(value))


def render(title, summary, sections, verdict="", command=""):
    """Returns the report as HTML. `sections` are `Section`s, or objects with some of its attributes."""
    loader = jinja2.FileSystemLoader(pathlib.Path(__file__).parent)
    environment = jinja2.Environment(loader=loader, autoescape=True, finalize=visible, trim_blocks=True)
    environment.filters |= {"css_class": css_class, "base64": lambda data: base64.b64encode(data).decode()}
    template = environment.get_template("page.html")
    return template.render(title=title, summary=summary, sections=sections, verdict=verdict, command=command)


def svg(figure):
    """Returns a figure as SVG and closes it. The SVG has no date, so that its bytes are reproducible."""
    out = io.BytesIO()
    figure.savefig(out, format="svg", bbox_inches="tight", metadata={"Date": None})
    plt.close(figure)
    return out.getvalue()
