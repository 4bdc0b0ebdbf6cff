#!/usr/bin/env -S python3 -B
"""Runs the checks and tests of this project, and prints how many seconds each section took to compile and to test.
It runs all tests that this machine allows, and ends with a list of the others and what each of them needs.

The script first builds everything. It then runs three lanes of sections in parallel: clusters of real processes, the
commands of the documentation, and, at low priority, sections that only need CPU time. It prints the output of a section
when the section ends, and keeps it in target/test/SECTION.log.
"""

import argparse
import collections
import json
import os
import pathlib
import random
import re
import subprocess
import sys
import threading
import time
import traceback

import machine
from machine import ROOT

LOGS = ROOT / "target/test"
# Number of lines of a failed section that the summary repeats.
FAILURE_LINES = 20
# The release build, which the process tests start.
PROGRAMS = ROOT / "target/release"
# The fault harness, the simulation, and a kvd with planted bugs.
TOOLS = ROOT / "target/debug"
# Draws the long tests that a run without --all includes.
SEED = int(os.environ.get("NEZHA_SEED", random.getrandbits(32)))
# These variables of the user's shell, and those that make passes on, could lead a test to the user's own
# cluster or data.
USER_SETTINGS = re.compile(r"(KVD|KVCTL|ETCD|ETCDCTL|PATRONI|COMPOSE|AWS)_.*|NEZHA_BACKUP.*|VOLUMES|KUBECONFIG|MAKEFLAGS")


# Set by Ctrl-C. No further command starts.
STOPPING = threading.Event()


# Held while a section builds images: `containers` temporarily replaces target/release/kvd, and `docs` and
# `package` copy it.
IMAGES = threading.Lock()


# The part of a section that stands for all its tests.
WHOLE = "all tests"


class Failed(Exception):
    pass


class Section:
    """A named group of checks: its steps, its requirements, the sections that it depends on, and its result."""

    def __init__(self, name, about, steps, needs=(), idle=False, after=()):
        self.name, self.about, self.steps, self.needs, self.idle, self.after = name, about, steps, needs, idle, after
        # The parts that this machine cannot run, each with the requirements that it does not meet.
        self.left_out = {}
        self.log = LOGS / f"{name}.log"
        self.seconds = {"compiling": 0.0, "testing": 0.0}
        self.passed = None
        self.ended = threading.Event()

    def can_run(self, part, *needs):
        """Returns whether this machine meets the requirements of a part. If not, records the part for the final list."""
        unmet = [need for need in needs if need.problem()]
        if unmet:
            self.left_out[part] = unmet
        return not unmet

    def run(self, *words, spent="testing", cwd=ROOT, out=None, **env):
        """Runs a command, appends its output to the section's log, and raises Failed if its exit code is not 0."""
        if STOPPING.is_set():
            raise Failed("interrupted")
        words = [str(word) for word in (["nice", "-n", "10"] if self.idle else []) + list(words)]
        began = time.monotonic()
        with open(self.log, "a") as log:
            print("$", " ".join(words), file=log, flush=True)
            code = subprocess.run(
                words, cwd=cwd, env={**os.environ, **env}, stdin=subprocess.DEVNULL, stdout=out or log, stderr=log
            ).returncode
        self.seconds[spent] += time.monotonic() - began
        if code != 0:
            raise Failed(f"exit code {code} of {' '.join(words)}")

    def log_omitted(self, tests):
        with open(self.log, "a") as log:
            for test in sorted(tests):
                print(f"NEZHA_SEED={SEED} omits {test}; `make test-all` runs it", file=log)

    def compile(self, *words, **more):
        self.run(*words, spent="compiling", **more)

    def cargo(self, command, *words, **more):
        """Runs cargo for the whole workspace. Another selection changes features, and cargo compiles dependencies again."""
        self.compile("cargo", command, "--workspace", "--locked", *words, **more)

    def play(self, options):
        self.log.write_text("")
        try:
            if self.can_run(WHOLE, *self.needs):
                self.steps(self, options)
            self.passed = True
        except Exception as failure:
            self.passed = False
            with open(self.log, "a") as log:
                if not isinstance(failure, Failed):
                    traceback.print_exc(file=log)
                print(f"FAILED: {failure}", file=log)
        finally:
            self.ended.set()

    def result(self):
        if self.passed is None or WHOLE in self.left_out:
            return "not run"
        if not self.passed:
            return "FAILED"
        return "passed in part" if self.left_out else "passed"

    def output(self):
        return self.log.read_text(errors="replace")


