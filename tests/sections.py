"""The test sections and their tasks, which tests/run.py runs. `is_quick` divides them between `make test` and `make ci`."""

import dataclasses
import functools
import json
import os
import pathlib
import random
import re
import subprocess
import typing

import machine
from machine import ROOT

# The optimized programs, which the tests start, and their profile.
PROFILE = os.environ.get("NEZHA_PROFILE") or "release"
PROGRAMS = ROOT / "target" / PROFILE
# The programs of `make run`, which the documents use, and the simulation.
RELEASE = ROOT / "target/release"
# The fault harness, and a kvd with planted bugs.
TOOLS = ROOT / "target/debug"
LOGS = ROOT / "target/test"
# Draws the long tests that a run without --all includes. The random tests print their own seeds.
SEED = int(os.environ.get("NEZHA_PICK_SEED") or random.getrandbits(32))
# Every build selects the whole workspace. Another selection changes features, and compiles dependencies again.
WORKSPACE = "--workspace --locked"
# A task that took this many seconds in tests/seconds.txt belongs to `make ci`. Lower it to shorten `make test`.
SLOW_SECONDS = 10


@dataclasses.dataclass
class Task:
    """A command of the shell that must succeed."""

    command: str
    needs: typing.Sequence[machine.Need] = ()
    # Its name in the output and in seconds.txt. Default: the command.
    name: str = ""
    # The builds that must pass first.
    after: typing.Sequence[str] = ("programs",)
    # Tasks with a common lock do not run at the same time.
    locks: typing.Sequence[str] = ()
    # Its share of the machine. 0: it needs only CPU time, and runs at low priority.
    slots: int = 1
    cwd: pathlib.Path = ROOT
    # Receives the output, and raises an exception if it is wrong. May return further tasks, by section.
    check: typing.Callable = lambda output: None
    # `make test` runs it, however long it takes.
    is_smoke_test: bool = False
    # One of the long tests from which the seed draws.
    is_long: bool = False
    # A long test that the seed has not drawn. The runner only counts it.
    is_left_out: bool = False

    def __post_init__(self):
        self.name = self.name or self.command


class Job(typing.NamedTuple):
    """A section, or with --all one of its shards."""

    section: str
    is_complete: bool = False
    shard: int = 0
    shards: int = 1

    def choose(self, complete, part=""):
        return complete if self.is_complete else part

    def __str__(self):
        return f"{self.section}-{self.shard + 1}" if self.shards > 1 else self.section


def has_planted_bugs(program):
    return b"NEZHA_PLANTED_BUG" in program.read_bytes()


def check_programs(output):
    # Clippy checks only the profile dev.
    assert not re.search("^warning:", output, re.MULTILINE), "the optimized build has warnings"
    assert not has_planted_bugs(PROGRAMS / "kvd"), f"{PROGRAMS}/kvd has planted bugs"


def check_tests(output):
    # Otherwise the same check of the optimized build would prove nothing.
    assert has_planted_bugs(TOOLS / "kvd"), "the check for planted bugs finds none in target/debug/kvd"
    return rust_tests()


def cargo_task(name, command, after=(), **more):
    return Task(command, name=name, after=after, locks=["cargo"], slots=0, **more)


BUILDS = [
    cargo_task("programs", " && ".join(f"deploy/setup/build.sh {each} kvd kvctl" for each in {PROFILE, "release"}), check=check_programs),
    cargo_task("tests", f"cargo test {WORKSPACE} --no-run --message-format=json-render-diagnostics >{LOGS}/tests.json", check=check_tests),
    cargo_task("simulator", "deploy/setup/build.sh release nezha-sim"),
]
PROGRAMS_AND_TESTS = ("programs", "tests")
HARNESS = [machine.NAMESPACES, machine.MOUNTS, machine.TRACING, machine.CGROUPS]
UPGRADE_FAULTS = "kill,pause,restart,kill-at-call,kill-at-install,burst,power-cut,partition,client-cut,loss,delay,api"
PATRONI = [machine.POSTGRESQL, machine.NAMESPACES]
CONTROL_PLANE = [machine.KUBERNETES, machine.OPENSSL]

