"""Runs all commands in the documentation about running a cluster, in the order of the text.

The test runs all `sh` blocks of a file in one shell, and stops at the first command that fails. The output of a block must
contain the lines of the `text` block that follows it, in the same order. A block `sh background` runs until the other
blocks of the file are done. The next block starts when the cluster is ready. A block `sh shell` opens the shell
that runs all later blocks. A block `python` is a program, which runs in the same shell.

The clusters of this test have their own data, ports, volumes and image: it never touches those of `make run` and `make up`.
"""

import os
import re
import signal
import subprocess
import threading
import time

from clusters import ROOT, Failed
from e2e.deploy.docker import published_ports
from e2e.support import KVD, PROGRAMS, PYTHON, expect

# The subsection of README.md that `make test` runs, because it needs no third-party program.
README_KVCTL = "README.md#kvctl"
# The only subsection of README.md that needs Docker.
README_CONTAINERS = "README.md#docker-compose"
# The files, or their sections, by what their commands need. Each one has its own shell.
GROUPS = {
    "first_steps": [README_KVCTL],
    "readme": ["README.md"],
    "grpc": ["docs/using/grpc.md"],
    "local": [
        "docs/using/quickstart.md#without-containers",
        "docs/using/files.md#with-kvctl",
        "docs/using/history.md",
        "docs/using/kvctl.md",
        "docs/using/watches.md",
        "docs/using/ycsb.md",
    ],
    "containers": [README_CONTAINERS, "docs/using/quickstart.md#with-containers", "docs/operating/failures.md"],
    "security": ["docs/operating/security.md"],
    "postgresql": ["docs/using/postgresql.md"],
    "kubernetes": ["docs/using/control-plane.md"],
    "pods": ["docs/operating/kubernetes.md"],
}
# The second page continues the first one, in the same shell.
CONTINUED = {
    "docs/operating/kubernetes.md": "docs/operating/kubernetes-recovery.md",
    "docs/using/control-plane.md": "docs/migration.md#kubernetes",
}
# tests/e2e/docs/test_round_trip.py runs these sections, together with clients.
ROUND_TRIP = [f"docs/migration.md#{name}" for name in ("try-it-on-one-machine", "from-etcd-to-nezha", "back-to-etcd", "patroni")]
# tests/e2e/client/python/test_fsspec.py runs this section, with the wheel.
WITH_WHEEL = ["docs/using/files.md#in-python"]
# These parts run with their own network. The values are the commands that isolate the shell.
# docs/using/control-plane.md has this command in its text.
ISOLATED = {
    "docs/operating/security.md": [ROOT / "tests/isolate.sh"],
    "docs/using/postgresql.md": [ROOT / "tests/e2e/postgresql/isolate.sh"],
    "docs/using/control-plane.md": [],
    "docs/operating/kubernetes.md": [PYTHON, "-m", "e2e.kubernetes.node"],
}
# `make build` keeps the existing programs. If a command fails, the shell prints the end of the logs.
ISOLATED_PREAMBLE = """make() { command make --old-file=build "$@"; }
trap 'tail -n 20 ${demo:+"$demo"/*.log "$demo"/*/*/kvd.log} </dev/null 2>/dev/null' EXIT
"""
# A new virtual environment, in which pip needs no network.
VIRTUAL_ENVIRONMENT = """python3 -m venv --clear --without-pip target/test/docs-venv && source target/test/docs-venv/bin/activate
pip() { PIP_NO_INDEX=1 PIP_FIND_LINKS=target/grpc-python/wheels target/grpc-python/bin/pip --python target/test/docs-venv "$@"; }
"""
# Commands for the preparations that a page describes in words, or in a part that has its own shell.
PREPARATIONS = {
    "README.md": 'export PATH="$PWD/target/release:$PATH"\n' + VIRTUAL_ENVIRONMENT,
    "docs/using/grpc.md": "source target/grpc-python/bin/activate\n",
}
# The settings of `make up` and of `make run` in this test.
PROJECT, SUBNET, IMAGE, PUBLISHED_PORT = "nezha-docs", "10.239.81.0/24", "nezha:docs", 18579
DATA_DIR, CLIENT_PORT, PEER_PORT = "target/test/docs-cluster", 18379, 18479
BACKUP = ROOT / "target/test/docs-backup"
# The commands of the documentation name the default settings.
REPLACEMENTS = {
    "nezha_": f"{PROJECT}_",
    "/srv/nezha-backup": str(BACKUP),
    "target/local-cluster": DATA_DIR,
}
SERVES = "The cluster is ready"
# Time limit for one file in seconds.
PATIENCE = 600
BASH = ["bash", "-euo", "pipefail"]
# `kill` waits for the end of the process. Users type slowly enough, but the next command of the test would
# reach a node that is about to end, and have an unknown outcome.
PREAMBLE = 'kill() { command kill "$@"; while command kill -0 "${@: -1}" 2>/dev/null; do sleep 0.05; done; }\n'
# Debian 12 has Compose only under the name docker-compose.
PREAMBLE += """docker() {
    if [ "$1" = compose ] && ! command docker compose version &>/dev/null; then docker-compose "${@:2}"; else command docker "$@"; fi
}
"""
BLOCK = re.compile(r"^```([a-z ]+)\n(.*?)^```\n", re.DOTALL | re.MULTILINE)
ENV = {
    **os.environ,
    "PATH": f"{ROOT}/target/protoc-gen-go/usr/bin:{os.environ['PATH']}",
    "DATA_DIR": str(ROOT / DATA_DIR),
    "CLIENT_PORT": str(CLIENT_PORT),
    "PEER_PORT": str(PEER_PORT),
    "KVCTL_ENDPOINTS": f"127.0.0.1:{CLIENT_PORT}",
    "COMPOSE_PROJECT_NAME": PROJECT,
    "NEZHA_PEERS_SUBNET": SUBNET,
    "NEZHA_IMAGE": IMAGE,
    **published_ports(PUBLISHED_PORT),
    "NEZHA_BACKUP": "",
    "BASE": "debian",
    "BINARIES": "target/release",
}