# The long process tests of backups and repairs. Without --all, the seed draws one test of each pattern.
LONG_TESTS = [
    r"disk_space::defrag::(?!a_physical)",
    r"backup::crash_steps::",
    r"backup::(stalled::|s3::|continuous::(the_chain|only_files|a_purged)|restore::(three_members|the_option))",
    r"integrity::repair::(a_member_|a_lost_value|a_leader|a_new_leader|corrupt_garbage)",
]


def not_drawn(section, names):
    """Returns the long tests that this run omits, and writes them and the seed to the section's log."""
    rng, omitted = random.Random(SEED), []
    for pattern in [] if "NEZHA_TEST_ALL" in os.environ else LONG_TESTS:
        group = [name for name in names if re.match(pattern, name)]
        omitted += rng.sample(group, len(group))[1:]
    section.log_omitted(omitted)
    return omitted


class TestPrograms:
    """The test programs that cargo has built, by package and target."""

    def __init__(self):
        self.found = {}

    def read(self, messages):
        for line in messages.read_text().splitlines():
            message = json.loads(line)
            if message.get("executable") and message["profile"]["test"]:
                package = pathlib.Path(message["manifest_path"]).parent
                self.found[package.relative_to(ROOT).as_posix(), message["target"]["name"]] = message

    def run(self, section, package, target, *words, **env):
        """Runs a test program, without the modules whose requirements this machine does not meet."""
        message = self.found[package, target]
        program = message["executable"]
        needs = machine.needs_of_rust_modules(pathlib.Path(message["target"]["src_path"]).parent)
        listed = subprocess.run([program, "--list"], check=True, capture_output=True, text=True).stdout
        modules = collections.defaultdict(list)
        for name, module in re.findall(r"^((?:\w+::)*?(\w+)::(?:tests::)?\w+): test$", listed, re.MULTILINE):
            modules[module].append(name)
        allowed = []
        for module, names in modules.items():
            if not section.can_run(f"{target}::{module} ({len(names)} tests)", *needs.get(module, ())):
                words += tuple(f"--skip={name}" for name in names)
            else:
                allowed += names
        words += tuple(f"--skip={name}" for name in not_drawn(section, allowed))
        section.run(program, "--exact", *words, cwd=ROOT / package, NEZHA_BIN_DIR=str(PROGRAMS), **env)


TESTS = TestPrograms()
# Test programs that start the release build of kvd and kvctl.
MECHANISMS = ("jepsen", "mechanisms")
PROCESS = [("cli", "commands"), ("benches/baselines", "cluster"), MECHANISMS, (".", "process")]
ARCHITECTURE = ("tests/architecture", "nezha_architecture")
# Test programs that `unit` does not run, because other sections run them.
ELSEWHERE = [*PROCESS, ARCHITECTURE, ("jepsen/sim", "replay")]
# Folders with Python tests that start no server.
PYTHON_TESTS = ["benches/suite", "jepsen/report", "tests"]
# Requirements of sections.
HARNESS = [machine.NAMESPACES, machine.MOUNTS, machine.TRACING, machine.CGROUPS]
CONTAINERS = [machine.DOCKER, machine.MOUNTS]
MONITORING = [machine.PROMETHEUS, machine.TRACING, machine.OPENSSL]
PATRONI = [machine.POSTGRESQL, machine.NAMESPACES]
CONTROL_PLANE = [machine.KUBERNETES, machine.OPENSSL]
PODS = [*CONTROL_PLANE, machine.NODE, machine.ISOLATION, machine.NAMESPACES, machine.CGROUPS]


def has_planted_bugs(program):
    return b"NEZHA_PLANTED_BUG" in program.read_bytes()


def programs(section, options):
    section.cargo("build", "--release", "--bin=kvd", "--bin=kvctl")
    # Clippy checks only the dev profile.
    if re.search("^warning:", section.output(), re.MULTILINE):
        raise Failed("the release build has warnings")
    if has_planted_bugs(PROGRAMS / "kvd"):
        raise Failed("target/release/kvd has planted bugs")


def tests(section, options):
    messages = LOGS / "tests.json"
    with open(messages, "w") as out:
        section.cargo("test", "--no-run", "--message-format=json-render-diagnostics", out=out)
    TESTS.read(messages)
    # Otherwise the same check of the release build would prove nothing.
    if not has_planted_bugs(TOOLS / "kvd"):
        raise Failed("the check for planted bugs finds none in target/debug/kvd")