# The sections of the test programs that start other programs. All others belong to `unit`.
RUST_SECTIONS = dict.fromkeys(["process", "commands", "cluster", "mechanisms"], "process") | {"replay": "replay"}
# The requirements of the Rust tests, by the start of "PROGRAM TEST". A test has the requirements of all rows that match.
# `Network` needs NAMESPACES, `LoopDisk` and `TinyDisk` need MOUNTS, and `Tracer` needs TRACING, also in a helper of another module.
RUST_NEEDS = {
    "mechanisms ": HARNESS,
    "nezha_architecture ": [machine.GIT],
    "nezha_jepsen cluster::disk::tests::": [machine.MOUNTS],
    "nezha_jepsen cluster::net::tests::": [machine.NAMESPACES],
    "nezha_jepsen cluster::trace::": [machine.TRACING],
    "nezha_transport tests::": [machine.OPENSSL],
    "process api::followers::": [machine.NAMESPACES, machine.TRACING],
    "process api::reads::": [machine.NAMESPACES, machine.TRACING],
    "process api::scans::": [machine.TRACING],
    "process api::watches::": [machine.NAMESPACES],
    "process auth::isolated_follower::": [machine.NAMESPACES],
    "process backup::crash_steps::": [machine.MOUNTS, machine.TRACING],
    "process backup::s3::": [machine.SEAWEEDFS],
    "process backup::stalled::": [machine.MOUNTS],
    "process disk_space::defrag::": [machine.MOUNTS],
    "process disk_space::full_disk::": [machine.MOUNTS],
    "process disk_space::history_space::": [machine.MOUNTS],
    "process disk_space::readers::": [machine.MOUNTS],
    "process disk_space::refused_writes::": [machine.MOUNTS],
    "process disk_space::snapshot_space::": [machine.MOUNTS],
    "process disk_space::space::": [machine.MOUNTS],
    "process durability::flush_order::": [machine.MOUNTS, machine.TRACING],
    "process durability::power_cut::": [machine.MOUNTS],
    "process durability::sync_failure::": [machine.TRACING],
    "process durability::sync_trace::": [machine.TRACING],
    "process failover::calls::": [machine.NAMESPACES],
    "process failover::elections::": [machine.NAMESPACES],
    "process failover::elections::members_with_slow_disks": [machine.TRACING],
    "process failover::health::a_member_that_cannot_apply": [machine.TRACING],
    "process failover::leaders::": [machine.NAMESPACES, machine.TRACING],
    "process failover::links::": [machine.NAMESPACES],
    "process failover::sites::": [machine.NAMESPACES],
    "process failover::write_ids::": [machine.TRACING],
    "process integrity::repair_space::": [machine.MOUNTS],
    "process limits::bad_neighbour::distant::": [machine.NAMESPACES, machine.TRACING],
    "process limits::large_ranges::": [machine.NAMESPACES, machine.TRACING],
    "process limits::range_streams::": [machine.NAMESPACES, machine.TRACING],
    "process limits::slow_network::": [machine.NAMESPACES],
    "process membership::auto_membership::": [machine.MOUNTS],
    "process membership::interrupted_removal::": [machine.TRACING],
    "process membership::partition::": [machine.NAMESPACES],
    "process membership::snapshots::": [machine.NAMESPACES],
    "process operations::exit::": [machine.TRACING],
    "process operations::monitoring::": [machine.TRACING],
    "process operations::refusals::": [machine.MOUNTS],
    "process operations::signals::": [machine.TRACING],
    "process planted_bugs::": [machine.MOUNTS, machine.NAMESPACES, machine.TRACING],
}
NEIGHBOUR = "limits::bad_neighbour::a_bad_neighbour_hurts_no_other_client"
# These tests miss their deadlines next to three other busy tests, or make those miss theirs, and therefore take several slots.
HEAVY_TESTS = r".*::(reads_and_writes_that_return_large_ranges_share_one_budget|followers_catch_up_during_gc|shared_threads::.*)$"
# The long process tests of disk space, backups and repairs. Without --all, the seed draws one test of each pattern.
LONG_TESTS = [
    r"disk_space::defrag::(?!a_physical)",
    r"disk_space::(full_disk::a_full_disk_is|space::(gc_frees_space_on|log_for_a_dead_member|overwrites_stay|writes_continue_with))",
    r"backup::crash_steps::",
    r"backup::(stalled::|continuous::(the_chain|only_files|a_purged)|restore::(three_members|the_option))",
    r"integrity::repair::(a_member_|a_lost_value|a_leader|a_new_leader|corrupt_garbage)",
]


