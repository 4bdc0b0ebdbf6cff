"""Runs tests that others wrote for etcd against Nezha: those of the Rust crate etcd-client, and etcd's own end-to-end tests.

The lists in suites/ name the tests that pass. The run fails if a listed test fails, and also if an unlisted test passes: then add
it to its list. Except in `make test-all`, only a random part of the listed end-to-end tests runs. Needs root, because the tests use fixed
ports, and so each needs its own network namespace.

These tests fail, and are not listed:
  MaxStreams_ReachLimit       expect that watches of other clients block the JSON gateway; Nezha limits each connection
  Alarm                       expects NOSPACE at --quota-backend-bytes; in Nezha, the disk is the limit
  Metrics, CipherSuitesValid  expect the metrics and the version of etcd 3.4.23
  MissiongLeaderKey           expect the order of JSON fields of etcd 3.4
  GetFormat                   expects etcd's ids of the cluster and the member
  Migrate                     needs the v2 API
"""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import random
import re
import subprocess
import tempfile

import pytest

import clusters
from clusters import ROOT
from e2e.servers import Nezha, started
from e2e.support import GO, GOPATH, IS_COMPLETE, KVD, MEMORY, SEED, etcd_tool, output

pytestmark = pytest.mark.needs("root", "etcd", "go")

HERE = pathlib.Path(__file__).resolve().parent
TARGET = ROOT / "target/test/suites"
E2E = GOPATH / "src/go.etcd.io/etcd/tests/e2e"
# Tests of the etcd v3 API.
SELECTED = "^Test(Ctl)?V3"
# These pass even if the server does not support the call.
MEANINGLESS = "Timeout$|Version|EndpointStatus"
# These tests allow etcdctl only one second for a step, so that a busy machine can fail them. They have
# several attempts.
TIMED, ATTEMPTS = "Lock|Elect", 3
# Number of end-to-end tests outside of `make test-all`.
DRAWN = 50
# Tests of etcd-client that run only in `make test-all`. This one waits 28 s for tokens to expire.
SLOW = ["test_auth_refresh_token"]
# Tests that run at the same time. Most of them wait.
WORKERS = 4
TEST_TIMEOUT = 90
CLONE_NEWNET = 0x40000000


class OnEtcdPort(Nezha):
    """A server that also listens on etcd's port, and whose tokens expire soon, as the tests of etcd-client expect."""

    options = ("--listen-etcd", "--auth-token-ttl=2")


def build_client():
    """Compiles the tests of etcd-client, in the version that this workspace uses. Returns the test programs."""
    host = output("rustc", "--print=host-tuple").strip()
    metadata = output("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}", cwd=ROOT)
    [manifest] = [each["manifest_path"] for each in json.loads(metadata)["packages"] if each["name"] == "etcd-client"]
    command = ["cargo", "test", "--locked", "--no-run", f"--manifest-path={manifest}", f"--target-dir={TARGET}"]
    command += ["--test=client", "--test=namespace", "--message-format=json-render-diagnostics"]
    environment = os.environ | {"CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_INCREMENTAL": "0"}
    messages = map(json.loads, output(*command, cwd=ROOT, env=environment, timeout=None).splitlines())
    return [message["executable"] for message in messages if message.get("executable")]


def build_e2e():
    """Compiles etcd's end-to-end tests. Returns the test program."""
    program = TARGET / "etcd-e2e"
    subprocess.run(["go", "test", "-c", "-o", program], cwd=E2E, env=os.environ | GO, check=True)
    return program


def isolate():
    """Gives this thread and its child processes their own loopback interface."""
    if clusters.LIBC.unshare(CLONE_NEWNET) != 0:
        raise PermissionError("cannot create a network namespace: run this test as root")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def run_test(*words, **options):
    """Runs a test program for up to TEST_TIMEOUT seconds. Returns its output."""
    command = ["timeout", "--signal=KILL", str(TEST_TIMEOUT), *words]
    return subprocess.run(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", check=False, **options
    ).stdout


@contextlib.contextmanager
def directory_of_programs():
    """Creates a temporary directory with the programs that the end-to-end tests start: etcd, which is Nezha, and etcdctl."""
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory:
        os.symlink(etcd_tool("etcdctl"), f"{directory}/etcdctl")
        os.symlink(HERE / "suites/etcd", f"{directory}/etcd")
        yield directory


def run_client(programs, skipped):
    """Runs the tests of etcd-client. Returns for each test whether it passed, and the output."""
    with started(OnEtcdPort) as server:
        server.add_user("root", "rootpwd")
        text = "".join(run_test(program, "--exact", *(f"--skip={name}" for name in skipped)) for program in programs)
    return {name: (result == "ok", text) for name, result in re.findall(r"^test (\w+) \.\.\. (ok|FAILED)$", text, re.MULTILINE)}


def run_e2e(program, directory, test):
    """Runs an end-to-end test. Returns whether it passed, and its output."""
    # The servers of the test end with their process namespace.
    command = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", program, f"-bin-dir={directory}", "-test.v"]
    for _ in range(ATTEMPTS if re.search(TIMED, test) else 1):
        with tempfile.TemporaryDirectory(dir=directory) as data:
            text = run_test(*command, f"-test.run=^{test}$", cwd=E2E, env=os.environ | {"TMPDIR": data, "KVD": str(KVD)})
        if f"--- PASS: {test} " in text:
            return True, text
    return False, text


def listed(suite):
    return (HERE / f"suites/{suite}.txt").read_text().split()


def compare(suite, results, expected):
    """Compares the results of a suite with the tests that must pass, and prints the differences."""
    passed = {test for test, (passed, _) in results.items() if passed}
    for test in sorted(expected - passed):
        _, text = results.get(test, (False, "there is no result"))
        print(f"{test} failed:\n{text}")
    for test in sorted(passed - expected):
        print(f"{test} passes now: add it to {HERE.relative_to(ROOT)}/suites/{suite}.txt")
    print(f"{suite}: {len(passed)} of {len(results)} tests pass, {len(expected)} are expected to", flush=True)
    assert passed == expected


def test_etcd_client():
    skipped = [] if IS_COMPLETE else SLOW
    with concurrent.futures.ThreadPoolExecutor(1, initializer=isolate) as worker:
        results = worker.submit(run_client, build_client(), skipped).result()
    compare("etcd-client", results, set(listed("etcd-client")) - set(skipped))


def test_etcd_e2e():
    program, expected = build_e2e(), listed("etcd-e2e")
    if IS_COMPLETE:
        names = [name for name in output(program, f"-test.list={SELECTED}").split() if not re.search(MEANINGLESS, name)]
    else:
        names = expected = random.Random(SEED).sample(expected, DRAWN)
    with directory_of_programs() as programs, concurrent.futures.ThreadPoolExecutor(WORKERS, initializer=isolate) as workers:
        results = dict(zip(names, workers.map(lambda name: run_e2e(program, programs, name), names)))
    compare("etcd-e2e", results, set(expected))