def verify(section, options):
    if section.can_run("formatting", machine.RUSTFMT):
        section.run("cargo", "fmt", "--all", "--check")
    if section.can_run("lints", machine.CLIPPY):
        section.cargo("clippy", "--all-targets", "--", "--deny=warnings")
    if section.can_run("tests/architecture", machine.GIT):
        if TESTS.found:
            TESTS.run(section, *ARCHITECTURE)
        else:
            section.compile("cargo", "test", "--locked", "--package=nezha-architecture")
    # These programs skip their tests of plots without the libraries.
    section.can_run("plots of reports", machine.PLOTS)
    for each in sorted(file for folder in PYTHON_TESTS for file in ROOT.glob(f"{folder}/*_test.py")):
        section.run("deploy/setup/python.sh", each)


def unit(section, options):
    section.run("deploy/package/options.sh", "check", TOOLS)
    for program in sorted(set(TESTS.found) - set(ELSEWHERE)):
        TESTS.run(section, *program)
    if options.all:
        section.run("tests/fuzz/run.sh", 10)


def simulation(section, options):
    section.cargo("build", "--release", "--bin=nezha-sim")
    TESTS.run(section, "jepsen/sim", "replay")
    section.run(PROGRAMS / "nezha-sim", "--seeds", 1500 if options.all else 25)
    if options.all:
        section.run(PROGRAMS / "nezha-sim", "--seeds", 100, "--schedule", "ordinary-day")


def process(section, options):
    for program in PROCESS:
        if program != MECHANISMS or section.can_run("jepsen/tests/mechanisms.rs", *HARNESS):
            TESTS.run(section, *program, "--test-threads=3")


def faults(section, options):
    part = ["--seconds", 300]
    if not options.all:
        part = ["--seconds", 75, "--pick", 5, "--also", "older-copy,remove-live,log-output"]
    # The control run of the section `bugs` has no history.
    part += ["--kvd-option=--history=on", "--kvd-option=--history-bytes-max=16MiB"]
    section.run(TOOLS / "nezha-jepsen", "run", "--quiet", "--tls", "--kvd", PROGRAMS / "kvd", "--dir", "target/jepsen", *part)


def bugs(section, options):
    part = [] if options.all else ["--pick", 1]
    section.run(TOOLS / "nezha-jepsen", "bugs", "--dir", "target/jepsen-bugs", *part)


def containers(section, options):
    with IMAGES:
        section.compile("deploy/test/build.sh")
    section.run("deploy/test/cluster_test.py", *([] if options.all else ["--pick", 3]))


def package(section, options):
    if section.can_run("GitHub workflows", machine.ACTIONLINT):
        section.run("target/actionlint/bin/actionlint", *ROOT.glob(".github/workflows/*"))
    if section.can_run("installation", machine.DOCKER, machine.SYSTEMD):
        with IMAGES:
            section.compile("deploy/package/build.sh", PROGRAMS, LOGS / "package", "nezha:package-test", DPKG_DEB_COMPRESSOR_TYPE="none")
        section.run("python3", "-B", "deploy/test/package_test.py", LOGS / "package")


def monitoring(section, options):
    section.run("deploy/monitoring/test.py")


def browser(section, options):
    section.run("python3", "-B", "tests/browser/status_page.py", PROGRAMS, LOGS / "browser")


def etcd(section, options):
    def script(name, needs, *words):
        if section.can_run(f"tests/etcd/{name}", *needs):
            section.run("python3", "-B", f"tests/etcd/{name}", *words)

    script("compare_test.py", [machine.ETCD])
    script("compare.py", [machine.ETCD], "--calls", 30_000 if options.all else 1500)
    script("etcdctl.py", [machine.ETCD, machine.ETCDCTL])
    script("etcdctl_watches.py", [machine.ETCD])
    script("gateway_client.py", [machine.ETCD3GW])
    script("go_client.py", [machine.ETCD, machine.GO])
    script("suites.py", [machine.ETCD, machine.GO, machine.ISOLATION], *(["--all"] if options.all else []))


# The tests of replacing etcd: command, requirements, and the approximate seconds without --all.
MIGRATION_TESTS = [
    ("tests/etcd/operations/conversions.py", [machine.ETCD, machine.ETCDCTL], 15),
    ("tests/etcd/operations/snapshot.py", [machine.ETCD], 15),
    ("tests/etcd/operations/flags.py", [machine.ETCD], 15),
    ("tests/etcd/operations/members.py comparison", [machine.ETCD], 25),
    ("tests/etcd/operations/members.py habit_replace habit_kubeadm", [machine.ETCD, machine.ETCDCTL], 25),
    ("tests/etcd/operations/members.py update unstarted", [machine.ETCD], 25),
    ("tests/etcd/operations/members.py promotion auto_membership", [machine.ETCD], 25),
    ("tests/etcd/operations/members.py mixed", [machine.ETCD], 25),
    ("tests/etcd/operations/members.py mixed_tls", [machine.ETCD], 25),
    ("tests/etcd/operations/round_trip.py clients", [machine.ETCD, machine.GO, machine.ISOLATION], 50),
    ("tests/etcd/operations/round_trip.py patroni", [machine.ETCD, *PATRONI], 80),
    ("tests/etcd/operations/kvctl_import.py changes files users", [machine.ETCD], 15),
    ("tests/etcd/operations/kvctl_import.py full_lease", [machine.ETCD], 30),
    ("tests/etcd/operations/kvctl_import.py faults", [machine.ETCD], 30),
]
# Without --all, the seed draws one test, and further ones while all take at most this many seconds.
MIGRATION_SECONDS = 45