def declared_needs(names):
    """Returns the requirements of each Rust test. Fails if a row of RUST_NEEDS matches no test, for example after a rename."""
    unused = [prefix for prefix in RUST_NEEDS if not any(name.startswith(prefix) for name in names)]
    assert not unused, f"no test matches these rows of RUST_NEEDS in tests/sections.py: {unused}"
    return {name: [need for prefix, needs in RUST_NEEDS.items() if name.startswith(prefix) for need in needs] for name in names}


def left_out_tests(names):
    """Returns the long tests that the seed has not drawn."""
    if "NEZHA_TEST_ALL" in os.environ:
        return set()
    left_out = set()
    for pattern in LONG_TESTS:
        group = [name for name in names if re.match(pattern, name)]
        left_out.update(random.Random(SEED).sample(group, len(group))[1:])
    return left_out


class RustTest(typing.NamedTuple):
    # Cargo's name of the test program.
    target: str
    name: str
    program: str
    package: pathlib.Path

    def __str__(self):
        return f"{self.target} {self.name}"


def built_rust_tests():
    """Yields the tests that cargo has built, except those with `#[ignore]`."""
    for message in map(json.loads, (LOGS / "tests.json").read_text().splitlines()):
        if not (program := message.get("executable")) or not message["profile"]["test"]:
            continue
        listed = subprocess.check_output([program, "--list"], text=True)
        ignored = subprocess.check_output([program, "--list", "--ignored"], text=True).splitlines()
        for name in re.findall(r"(?m)^(\S+): test$", listed):
            if f"{name}: test" not in ignored:
                yield RustTest(message["target"]["name"], name, program, pathlib.Path(message["manifest_path"]).parent)


def rust_tests():
    """Returns a task for each test that cargo has built, with its section."""
    tests = list(built_rust_tests())
    needs_by_test = declared_needs([str(test) for test in tests])
    left_out = left_out_tests([test.name for test in tests])
    found = []
    for test in tests:
        needs = needs_by_test[str(test)]
        section = "neighbour" if test.name == NEIGHBOUR else "s3" if machine.SEAWEEDFS in needs else RUST_SECTIONS.get(test.target, "unit")
        after = {"unit": (), "replay": ("simulator",)}.get(section, ("programs",))
        command = f"NEZHA_BIN_DIR={RELEASE if section == 'replay' else PROGRAMS} {test.program} --exact {test.name}"
        slots = 3 if re.match(HEAVY_TESTS, test.name) else int("programs" in after)
        task = Task(command, needs, str(test), after, slots=slots, cwd=test.package)
        task.is_long = any(re.match(pattern, test.name) for pattern in LONG_TESTS)
        task.is_left_out = test.name in left_out
        found.append((section, task))
    return found


def pytest(tests, *needs, isolation="", **more):
    """Returns the task of a file or folder of tests/e2e/, which options of pytest may follow."""
    seed = os.environ.get("NEZHA_SEED", SEED)
    return Task(f"NEZHA_SEED={seed} {isolation} tests/pytest tests/e2e/{tests}".strip(), needs, tests.strip(), **more)


def guide(group, *needs, **more):
    return pytest(f"docs/test_guides.py -k commands_{group}", *needs, **more)


def verify(job):
    yield Task("cargo fmt --all --check", [machine.RUSTFMT], after=(), slots=0)
    yield cargo_task("clippy", f"cargo clippy {WORKSPACE} --all-targets -- --deny=warnings", needs=[machine.CLIPPY])
    yield cargo_task("rustdoc", f"RUSTDOCFLAGS=-Dwarnings cargo doc {WORKSPACE} --no-deps --document-private-items")
    yield Task("target/cargo-deny/bin/cargo-deny --locked check bans licenses sources", [machine.CARGO_DENY], "cargo-deny", after=(), slots=0)
    yield Task("target/ruff/bin/ruff check", [machine.RUFF], "ruff", after=(), slots=0)
    # The first line identifies a shell script, because some names lack `.sh`.
    scripts = r"git grep -I --line-number -E '^#!.*\b(ba)?sh\b' | sed -n 's/:1:#!.*//p'"
    yield Task(f"{scripts} | xargs target/shellcheck/bin/shellcheck", [machine.SHELLCHECK, machine.GIT], "shellcheck", after=(), slots=0)
    # Without the libraries, these programs skip their tests of plots.
    yield Task("true", [machine.PLOTS], "plots of reports", after=(), slots=0)
    for tests in ("benches/suite", "jepsen/report", "tests/e2e/test_runner.py"):
        yield Task(f"tests/pytest {tests}", after=(), slots=0)


