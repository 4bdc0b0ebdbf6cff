"""Separates a node from the machine and from other nodes, with namespaces and a cgroup."""

import contextlib
import fcntl
import itertools
import os
import pathlib
import shutil
import subprocess

from clusters import ROOT, wait_for
from e2e.kubernetes.servers import install_kubernetes
from e2e.support import PYTHON, expect, run

CGROUPS = pathlib.Path("/sys/fs/cgroup")
# The name of the cgroup of the pods. The variable is set only inside the namespaces.
CGROUP_VARIABLE = "NEZHA_NODE_CGROUP"
# The kubelet would change these settings for the whole machine.
GLOBAL_SYSCTLS = [
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
]


def hierarchies():
    """Returns the only hierarchy of cgroup v2, or all hierarchies of cgroup v1."""
    if (CGROUPS / "cgroup.controllers").exists():
        return [CGROUPS]
    return [path for path in CGROUPS.iterdir() if path.is_dir() and not path.is_symlink()]


def remove_cgroup(name):
    def remove():
        for hierarchy in hierarchies():
            for path, _, _ in os.walk(hierarchy / name, topdown=False):
                os.rmdir(path)
        return True

    wait_for(f"the end of all processes in the cgroup {name}", remove)


def create_cgroup(name):
    for hierarchy in hierarchies():
        path = hierarchy / name
        path.mkdir()
        # By default, all pods together would get the CPU time of one busy thread of another test.
        for setting, eightfold in (("cpu.shares", 8192), ("cpu.weight", 800)):
            if (path / setting).exists():
                (path / setting).write_text(str(eightfold))


@contextlib.contextmanager
def private_cgroup():
    """Creates a cgroup that no running node uses, yields its name, and removes it."""
    for number in itertools.count():
        name = f"nezha-node-{number}"
        with open(f"/run/{name}.lock", "w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            # SIGKILL leaves the cgroup of an earlier node behind.
            remove_cgroup(name)
            try:
                create_cgroup(name)
                yield name
            finally:
                remove_cgroup(name)
            return


def hide_machine():
    """Covers the directories and kernel settings that containerd and the kubelet write to."""
    expect(is_isolated() and os.getppid() == 1, "a node must run in the namespaces of run_isolated, and not inside another node")
    for path in ("/run", "/var/log", "/var/lib/cni", "/var/lib/kubelet"):
        os.makedirs(path, exist_ok=True)
        run("mount", "-t", "tmpfs", "tmpfs", path)
    for name in GLOBAL_SYSCTLS:
        setting = pathlib.Path("/proc/sys", name)
        run("mount", "--bind", shutil.copy(setting, "/run"), setting)


def is_isolated():
    return CGROUP_VARIABLE in os.environ


def run_isolated(arguments):
    """Runs Python with these arguments, in new namespaces. Returns its exit code."""
    expect(os.geteuid() == 0, "a Kubernetes node needs root")
    install_kubernetes()
    with private_cgroup() as name:
        command = [ROOT / "tests/isolate.sh", PYTHON, *arguments]
        return subprocess.run(command, env=os.environ | {CGROUP_VARIABLE: name}, check=False).returncode