def blocks(text):
    """Returns the kind and commands of each block, and the lines that its output must contain."""
    found = []
    for kind, body in BLOCK.findall(text):
        if kind == "text":
            expect(found, "a block of output precedes the first command")
            found[-1][2].extend(body.splitlines())
        elif kind in ("sh", "sh background", "sh shell"):
            found.append((kind, body, []))
        elif kind == "python":
            found.append(("sh", f"python - <<'END'\n{body}END\n", []))
        else:
            raise Failed(f"unknown kind of block: {kind!r}")
    return found


def expect_lines(printed, lines, command):
    at = 0
    for line in lines:
        found = printed.find(line, at)
        expect(found >= 0, f"{command}\nexpected {line!r} in the output:\n{printed}")
        at = found + len(line)


class Background:
    """A command that runs in the background, in its own process group."""

    def __init__(self, command):
        self.log = ROOT / "target/cluster-test/background.log"
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(
                [*BASH, "-c", command], cwd=ROOT, env=ENV, stdout=log, stderr=log, start_new_session=True
            )
        end = time.monotonic() + PATIENCE
        while SERVES not in self.log.read_text():
            if self.process.poll() is not None or time.monotonic() > end:
                self.end()
                raise Failed(f"the cluster is not ready after: {command}{self.log.read_text()}")
            time.sleep(0.2)

    def end(self):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGINT)
            self.process.wait(60)


def sections_of(file):
    """Returns the text of each section by FILE#ANCHOR, and that of the introduction by FILE."""
    introduction, *rest = re.split(r"(?m)^## (.*)\n", (ROOT / file).read_text())
    sections = {f"{file}#{re.sub('[^a-z0-9 -]', '', title.lower()).replace(' ', '-')}": body for title, body in zip(rest[::2], rest[1::2])}
    return {file: introduction, **sections}