def unit(job):
    yield Task("deploy/package/options.sh check target/debug", after=["tests"], slots=0)
    yield cargo_task("doc tests", f"cargo test {WORKSPACE} --doc", after=["tests"])
    if job.is_complete:
        yield cargo_task("fuzz", "tests/fuzz/run.sh 10")


def process(job):
    yield pytest("cloud/test_syncs.py", machine.EMULATED_DISKS, isolation="tests/isolate.sh")
    yield pytest("cloud/test_upload_window.py")


def simulation(job):
    yield Task(f"target/release/nezha-sim --seeds {job.choose(1500 // job.shards, 12)}", after=["simulator"], slots=0)
    if job.is_complete:
        yield Task(f"target/release/nezha-sim --seeds {100 // job.shards} --schedule ordinary-day", after=["simulator"], slots=0)
    else:
        # Slow networks and disks would multiply the duration of a seed.
        yield Task("target/release/nezha-sim --seeds 2 --conditions 0/0", after=["simulator"], slots=0, is_smoke_test=True)


def faults(job):
    part = job.choose("--seconds 300", "--seconds 75 --pick 5 --also older-copy,remove-live,log-output")
    # The control run of the section `bugs` has no history.
    history = "--kvd-option=--history=on --kvd-option=--history-bytes-max=16MiB"
    command = f"target/debug/nezha-jepsen run --quiet --tls --kvd {PROGRAMS}/kvd --dir target/jepsen {part} {history}"
    yield Task(command, HARNESS, "nezha-jepsen run", PROGRAMS_AND_TESTS, slots=2)


def bugs(job):
    names = f"sed '1,/^Planted bugs/d' | awk 'NR % {job.shards} == {job.shard} {{ print $1 }}' | paste -sd,"
    part = job.choose(f'--only "$(target/debug/nezha-jepsen list | {names})"', "--pick 1")
    yield Task(f"target/debug/nezha-jepsen bugs --dir target/jepsen-bugs {part}", HARNESS, "nezha-jepsen bugs", ["tests"], slots=2)


def containers(job):
    needs = [machine.DOCKER, machine.MOUNTS]
    yield pytest("deploy/test_build.py", machine.GIT, after=(), slots=0)
    yield Task("tests/e2e/deploy/images.sh", needs, "images", locks=["cargo", "docker"])
    yield pytest("deploy/test_ports.py", *needs, machine.NAMESPACES, after=["images"])
    yield pytest(f"deploy/test_containers.py -x {job.choose('', '--pick 3')}", *needs, after=["images", "tests"], slots=3)


def etcd(job):
    yield pytest("etcd/test_compare.py", machine.ETCD)
    yield pytest("etcd/test_etcdctl.py", machine.ETCD, machine.ETCDCTL)
    yield pytest("etcd/test_etcdctl_watches.py", machine.ETCD)
    yield pytest("etcd/test_etcd3gw.py")


def migration(job):
    yield pytest("releases/test_data.py")
    files = [f"migration/{file.name}" for file in sorted(ROOT.glob("tests/e2e/migration/test_*.py"))]
    for tests in job.choose(files, ["migration --pick 3"]):
        yield pytest(tests, machine.ETCD, machine.ETCDCTL)


def check_upgrade(output):
    # The harness lists the version at the start, and then each different one at the end. It lists only one while this build
    # has the version and the feature level of the release.
    version = subprocess.check_output([PROGRAMS / "kvd", "--version"], text=True).split()[1]
    upgraded = rf"(?m)^(kvd \S+, feature level \d+ of \d+, then )?kvd {re.escape(version)}, feature level (\d+) of \2$"
    assert re.search(upgraded, output), "the cluster has not completed the upgrade"


def upgrade(job):
    yield Task("tests/e2e/releases/build.sh", [machine.RELEASE], "release", after=(), locks=["cargo"], slots=0)
    yield pytest("releases/test_upgrade.py", machine.ETCD, after=[*PROGRAMS_AND_TESTS, "release"], slots=2)
    programs = f"--kvd {PROGRAMS}/kvd --upgrade-from $(tests/e2e/releases/build.sh)/kvd"
    command = f"target/debug/nezha-jepsen run --quiet --tls {programs} --dir target/jepsen --seconds 240 --only {UPGRADE_FAULTS}"
    yield Task(command, HARNESS, "nezha-jepsen upgrade", [*PROGRAMS_AND_TESTS, "release"], slots=4, check=check_upgrade)