def migration(section, options):
    section.run("python3", "-B", "tests/releases/check.py")
    left = MIGRATION_SECONDS
    for command, needs, seconds in random.Random(SEED).sample(MIGRATION_TESTS, len(MIGRATION_TESTS)):
        if not section.can_run(command, *needs):
            continue
        if options.all or left == MIGRATION_SECONDS or seconds <= left:
            left -= seconds
            section.run("env", f"NEZHA_SEED={SEED}", "python3", "-B", *command.split())
        else:
            section.log_omitted([command])


def client(section, options):
    for language, needs in {"rust": [], "python": [machine.ETCD3GW], "go": [machine.GO]}.items():
        if section.can_run(f"examples in {language}", *needs):
            section.run("python3", "-B", "tests/client/examples.py", language)
    # At low priority, the long build of --all would block its lane until the process tests have ended.
    section.compile(*(["tests/client/crates.py", "--all"] if options.all else ["nice", "tests/client/crates.py"]))


def postgresql(section, options):
    section.run("python3", "-B", "tests/postgresql/failover.py", *(["--all"] if options.all else []))
    section.run("deploy/test/docs_test.py", "postgresql")


def kubernetes(section, options):
    section.run("python3", "-B", "deploy/test/manifests_test.py")
    section.run("tests/kubernetes/run.py", *(["--all"] if options.all else []))
    if section.can_run("commands of docs/using/control-plane.md", machine.ISOLATION, machine.ETCD):
        section.run("deploy/test/docs_test.py", "kubernetes")


def pods(section, options):
    section.run("tests/kubernetes/pods/run.py", *(["--all"] if options.all else []))
    section.run("deploy/test/docs_test.py", "pods")


def docs(section, options):
    for page in ("security", "recovery"):
        if section.can_run(f"commands of docs/operating/{page}.md", machine.ISOLATION):
            section.run("deploy/test/docs_test.py", page)
    with IMAGES:
        section.run("deploy/test/docs_test.py", "local")
        if section.can_run("commands that use containers", machine.DOCKER):
            section.run("deploy/test/docs_test.py", "containers")


BUILDS = [
    Section("programs", "release build of kvd and kvctl", programs),
    # At low priority, because the release build takes longer.
    Section("tests", "build of all test programs, the fault harness, and a kvd with planted bugs", tests, idle=True),
]
# Lanes run in parallel. The sections of a lane run one after another.
LANES = [
    [
        Section("process", "real processes: kills, network partitions, power cuts, full disks", process, after=BUILDS),
        Section("faults", "random faults on a real cluster, and a check of its responses", faults, HARNESS, after=BUILDS),
        Section("bugs", "planted bugs that the fault harness must find", bugs, HARNESS, after=BUILDS),
        Section("containers", "the image, and faults on three nodes in Docker Compose", containers, CONTAINERS, after=BUILDS),
    ],
    [
        Section("etcd", "the etcd API, compared with a real etcd", etcd, after=BUILDS[:1]),
        Section("migration", "data of all releases; moves from etcd and back; etcd's tools", migration, after=BUILDS[:1]),
        Section("monitoring", "each alert rule fires; metrics and dashboard", monitoring, MONITORING, after=BUILDS),
        Section("client", "the examples of the clients; `cargo package` of the Rust client", client, after=BUILDS),
        Section("browser", "the status page in Chromium while members fail", browser, [machine.CHROMIUM], after=BUILDS[:1]),
        Section("postgresql", "PostgreSQL with Patroni fails over on Nezha", postgresql, PATRONI, after=BUILDS[:1]),
        Section("kubernetes", "a Kubernetes control plane stores its state in Nezha", kubernetes, CONTROL_PLANE, after=BUILDS[:1]),
        Section("pods", "Nezha runs as pods on a real Kubernetes node", pods, PODS, after=BUILDS[:1]),
        Section("package", "the Debian package on three machines with systemd; workflows", package, after=BUILDS[:1]),
        Section("docs", "all commands in the documentation", docs, after=BUILDS[:1]),
    ],
    [
        Section("unit", "unit and crash tests of every crate", unit, idle=True, after=BUILDS[1:]),
        Section("verify", "formatting, lints, dependencies, licences", verify, idle=True),
        Section("simulation", "whole clusters on simulated disks and networks", simulation, idle=True, after=BUILDS),
    ],
]