def readme_parts():
    """Returns the text of README_KVCTL and README_CONTAINERS, and by the name of the file all other text."""
    introduction, kvctl, rest = re.split(r"(?ms)^### kvctl\n(.*?)(?=^##)", (ROOT / "README.md").read_text())
    before, containers, after = re.split(r"(?ms)^### Docker Compose\n(.*?)(?=^##)", rest)
    # The introduction starts the local cluster.
    return {README_KVCTL: introduction + kvctl, README_CONTAINERS: containers, "README.md": introduction + before + after}


def original_text(part):
    """Returns the text of a file or section. Fails if no test runs the commands of another section of the file."""
    file = part.partition("#")[0]
    if file == "README.md":
        return readme_parts()[part]
    if part == file:
        return (ROOT / file).read_text()
    sections, tested = sections_of(file), [*GROUPS.values(), CONTINUED.values(), ROUND_TRIP, WITH_WHEEL]
    for name, body in sections.items():
        expect(not blocks(body) or any(name in parts for parts in tested), f"no group runs the commands of {name}")
    return sections[part]


def text_of(part):
    """Returns the text of a file or section and of its continuation, with the settings of this test."""
    text = original_text(part)
    if part in CONTINUED:
        text += original_text(CONTINUED[part])
    if part not in ISOLATED:
        port = PUBLISHED_PORT if part in GROUPS["containers"] else CLIENT_PORT
        addresses = {f"127.0.0.1:{7379 + node}": f"127.0.0.1:{port + node}" for node in range(3)}
        for default, own in (REPLACEMENTS | addresses).items():
            text = text.replace(default, own)
    if part == README_KVCTL:
        # `make test` does not wait for the optimized build. This is the command that `make run` runs after it.
        local = f"'{KVD}' local --nodes 3 --data-dir {DATA_DIR} --client-port {CLIENT_PORT} --peer-port {PEER_PORT}"
        text = text.replace("make run", local).replace("$PWD/target/release", str(PROGRAMS))
    return text


def run_blocks(file, steps, isolation):
    """Runs blocks in one shell, and prints the downtimes that they measure. `isolation` is None or as in ISOLATED."""
    commands, background = 0, None
    shell = subprocess.Popen(
        [*(isolation or []), *BASH],
        cwd=ROOT,
        env=ENV,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        bufsize=1,
        start_new_session=True,
    )
    watchdog = threading.Timer(PATIENCE, os.killpg, [shell.pid, signal.SIGKILL])
    watchdog.start()
    preamble = PREAMBLE + PREPARATIONS.get(file, "") + ("" if isolation is None else ISOLATED_PREAMBLE)
    shell.stdin.write(preamble)
    try:
        for number, (kind, body, expected) in enumerate(steps):
            if kind == "sh background":
                background = Background(body)
                continue
            if kind == "sh shell":
                shell.stdin.write(f"exec {body.strip()} {' '.join(BASH[1:])}\n{preamble}")
                continue
            mark = f"--- end of block {number} ---"
            # Without /dev/null, a command could read the following commands from stdin.
            shell.stdin.write(f"{{\n{body}}} </dev/null\necho '{mark}'\n")
            shell.stdin.flush()
            printed = ""
            for line in shell.stdout:
                # The mark may follow other output on the same line, because kvctl prints values without a
                # line break.
                printed += line.replace(mark, "")
                if mark in line:
                    break
            else:
                raise Failed(f"{file}: exit code {shell.wait()} of\n{body}{printed}")
            expect_lines(printed, expected, f"{file}: {body}")
            for line in re.findall(r"(?m)^downtime .*", printed):
                print(line, flush=True)
            commands += len([line for line in body.splitlines() if line.strip()])
    finally:
        watchdog.cancel()
        shell.stdin.close()
        shell.wait(60)
        if background:
            background.end()
    return commands