def scale(job):
    run, work = "deploy/setup/python.sh benches/suite/run.py", LOGS / "scale"
    steps = "--steps one:200MB:16KiB,segments:100,three:100MB:4KiB,replica"
    sizes = "--seconds 1 --settle 3 --minutes 1 --backup-bytes 100MB --garbage-bytes 600MB"
    measure = f"{run} scale --bin-dir {PROGRAMS} --work-dir {work} {steps} {sizes}"
    command = f"rm -rf {work} && {measure} && {run} report {work}/scale.jsonl"
    yield Task(command, [machine.MEMORY_LIMIT, machine.H2LOAD, machine.PLOTS], "scale", slots=4)


def client(job):
    yield pytest("client/test_examples.py -k 'not golang'", after=PROGRAMS_AND_TESTS)
    yield pytest("client/test_grpc.py", machine.GRPC_PYTHON, after=(), slots=0)
    wheel = "tests/e2e/client/python/with_wheel.sh"
    yield pytest(f"client/python {job.choose('', '--pick 1')}", machine.GRPC_PYTHON, isolation=wheel, after=PROGRAMS_AND_TESTS)
    yield pytest("client/test_proxies.py", machine.NGINX)
    yield pytest("client/test_crates.py", after=(), slots=0)


def readme(job):
    # It calls `make run`.
    yield guide("first_steps", locks=["cargo"], is_smoke_test=True)


def docs(job):
    # The guide promises that its client never pauses for long, which needs some of the machine.
    yield guide("security", machine.ISOLATION, slots=3)
    # These call `make run`.
    yield guide("readme", machine.GRPCURL, machine.GRPC_PYTHON, locks=["cargo"])
    yield guide("grpc", machine.GRPCURL, machine.GRPC_PYTHON, machine.GRPC_PLUGINS, locks=["cargo"])
    yield guide("local", locks=["cargo"])
    yield guide("containers", machine.DOCKER, locks=["docker"])


def suites(job):
    needs = [machine.ETCD, machine.GO]
    yield pytest("etcd/test_go_client.py", *needs)
    yield pytest("client/test_examples.py -k golang", *needs)
    yield pytest("etcd/test_suites.py", *needs, machine.ISOLATION, slots=4)
    yield pytest("docs/test_round_trip.py -k clients", *needs, machine.ISOLATION, slots=2)


def monitoring(job):
    yield pytest("deploy/test_monitoring.py", machine.PROMETHEUS, machine.TRACING, machine.OPENSSL, after=PROGRAMS_AND_TESTS, slots=2)


def browser(job):
    yield pytest("browser/test_status_page.py", machine.CHROMIUM, slots=2)


def postgresql(job):
    yield pytest(f"postgresql/test_failover.py -x {job.choose('', '--pick 1')}", *PATRONI, isolation="tests/e2e/postgresql/isolate.sh", slots=2)
    yield pytest("docs/test_round_trip.py -k patroni", machine.ETCD, *PATRONI, slots=2)
    yield guide("postgresql", *PATRONI, slots=2)


def kubernetes(job):
    # The checks also work without namespaces, on free ports.
    isolation = "" if machine.ISOLATION.problem() else "tests/isolate.sh"
    yield pytest("deploy/test_manifests.py", *CONTROL_PLANE)
    yield pytest(f"kubernetes/checks {job.choose('', '--seconds 115')}", *CONTROL_PLANE, isolation=isolation, slots=3)
    yield guide("kubernetes", *CONTROL_PLANE, machine.ISOLATION, machine.ETCD, slots=3)


def pods(job):
    needs = [*CONTROL_PLANE, machine.NODE, machine.ISOLATION, machine.NAMESPACES, machine.CGROUPS]
    yield pytest(f"kubernetes/pods/test_pods.py {job.choose('', '--pick 1')}", *needs, locks=["node"], slots=3)
    if job.shard == 0:
        yield guide("pods", *needs, locks=["node"], slots=3)


