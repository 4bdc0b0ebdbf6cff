"""Functions of the tests for Docker, Compose and the containers of a cluster."""

import json
import os
import pathlib
import subprocess
import tempfile

from clusters import ROOT, Failed, wait_for
from e2e.support import expect, output, run

COMPOSE = ROOT / "deploy/compose.sh"
# Without these options, `down` does not remove the containers of the profiles.
EVERYTHING = [f"--profile={name}" for name in ("spare", "tools", "ycsb", "monitoring", "backup")]
MIB = 1 << 20


def docker(*words, **more):
    return output("docker", *words, **more)


def inspect(what):
    return json.loads(docker("inspect", what))[0]


def published_ports(first):
    """Returns the variables that make Compose publish the members on consecutive ports."""
    return {f"NEZHA_PORT_N{node + 1}": str(first + node) for node in range(4)}


class Disks:
    """A separate file system for each data volume, so that a test can fill it. Uses loop devices and needs root."""

    def __init__(self, directory, names, mib):
        self.files = {name: directory / f"{name}.disk" for name in names}
        self.devices, self.mib = {}, mib

    def make(self):
        self.remove()
        for name, file in self.files.items():
            with open(file, "wb") as image:
                image.truncate(self.mib * MIB)
            self.devices[name] = output("losetup", "--find", "--show", file)
            self.format(name)

    def format(self, name):
        run("mkfs.ext4", "-q", "-F", "-m", "0", self.devices[name])
        # Docker gives an empty volume the owner and the mode that its directory has in the image.
        with tempfile.TemporaryDirectory() as at:
            run("mount", self.devices[name], at)
            pathlib.Path(at, "lost+found").rmdir()
            run("umount", at)

    def remove(self):
        """Removes the disks, also those of an earlier run."""
        for file in self.files.values():
            if file.exists():
                for device in output("losetup", "--noheadings", "--output", "NAME", "--associated", file).split():
                    # The kernel detaches a mounted device after the last unmount.
                    run("losetup", "--detach", device)
                file.unlink()


class Cluster:
    """The containers of one Compose project."""

    def __init__(self, project, image, subnet, first_port, override=None):
        self.project = project
        self.env = {
            **os.environ,
            "COMPOSE_PROJECT_NAME": project,
            "NEZHA_IMAGE": image,
            "NEZHA_PEERS_SUBNET": subnet,
            **published_ports(first_port),
        }
        if override:
            self.env["COMPOSE_MORE"] = str(override)
        self.nodes = ["n1", "n2", "n3"]

    def compose(self, *words, image=None, check=True, timeout=180):
        env = {**self.env, "NEZHA_IMAGE": image} if image else self.env
        return run(COMPOSE, *words, env=env, check=check, timeout=timeout)

    def network(self, name):
        return f"{self.project}_{name}"

    def id(self, node):
        labels = {"project": self.project, "service": node, "oneoff": "False"}
        filters = [f"--filter=label=com.docker.compose.{label}={value}" for label, value in labels.items()]
        found = docker("ps", "--all", "--quiet", *filters).split()
        expect(len(found) == 1, f"{node} has {len(found)} containers")
        return found[0]

    def is_running(self, node):
        return inspect(self.id(node))["State"]["Status"] == "running"

    def endpoints(self, nodes=None):
        return ",".join(f"{node}:7379" for node in nodes or self.nodes)

    def kvctl(self, *words, check=True, timeout=60, via=None):
        """Runs kvctl in the container `via` (default: of any running node), with all nodes as endpoints."""
        via = via or next(node for node in self.nodes if self.is_running(node))
        kvctl = ["docker", "exec", self.id(via), "kvctl", "--endpoints", self.endpoints()]
        return run(*kvctl, *words, check=check, timeout=timeout)

    def status(self):
        return json.loads(self.kvctl("status", "-w", "json", check=False).stdout or "null")

    def leader(self):
        def find():
            status = self.status()
            leaders = [member["name"] for member in status["members"] if member["id"] == status["leader_id"]]
            return leaders and leaders[0]

        return wait_for("a leader", find, 30)

    def followers(self):
        leader = self.leader()
        return [node for node in self.nodes if node != leader]

    def wait_healthy(self, seconds=40):
        """Waits until every member has caught up and serves linearizable reads."""

        def healthy():
            status = self.status()
            if not status or not status["healthy"] or len(status["members"]) != len(self.nodes):
                raise Failed(status and status["summary"])
            # Clients continue to write, so that a small lag is normal.
            lagging = [member["name"] for member in status["members"] if (member["lag"] or 0) > 1000]
            expect(not lagging, f"lagging members: {lagging}")
            return self.kvctl("health", "--cluster", check=False).returncode == 0

        return wait_for("all members are healthy", healthy, seconds)

    def wait_docker_says(self, node, health, seconds):
        says = lambda: inspect(self.id(node))["State"]["Health"]["Status"]
        wait_for(f"Docker reports {node} as {health}", lambda: says() == health, seconds)

    def volume_path(self, node):
        return pathlib.Path(docker("volume", "inspect", self.network(node), "--format", "{{.Mountpoint}}"))

    def address(self, node, network):
        return inspect(self.id(node))["NetworkSettings"]["Networks"][self.network(network)]["IPAddress"]

    def disconnect(self, node, network):
        """Disconnects a node from a network. Returns its address for `connect`, because Docker would assign another one."""
        address = self.address(node, network)
        docker("network", "disconnect", self.network(network), self.id(node))
        return address

    def connect(self, node, network, address):
        aliases = ["--alias", node] + (["--alias", f"{node}.peers"] if network == "peers" else [])
        # Docker accepts an address only for a network with a configured subnet.
        chosen = ["--ip", address] if network == "peers" else []
        docker("network", "connect", *aliases, *chosen, self.network(network), self.id(node))

    def logs(self, node, lines=40):
        done = run("docker", "logs", "--tail", lines, self.id(node), check=False)
        return done.stdout + done.stderr

    def down(self):
        self.compose(*EVERYTHING, "down", "--volumes", "--remove-orphans", "--timeout", "20", check=False)


class Attendant:
    """The clients and the checker (`nezha-jepsen attend`), in a container on the clients' network."""

    def __init__(self, cluster, image, directory):
        self.name = f"{cluster.project}-attendant"
        program = ROOT / "target/debug/nezha-jepsen"
        members = ",".join(f"{node}={node}:7379" for node in cluster.nodes)
        # The image contains the libraries of this program, because both were built on the same Debian
        # release. The program runs as root to write into `directory`.
        self.process = subprocess.Popen(
            ["docker", "run", "--rm", "--interactive", "--name", self.name, "--network", cluster.network("clients"),
             "--env", "LD_LIBRARY_PATH=/usr/local/lib/nezha",
             "--no-healthcheck", "--user", "0", "--volume", f"{program}:/nezha-jepsen:ro",
             "--volume", f"{directory}:/found", "--entrypoint", "/nezha-jepsen", image,
             "attend", "--members", members, "--history", "/found/history.jsonl"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1,
        )  # fmt: skip

    def order(self, *words):
        try:
            self.process.stdin.write(" ".join(words) + "\n")
            self.process.stdin.flush()
            answer = self.process.stdout.readline()
        except BrokenPipeError:
            answer = ""
        expect(answer, f"the clients ended with exit code {self.process.poll()}; see their output above")
        return json.loads(answer)

    def end(self):
        if self.process.poll() is None:
            self.process.stdin.close()
            try:
                self.process.wait(30)
            except subprocess.TimeoutExpired:
                run("docker", "rm", "--force", self.name, check=False)
