"""Paths, settings and functions that all tests share."""

import contextlib
import os
import pathlib
import random
import shutil
import subprocess

import clusters
from clusters import ROOT, Failed, short

# The programs under test.
PROGRAMS = pathlib.Path(os.environ.get("NEZHA_BIN_DIR", ROOT / "target/release")).resolve()
KVD, KVCTL = PROGRAMS / "kvd", PROGRAMS / "kvctl"
# Whether long tests run completely and with a new seed, as in `make test-all`.
IS_COMPLETE = "NEZHA_TEST_ALL" in os.environ
# Child processes inherit the seed.
SEED = int(os.environ.setdefault("NEZHA_SEED", str(random.getrandbits(30) if IS_COMPLETE else 1)))
# Seconds after which a test stops waiting for a server or a client.
TIMEOUT = 60
# File system in memory, for the data of servers. If it is small, as in containers, the default directory for
# temporary files.
MEMORY = "/dev/shm" if os.path.isdir("/dev/shm") and shutil.disk_usage("/dev/shm").free > 2 << 30 else None
# Settings of Go for its packages from Debian, among them the source of etcd 3.4.
GOPATH = pathlib.Path("/usr/share/gocode")
GO = {"GO111MODULE": "off", "GOPATH": str(GOPATH), "GOCACHE": str(ROOT / "target/test/go")}
PYTHON = ROOT / "deploy/setup/python.sh"
# Other programs in Python, such as Patroni, must use their own modules.
os.environ.pop("PYTHONPATH", None)
# The programs of `deps.sh systems`. They come last, because these folders also have the programs of their dependencies.
for folder in ("systems/bin", "servers/usr/bin", "servers/usr/sbin"):
    os.environ["PATH"] += f":{ROOT}/target/{folder}"


def expect(condition, message):
    """Raises Failed if the condition is false. Unlike an assertion, this makes `wait_for` try again."""
    if not condition:
        raise Failed(message)
    return True


def equal(found, expected, what):
    return expect(found == expected, f"{what}: expected {short(expected)}, found {short(found)}")


def run(*words, check=True, timeout=10 * TIMEOUT, variables=None, **more):
    """Runs a command with further environment variables, and returns the completed process.

    Raises Failed after the timeout, and with `check` also if the command fails.
    """
    words = [str(word) for word in words]
    more = {"env": os.environ | (variables or {})} | ({} if "input" in more else {"stdin": subprocess.DEVNULL}) | more
    try:
        done = subprocess.run(words, capture_output=True, text=True, timeout=timeout, check=False, **more)
    except subprocess.TimeoutExpired as error:
        raise Failed(error) from None
    expect(not check or done.returncode == 0, f"{' '.join(words)}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
    return done


def output(*words, **more):
    """Runs a command as `run`, and returns its output without surrounding white space."""
    return run(*words, **more).stdout.strip()


@contextlib.contextmanager
def background(*command, **options):
    """Runs a command until the end of the block."""
    with subprocess.Popen(command, **options) as process:
        try:
            yield
        finally:
            process.terminate()


def build_go(source, name):
    """Compiles a Go program. Returns its path."""
    program = ROOT / f"target/test/go_{name}"
    run("go", "build", "-o", program, source, variables=GO)
    return program


def find_etcd():
    """Returns the program of etcd, which the benchmarks install as well."""
    return clusters.find_etcd(ROOT / "target/bench/cache")


def etcd_tool(name):
    """Returns etcdctl or etcdutl in the version of `find_etcd`."""
    return find_etcd().with_name(name)


@contextlib.contextmanager
def on_failure(request, report):
    """Calls `report` if the start of a fixture fails, or a test that uses it."""
    failures = request.session.testsfailed
    try:
        yield
    except Exception:
        report()
        raise
    if request.session.testsfailed > failures:
        report()
