"""Limits the memory of processes, including the page cache, with a memory control group (cgroup v2 or v1)."""

import contextlib
import itertools
import os
import pathlib
import time

from clusters import Failed

ROOT = pathlib.Path("/sys/fs/cgroup")
# Distinguishes the groups of one process.
NUMBERS = itertools.count()


class MemoryLimit:
    """A control group that exists inside a `with` block. `join` moves the calling process into it.

    Memory and cached pages of all its processes together stay below `limit` bytes. The kernel drops cached
    pages first, and kills a process only if no cached pages are left.
    """

    def __init__(self, limit, root=ROOT, own=pathlib.Path("/proc/self/cgroup")):
        self.limit = limit
        self.path = None
        self.root = root
        self.own = own

    def __enter__(self):
        tried = []
        for parent, file in candidates(self.root, self.own):
            try:
                self.path = make(parent, file, self.limit)
                return self
            except OSError as error:
                tried.append(f"{parent}: {error.strerror or error}")
        reasons = "; ".join(tried) or f"no memory controller below {self.root}"
        raise Failed(
            f"cannot limit memory with a control group ({reasons}). Run as root where cgroup v2 has the "
            "memory controller or v1 has a memory hierarchy. The paper suite skips these parts with "
            "--scan-systems none --memory-systems none"
        )

    def join(self):
        """Moves the calling process into the group. The child calls this between fork and exec."""
        (self.path / "cgroup.procs").write_text(str(os.getpid()))

    def oom_kills(self):
        """Returns the number of processes that the kernel has killed in the group for lack of memory."""
        file = next(filter(pathlib.Path.exists, (self.path / "memory.events", self.path / "memory.oom_control")))
        return int(dict(map(str.split, file.read_text().splitlines()))["oom_kill"])

    def __exit__(self, *_):
        # The kernel removes a group only after the end of its last process, which may take a moment.
        for _ in range(50):
            try:
                self.path.rmdir()
                return
            except OSError:
                time.sleep(0.1)
        raise Failed(f"cannot remove {self.path}: it still contains a process")


def drop_page_cache(directory):
    """Removes the files below `directory` from the page cache."""
    for path in filter(pathlib.Path.is_file, directory.rglob("*")):
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            # The kernel does not drop dirty pages.
            os.fdatasync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def candidates(root, own):
    """Returns possible parents of the group with the name of the limit file, the most likely first."""
    within = {}
    for line in own.read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        for controller in controllers.split(","):
            within[controller] = path.lstrip("/")
    found = []
    for v2 in (root, root / "unified"):
        controllers = v2 / "cgroup.controllers"
        if controllers.exists() and "memory" in controllers.read_text().split():
            found += [(v2 / within.get("", ""), "memory.max"), (v2, "memory.max")]
    if (root / "memory" / "cgroup.procs").exists():
        v1 = root / "memory"
        found += [(v1 / within.get("memory", ""), "memory.limit_in_bytes"), (v1, "memory.limit_in_bytes")]
    return [candidate for at, candidate in enumerate(found) if candidate not in found[:at]]


def make(parent, file, limit):
    """Creates a group below `parent`. Raises OSError if its memory cannot be limited."""
    path = parent / f"nezha-bench-{os.getpid()}-{next(NUMBERS)}"
    path.mkdir()
    try:
        if not (path / file).exists():
            # In cgroup v2, the parent must enable the controller for its children.
            (parent / "cgroup.subtree_control").write_text("+memory")
        (path / file).write_text(str(limit))
    except OSError:
        path.rmdir()
        raise
    return path
