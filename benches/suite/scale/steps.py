"""Members with default options and much more data than memory (mode `scale`). Needs root.

The steps are one:BYTES:VALUE_BYTES, three:BYTES:VALUE_BYTES, segments:COUNT and replica: see
benches/README.md. A resumed run skips the steps that have passed, and repeats the others from their start.
"""

import contextlib
import signal
import time

from clusters import PORTS, Failed, say
from report.figures import Table
from scale.members import cell
from scale.one_member import OneMember, Segments
from scale.read_replica import ReadReplica
from scale.three_members import ThreeMembers
from stage import add_load_options
from units import number, parse_size, size_name, words

MODES = {"scale": {"help": "one and three members with much more data than memory; needs root"}}
METHOD = """\
Each member has default options, and a control group that limits its memory, including the page cache. Members
and clients share the cores and the disk. No gc command precedes the reads, and each cold phase starts with an
empty page cache. Bytes and CPU time are those of the members in /proc. Figures per byte refer to the values;
for a backup, to its file. Each figure is from one run. benches/README.md describes the phases."""
# Options that must be the same for all results in one file.
FIXED = ("memory", "cluster_memory", "clients", "load_clients", "seconds")
KINDS = {"one": OneMember, "segments": Segments, "three": ThreeMembers, "replica": ReadReplica}
STEPS = "one:4GB:16KiB,one:40GB:16KiB,one:2GB:1KiB,one:20GB:1KiB,segments:20000,three:4GB:4KiB,replica"


class StepTimeout(Exception):
    """A step has reached its time limit. Unlike Failed, this also ends all retries."""


@contextlib.contextmanager
def time_limit(minutes):
    def expire(*_):
        raise StepTimeout(f"timeout after {minutes:g} minutes (--step-minutes)")

    signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, 60 * minutes)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def step_of(options, results, name):
    kind, *sizes = name.split(":")
    try:
        return KINDS[kind](options, results, name, *sizes)
    except (KeyError, TypeError, ValueError, ZeroDivisionError):
        raise Failed(f"invalid step {name}; examples: {STEPS}") from None


def measure(options, results, fixed):
    """Runs the steps that have not passed yet. Continues after a failed step, and fails at the end."""
    passed = {line["step"] for line in results.of_kind("end") if not line["failure"]}
    steps = [step_of(options, results, name) for name in options.steps if name not in passed]
    results.plan(fixed)
    failed = []
    for step in steps:
        say(f"starting the step {step.name}")
        results.add("start", step=step.name)
        began, failure = time.monotonic(), None
        try:
            with time_limit(options.step_minutes):
                step.execute()
        except (Failed, StepTimeout) as error:
            failure = str(error)
            failed.append(step.name)
        results.add("end", step=step.name, failure=failure, minutes=(time.monotonic() - began) / 60)
        say(f"{step.name} FAILED: {failure}" if failure else f"{step.name} passed")
    if failed:
        raise Failed(f"failed steps: {', '.join(failed)}; the logs of the members are in {options.work_dir}")


def tables_of(results):
    """Returns a table for each kind of step and value size, with the last attempt of each step."""
    figures, verdicts = {}, {}
    for line in results.lines:
        match line:
            case {"kind": "start", "step": step}:
                figures[step], verdicts[step] = {}, "was interrupted"
            case {"kind": "phase", "step": step, "phase": phase}:
                figures[step] |= {(phase, name): value for name, value in line["figures"].items()}
            case {"kind": "end", "step": step, "failure": failure, "minutes": minutes}:
                verdicts[step] = f"FAILED: {failure}" if failure else f"passed in {minutes:.1f} minutes"
    groups = {}
    for step in figures:
        kind, *sizes = step.split(":")
        sizes = list(map(parse_size, sizes))
        title = KINDS[kind].title + "".join(f", values of {size_name(size)}" for size in sizes[1:])
        groups.setdefault(title, []).append((sizes, step))
    return [
        table_of(title, [step for _, step in sorted(steps)], figures, verdicts)
        for title, steps in groups.items()
    ]


def table_of(title, steps, figures, verdicts):
    """Returns a table with a column for each step, and the ratio of the last one to the first."""
    has_ratio, rows = len(steps) > 1, []
    for name in dict.fromkeys(name for step in steps for name in figures[step]):
        values = [figures[step].get(name) for step in steps]
        ratio = values[-1] / values[0] if values[0] and values[-1] is not None else None
        rows.append([*name, *map(cell, values)] + [number(ratio)] * has_ratio)
    note = " ".join(f"The step {step} {verdicts[step]}." for step in steps)
    return Table(title, note, ["phase", "figure", *steps] + ["large / small"] * has_ratio, rows)


def port_range(text):
    first, last = map(int, text.split("-"))
    return range(first, last + 1)


def add_options(add, _mode):
    add("--steps", STEPS, "steps with their sizes", type=words)
    add("--step-minutes", 40.0, "time limit of each step")
    add("--memory", "2GiB", "memory of a member, except in the step three", type=parse_size)
    add("--seconds", 10.0, "length of the gets, the short scans and the idle time")
    add("--backup-bytes", "2GB", "step one: size at which the backup is stopped", type=parse_size)
    add("--garbage-bytes", "2GB", "step one: overwrites whose garbage gc frees", type=parse_size)
    add("--cluster-memory", "512MiB", "step three: memory of each member", type=parse_size)
    add("--minutes", 30.0, "step three: length of the overwrites")
    add("--overwrite-rate", "5MB", "step three: bytes of overwrites per second", type=parse_size)
    add("--ports", f"{PORTS[0]}-{PORTS[-1]}", "range of the ports of the members", type=port_range)
    add_load_options(add, warmup=0, settle=10, load_clients=512)