def package(job):
    needs = [machine.DOCKER, machine.SYSTEMD]
    yield Task("target/actionlint/bin/actionlint .github/workflows/*", [machine.ACTIONLINT], "actionlint", ())
    command = f"DPKG_DEB_COMPRESSOR_TYPE=none deploy/package/build.sh {PROGRAMS} target/test/package nezha:package-test"
    yield Task(command, needs, "packages", locks=["docker"])
    yield pytest("deploy/test_package.py -x", *needs, after=["packages"], slots=2)


class Section(typing.NamedTuple):
    about: str
    tasks: typing.Callable = lambda job: []
    # Groups of deploy/setup/deps.sh.
    installs: str = ""
    # Builds that the section needs for its tests in Rust.
    builds: typing.Sequence[str] = ()
    # Number of its jobs with --all, so that each one takes less than 45 minutes.
    shards: int = 1


ONLY_BUILDS = {"build": Section("only the builds", builds=[each.name for each in BUILDS])}
# The sections from which `make test` takes its tasks. They must not install anything.
CORE = {
    "unit": Section("unit, doc and crash tests of every crate; architecture", unit, builds=["tests"]),
    "process": Section("real processes: kills, network partitions, power cuts, full disks", process, builds=PROGRAMS_AND_TESTS),
    "simulation": Section("whole clusters on simulated disks and networks", simulation, shards=10),
    "replay": Section("the simulation repeats a seed exactly; the seeds of fixed bugs", builds=["tests", "simulator"]),
    "readme": Section("`make run` and the kvctl commands of README.md", readme),
}
EXTENDED = {
    "verify": Section("formatting, lints, rustdoc, licences, and the tests of the Python scripts", verify, "cargo_deny ruff shellcheck"),
    "neighbour": Section("one client misbehaves, and must not hurt the others", builds=PROGRAMS_AND_TESTS, shards=4),
    "faults": Section("random faults on a real cluster, and a check of its responses", faults),
    "bugs": Section("planted bugs that the fault harness must find", bugs, shards=3),
    "etcd": Section("the etcd API, compared with a real etcd", etcd),
    "migration": Section("data of all releases; moves from etcd and back; etcd's tools", migration),
    "client": Section("the Python client; the examples of the clients; `cargo package` of the Rust client", client, "nginx grpc_python"),
    "docs": Section("the other commands in the documentation", docs, "grpcurl grpc_python grpc_plugins"),
    "containers": Section("the image, and faults on three nodes in Docker Compose", containers),
}
SYSTEMS = {
    "suites": Section("etcd's Go client, and the tests that others wrote for etcd", suites, "go"),
    "s3": Section("backups into SeaweedFS", installs="seaweedfs", builds=PROGRAMS_AND_TESTS),
    "monitoring": Section("each alert rule fires in Prometheus; metrics and dashboard", monitoring, "prometheus"),
    "browser": Section("the status page in Chromium while members fail", browser, "chromium"),
    "postgresql": Section("PostgreSQL with Patroni fails over on Nezha", postgresql, "postgresql"),
    "kubernetes": Section("a Kubernetes control plane stores its state in Nezha", kubernetes, "kubernetes"),
    "pods": Section("Nezha runs as pods on a real Kubernetes node", pods, "kubernetes seaweedfs", shards=2),
    "package": Section("the Debian package and all recoveries on three machines with systemd; workflows", package, "package actionlint"),
}
ONLY_COMPLETE = {
    "upgrade": Section("a cluster of the last release and this build, under load and faults", upgrade, "clang"),
    "scale": Section("each kind of step of `make scale`, with little data", scale, "h2load"),
}
PRODUCT = CORE | EXTENDED
SECTIONS = ONLY_BUILDS | PRODUCT | SYSTEMS | ONLY_COMPLETE


@functools.cache
def recorded_seconds():
    """Returns the durations in tests/seconds.txt, by task name. Its columns are seconds, CPU seconds and name."""
    rows = (line.split(maxsplit=2) for line in (ROOT / "tests/seconds.txt").read_text().splitlines())
    return {name: int(seconds) for seconds, _, name in rows}


def is_quick(section, task):
    """Returns whether `make test` runs the task. `make ci` runs all others.

    The answer depends on neither the machine nor the seed, because the two commands could then disagree and both omit a task.
    """
    if section not in CORE or task.needs or task.is_long:
        return False
    return task.is_smoke_test or recorded_seconds().get(task.name, 0) < SLOW_SECONDS
