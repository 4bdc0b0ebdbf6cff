"""The results file of a benchmark, which makes runs resumable, and the facts about the machine in it."""

import json
import os
import pathlib
import platform
import subprocess
import sys
import time

from clusters import Failed, say
from units import GIB


class Results:
    """A file of JSON lines. Each line has a `kind`."""

    def __init__(self, path):
        self.path = pathlib.Path(path)
        self.lines = read_lines(self.path) if self.path.exists() else []

    def of_kind(self, kind):
        return [line for line in self.lines if line.get("kind") == kind]

    def disk(self):
        """Describes the measured disk: the emulated one of the plan, or else that of the last run."""
        lines = self.of_kind("plan") + self.of_kind("facts")[::-1]
        return next((line["disk"] for line in lines if "disk" in line), "unknown")

    def check(self, fixed):
        """Raises Failed if the results in the file were measured with other values of these options."""
        for plan in self.of_kind("plan"):
            for name, value in fixed.items():
                if plan["fixed"].get(name) != value:
                    raise Failed(
                        f"{self.path} was begun with {name} {plan['fixed'].get(name)}, not {value}; "
                        "use the same options, or another --output"
                    )

    def plan(self, fixed, **fields):
        """Returns the plan in the file. Adds it with these options and fields if the file has none."""
        if not self.of_kind("plan"):
            self.add("plan", fixed=fixed, **fields)
        return self.of_kind("plan")[0]

    def add(self, kind, **fields):
        """Appends a line."""
        line = {"kind": kind, "unix": round(time.time(), 3)} | fields
        with open_at_line_start(self.path) as file:
            file.write(json.dumps(line) + "\n")
        self.lines.append(line)


def read_lines(path):
    """Returns the JSON lines of a file. Skips and reports a torn line, which a killed run leaves."""
    lines = []
    for number, text in enumerate(path.read_text().splitlines(), 1):
        try:
            lines.append(json.loads(text))
        except ValueError:
            say(f"{path}:{number}: skipped invalid JSON line")
    return lines


def open_at_line_start(path):
    """Opens a file for appending. Adds a line break if the last line is torn."""
    path.parent.mkdir(parents=True, exist_ok=True)
    torn = path.exists() and path.stat().st_size > 0 and not path.read_bytes().endswith(b"\n")
    file = open(path, "a")  # noqa: SIM115 (the caller closes the file)
    if torn:
        file.write("\n")
    return file


def cpu_model():
    """Returns the CPU model from the kernel, or else the architecture."""
    with open("/proc/cpuinfo") as lines:
        names = [line.split(":", 1)[1].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


def disk_of(path):
    """Returns device and file system of `path`, and whether it has a journal, which makes syncs slower."""
    here = str(pathlib.Path(path).resolve())
    with open("/proc/mounts") as lines:
        mounts = [line.split() for line in lines]
    within = [m for m in mounts if here == m[1] or here.startswith(m[1].rstrip("/") + "/")]
    if not within:
        return "unknown"
    # If a directory has several mounts, the last one is visible.
    mount = max(reversed(within), key=lambda m: len(m[1]))
    return f"{mount[0]} {mount[2]} {journal_of(mount[1], mount[2])}"


def journal_of(mount_point, file_system):
    """Returns words that state whether a mounted file system has a journal."""
    has_journal = {"xfs": True, "tmpfs": False}.get(file_system)
    number = os.stat(mount_point).st_dev
    device = pathlib.Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve().name
    journal_task = pathlib.Path("/sys/fs/ext4", device, "journal_task")
    if journal_task.exists():
        has_journal = journal_task.read_text().strip() != "<none>"
    return {True: "with a journal", False: "without a journal", None: "(journal unknown)"}[has_journal]


def version_of(binary):
    """Returns the first line of the binary's --version output. None if the binary does not exist."""
    if not pathlib.Path(binary).exists():
        return None
    done = subprocess.run([binary, "--version"], capture_output=True, text=True, timeout=10, check=False)
    return (done.stdout.strip().splitlines() or [""])[0]


def machine_facts(work, kvd):
    """Returns the hardware and versions that readers need to interpret the results."""
    return {
        "date": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime()),
        "cpus": os.cpu_count(),
        "cpu": cpu_model(),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / GIB, 1),
        "kernel": platform.release(),
        "disk": disk_of(work),
        "arguments": sys.argv[1:],
        "kvd": version_of(kvd),
    }