def parse():
    names = [section.name for lane in LANES for section in lane]
    about = "\n".join(f"  {section.name:<12}{section.about}" for lane in LANES for section in lane)
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"sections:\n{about}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--all", action="store_true", help="run long checks completely, instead of a random part")
    parser.add_argument("--only", default=",".join(names), help="sections to run, separated by commas (default: all)")
    parser.add_argument("--strict", action="store_true", help="fail if this machine cannot run a test")
    options = parser.parse_args()
    options.only = options.only.split(",")
    unknown = set(options.only) - set(names)
    if unknown:
        parser.error(f"unknown section {', '.join(unknown)}; choose from {', '.join(names)}")
    return options


def side_by_side(lanes, options, began):
    """Runs the lanes in parallel. Skips sections whose builds have failed."""
    printing = threading.Lock()

    def say(text):
        with printing:
            print(text, flush=True)

    def run(lane):
        for section in lane:
            for other in section.after:
                other.ended.wait()
            if not STOPPING.is_set() and all(other.passed for other in section.after):
                say(f"[{time.monotonic() - began:5.0f} s] {section.name} started: {section.about}")
                section.play(options)
                say(f"\n=== {section.name}\n{section.output()}=== {section.name} {section.result()}\n")
            section.ended.set()

    threads = [threading.Thread(target=run, args=[lane]) for lane in lanes]
    for thread in threads:
        thread.start()
    try:
        for thread in threads:
            thread.join()
    except KeyboardInterrupt:
        STOPPING.set()
        for thread in threads:
            thread.join()


def conclude(sections, began):
    """Prints why sections have failed, the seconds of each section, and the number of passed and failed tests."""
    # CI may keep only the end of the output.
    for section in sections:
        if section.passed is False:
            print(f"=== end of {section.log}", *section.output().splitlines()[-FAILURE_LINES:], "", sep="\n")
    print(f"{'section':<12}{'compiling':>10}{'testing':>10}  seconds")
    counts = [0, 0]
    for section in sections:
        compiling, testing = (f"{seconds:.0f}" if seconds else "" for seconds in section.seconds.values())
        print(f"{section.name:<12}{compiling:>10}{testing:>10}  {section.result()}")
        if section.passed is None:
            continue
        for found in re.findall(r"^test result:.* (\d+) passed; (\d+) failed", section.output(), re.MULTILINE):
            counts = [count + int(more) for count, more in zip(counts, found)]
    print(f"total{time.monotonic() - began:27.0f}\n\n{counts[0]} passed, {counts[1]} failed")


def list_left_out(sections):
    """Prints the tests that this machine cannot run, what each one needs, and why the probes failed."""
    print("\nThis machine cannot run these tests:")
    unmet = {}
    for section in sections:
        for part, needs in section.left_out.items():
            print(f"  {section.name:<12}{part}: needs {'; '.join(need.what for need in needs)}")
            unmet |= dict.fromkeys(needs)
    print("\nResults of the probes in tests/machine.py:")
    for need in unmet:
        print(f"  {need.what}: {need.problem()}")


def main():
    options = parse()
    lanes = [[section for section in lane if section.name in options.only] for lane in LANES]
    builds = [[build] for build in BUILDS if any(build in section.after for lane in lanes for section in lane)]
    for name in list(filter(USER_SETTINGS.fullmatch, os.environ)):
        del os.environ[name]
    # After `su`, PATH lacks the programs for root.
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    if options.all:
        os.environ["NEZHA_TEST_ALL"] = "1"
    if "CI" in os.environ:
        # Incremental compilation only costs time in CI, which builds once.
        os.environ.setdefault("CARGO_INCREMENTAL", "0")
    LOGS.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    sections = [section for lane in builds + lanes for section in lane]
    side_by_side(builds + lanes, options, began)
    conclude(sections, began)
    if any(section.left_out for section in sections):
        list_left_out(sections)
        if options.strict:
            sys.exit("FAILED: with --strict, all tests must run")
    sys.exit(0 if all(section.passed for section in sections) else 1)


if __name__ == "__main__":
    main()
