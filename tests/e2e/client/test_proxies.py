"""kvctl and the Rust client work although no advertised client address leads to its member.

n1 advertises a port that never responds, n2 the address of another cluster, and n3 a name that does not resolve. The real client ports
stand for published ports, and one of them for a port forward. nginx sends each call to the next member.
"""

import json
import os
import signal
import socket

import pytest

import clusters
from clusters import wait_for
from e2e.servers import Nezha, started
from e2e.support import KVCTL, KVD, background, run

pytestmark = pytest.mark.needs("nginx")

NGINX = """daemon off; master_process off; pid pid; events {{ }}
http {{
    access_log off; client_max_body_size 0; grpc_read_timeout 1h; client_body_timeout 1h;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    upstream members {{ {servers} }}
    server {{ listen {address} http2; location / {{ grpc_pass members; }} }}
}}"""


class HiddenNezha(clusters.Nezha):
    program = staticmethod(lambda: KVD)
    options = ("--log-segment-bytes=8MiB",)
    advertised = ()

    def command(self, node):
        words = [*super().command(node), f"--advertise-client={self.advertised[node]}"]
        for real, advertised in zip(self.endpoints(), self.advertised):
            words = [word.replace(f"/{real}", f"/{advertised}") for word in words]
        return words


def kvctl(endpoints, command, *more, user="root", **options):
    return run(KVCTL, f"--endpoints={endpoints}", f"--user={user}", *command.split(), *more, variables={"KVCTL_PASSWORD": "secret"}, **options)


def result(endpoints, command, **options):
    return json.loads(kvctl(endpoints, f"{command} -w json", **options).stdout)


@pytest.fixture(scope="module")
def cluster():
    with socket.create_server(("127.0.0.1", 0)) as silent, started(Nezha) as other:
        HiddenNezha.advertised = (f"127.0.0.1:{silent.getsockname()[1]}", other.endpoint(0), "n3.invalid:7379")
        with started(HiddenNezha, 3) as cluster:
            cluster.add_user("root", "secret")
            cluster.add_user("guest", "secret")
            cluster.request(0, "/v3/auth/enable", {})
            # A snapshot then has several chunks.
            large = cluster.directory / "large"
            large.write_bytes(os.urandom(6 << 20))
            kvctl(cluster.endpoint(0), "put large --file", str(large))
            yield cluster
        assert other.call("kv/range", {"key": "a"})["header"]["revision"] == "1", "a write has reached the other cluster"


@pytest.fixture(scope="module")
def ways(cluster, tmp_path_factory):
    """The value of --endpoints for each way into the cluster."""
    folder, address = tmp_path_factory.mktemp("nginx"), f"127.0.0.1:{clusters.free_ports(1)[0]}"
    servers = " ".join(f"server {endpoint};" for endpoint in cluster.endpoints())
    (folder / "nginx.conf").write_text(NGINX.format(servers=servers, address=address))
    with background("nginx", "-p", folder, "-e", "stderr", "-c", "nginx.conf"):
        wait_for("nginx", lambda: kvctl(address, "health"))
        yield {"ports": ",".join(cluster.endpoints()), "forward": cluster.endpoint(2), "balancer": address}


@pytest.fixture(params=["ports", "forward", "balancer"])
def endpoints(request, ways):
    return ways[request.param]


def test_commands_reach_all_members(endpoints):
    status = wait_for("a healthy cluster", lambda: result(endpoints, "status"))
    assert [member["name"] for member in status["members"]] == ["n1", "n2", "n3"]
    assert sum(not member["via"] for member in status["members"]) == len(endpoints.split(","))
    assert len(wait_for("healthy members", lambda: result(endpoints, "health --cluster"))) == 3
    assert result(endpoints, "check replicas")["result"] == "equal"
    for command in ("pause", "resume"):
        kvctl(endpoints, f"gc {command} --cluster")
        paused = {member["name"]: member["paused"] for member in result(endpoints, "gc status --cluster")}
        assert paused == dict.fromkeys(["n1", "n2", "n3"], command == "pause")


def test_a_relayed_call_needs_its_permission(ways):
    outcomes = result(ways["forward"], "gc pause --cluster", user="guest", check=False)
    assert ["permission denied" in outcome["error"] for outcome in outcomes] == [True] * 3


def test_a_command_stays_with_one_member_behind_a_balancer(ways):
    scrub = kvctl(ways["balancer"], "scrub")
    assert "no corruption" in scrub.stdout and "add --cluster" in scrub.stderr


def test_a_backup_is_saved(endpoints, scratch):
    assert "starting again" not in kvctl(endpoints, "backup save", scratch / "backup").stderr
    kvctl(endpoints, "backup verify", scratch / "backup")


def test_a_continuous_backup_works_behind_a_balancer(ways, scratch):
    command = [KVCTL, f"--endpoints={ways['balancer']}", "--user=root", "backup", "run", scratch]
    with background(*command, env=os.environ | {"KVCTL_PASSWORD": "secret"}):
        wait_for("a snapshot", lambda: restorable_revisions(scratch))
        revision = result(ways["balancer"], "put key value")["revision"]
        wait_for("the put in the backup", lambda: revision in restorable_revisions(scratch))


def restorable_revisions(folder):
    return [period["to_revision"] for period in json.loads(run(KVCTL, "backup", "list", "-w", "json", folder).stdout)]


def test_a_killed_leader_is_reported_and_stops_no_write(cluster, ways):
    """The last test, because the member stays down."""
    wait_for("n1 as the leader", lambda: kvctl(ways["ports"], "leader transfer n1"))
    cluster.signal(0, signal.SIGKILL)
    for endpoints in ways.values():
        kvctl(endpoints, "--timeout 60s put key value")

        def problems():
            return [(problem["kind"], problem["member"]) for problem in result(endpoints, "status", check=False)["problems"]]

        wait_for("only n1 as a problem", lambda: [each for each in problems() if each[0] != "warning"] == [("unreachable", "n1")])
        assert "cannot reach n1" in kvctl(endpoints, "check replicas", check=False).stdout
