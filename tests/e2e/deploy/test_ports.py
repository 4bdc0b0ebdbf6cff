"""Uses the image from outside: through the ports that compose.yaml publishes, and with and without IPv6."""

import errno
import json
import socket

import pytest

from clusters import wait_for
from e2e.deploy.docker import Cluster, docker, inspect
from e2e.support import KVCTL, TIMEOUT, output, run

pytestmark = [pytest.mark.needs("root", "docker", "nft"), pytest.mark.usefixtures("images")]

# images.sh builds it.
IMAGE = "nezha:test"
PROJECT, SUBNET, FIRST_PORT = "nezha-ports", "10.239.82.0/24", 18779
ADDRESSES = {f"n{node + 1}": f"127.0.0.1:{FIRST_PORT + node}" for node in range(3)}
# Processes of this group reach only loopback. Docker's proxy still reaches the containers, as with Docker Desktop.
GROUP = 65079
FIREWALL = f"""table inet {PROJECT} {{
    chain output {{ type filter hook output priority -300; meta skgid {GROUP} oifname != lo drop; }}
}}"""
CURL = ["curl", "--silent", "--show-error", "--fail", "--noproxy", "*"]
# A seccomp profile that gives the error of a kernel without IPv6.
IS_IPV6 = {"index": 0, "op": "SCMP_CMP_EQ", "value": socket.AF_INET6}
NO_IPV6 = {
    "defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [{"names": ["socket"], "args": [IS_IPV6], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.EAFNOSUPPORT}],
}


@pytest.fixture(scope="module")
def cluster():
    cluster = Cluster(PROJECT, IMAGE, SUBNET, FIRST_PORT)
    cluster.down()
    run("nft", "--file", "-", input=FIREWALL)
    try:
        cluster.compose("up", "--detach")
        cluster.wait_healthy()
        yield cluster
    finally:
        run("nft", "delete", "table", "inet", PROJECT)
        cluster.down()


def kvctl(*words):
    return output(KVCTL, "--endpoints", ",".join(ADDRESSES.values()), f"--timeout={TIMEOUT}s", *words, group=GROUP)


def test_a_second_benchmark_has_other_sizes(cluster):
    for records, size in [("200", "100"), ("100", "300")]:
        cluster.env |= {"YCSB_RECORDS": records, "YCSB_BYTES": size, "YCSB_THREADS": "2", "YCSB_SECONDS": "1"}
        cluster.compose("run", "--rm", "ycsb")


def test_the_host_needs_only_the_published_ports(cluster, tmp_path):
    direct = f"http://{cluster.address('n1', 'clients')}:7379/ui"
    assert 'href="//n2:7379/ui"' in output(*CURL, direct)
    assert run(*CURL, "--connect-timeout", "0.5", direct, group=GROUP, check=False).returncode, "the firewall has no effect"
    wait_for("a healthy status", lambda: json.loads(kvctl("status", "-w", "json"))["healthy"], TIMEOUT)
    kvctl("put", "before", "1")

    leader = cluster.leader()
    cluster.compose("kill", leader)
    kvctl("put", "after", "2")
    assert kvctl("get", "before") == "1"
    kvctl("backup", "save", tmp_path / "backup")
    for node in ADDRESSES.keys() - {leader}:
        page = output(*CURL, f"http://{ADDRESSES[node]}/ui", group=GROUP)
        assert "n2:7379" in page and 'href="//' not in page, "the page must list the members without unreachable links"


@pytest.mark.parametrize(
    "options, hosts",
    [
        (["--sysctl=net.ipv6.conf.lo.disable_ipv6=0", "--sysctl=net.ipv6.bindv6only=1"], ["127.0.0.1", "[::1]"]),
        (["--sysctl=net.ipv6.conf.all.disable_ipv6=1"], ["127.0.0.1"]),
        (["--security-opt=seccomp=no-ipv6.json"], ["127.0.0.1"]),
    ],
    ids=["bindv6only", "disabled", "not-in-the-kernel"],
)
def test_ipv6(options, hosts, tmp_path):
    (tmp_path / "no-ipv6.json").write_text(json.dumps(NO_IPV6))
    flags = ["--name=n1", "--initial-cluster=n1=127.0.0.1:7380", "--advertise-client=127.0.0.1:7379"]
    flags += ["--listen-metrics-urls=http://[::]:2381,http://0.0.0.0:2382"]
    container = docker("run", "--detach", "--network=none", *options, IMAGE, *flags, cwd=tmp_path)
    try:
        curl = ["nsenter", "--net", f"--target={inspect(container)['State']['Pid']}", *CURL]
        for address in ["127.0.0.1:2382", *(f"{host}:{port}" for host in hosts for port in (7379, 2381))]:
            wait_for(f"a response from {address}", lambda: run(*curl, f"http://{address}/livez"), TIMEOUT)
        assert run(*curl, "http://[::1]:2382/livez", check=False).returncode, "0.0.0.0 must not accept IPv6"
    finally:
        docker("rm", "--force", "--volumes", container)
