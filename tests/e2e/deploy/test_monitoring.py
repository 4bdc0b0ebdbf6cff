"""Checks metrics, alert rules and dashboard with real clusters, and with Prometheus and promtool from Debian.

Each scenario of alert_scenarios.py has its own cluster, and its alert must fire for exactly the expected members. Another cluster is
healthy and has a load: no alert may fire for it, and each query of the dashboard must return a value. Prometheus uses the rules
of rules.yml with one change: each `for` lasts only a few seconds.
"""

import concurrent.futures
import contextlib
import json
import re
import subprocess
import time
import urllib.parse
import urllib.request

import pytest

import clusters
from clusters import ROOT, wait_for
from e2e.deploy.alert_scenarios import SCENARIOS, Cluster
from e2e.support import KVCTL, background, equal, run

pytestmark = pytest.mark.needs("prometheus", "curl", "strace")

MONITORING = ROOT / "deploy/monitoring"
RULES = (MONITORING / "rules.yml").read_text()
# Three scrapes, so that a short state or one failed scrape does not count.
FOR_SECONDS = 12
# Seconds until a wait fails. Only matters for a failing test.
PATIENCE = 180


def read(url):
    with urllib.request.urlopen(url, timeout=60) as response:
        return response.read().decode()


def wait(what, observe, expected):
    """Waits until `observe()` returns the expected value."""
    wait_for(what, lambda: equal(observe(), expected, "result"), PATIENCE, 0.5)


class Prometheus:
    """Scrapes the members of all clusters, and evaluates the rules once a second."""

    def __init__(self, directory, port, endpoints):
        self.url = f"http://127.0.0.1:{port}"
        config = re.sub(r"evaluation_interval: \w+", "evaluation_interval: 1s", (MONITORING / "prometheus.yml").read_text())
        (directory / "prometheus.yml").write_text(re.sub(r"targets: .*", f"targets: {json.dumps(endpoints)}", config))
        (directory / "rules.yml").write_text(re.sub(r"(?m)^( +for:) \w+$", rf"\1 {FOR_SECONDS}s", RULES))
        options = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/prometheus", "--log.level=error"]
        command = ["prometheus", *options, f"--web.listen-address=127.0.0.1:{port}"]
        self.process = subprocess.Popen(command, preexec_fn=clusters.die_with_parent)

    def close(self):
        self.process.kill()
        self.process.wait()

    def query(self, query, at=""):
        """Returns the labels of each series in the result, now or at a Unix time."""
        response = json.loads(read(f"{self.url}/api/v1/query?query={urllib.parse.quote(query)}&time={at}"))
        return [series["metric"] for series in response["data"]["result"]]

    def instances(self, query, endpoints):
        return {labels["instance"] for labels in self.query(query)} & set(endpoints)


def play(scenario, cluster, prometheus):
    """Runs a scenario until its alert fires. Returns the seconds."""
    began, endpoints = time.monotonic(), cluster.endpoints()

    def firing():
        return prometheus.instances(f'ALERTS{{alertname="{scenario.alert}",alertstate="firing"}}', endpoints)

    wait("alerts before the fault", firing, set())
    with contextlib.closing(scenario.steps(cluster)) as steps:
        wait("members with the alert", firing, set(cluster.endpoints(next(steps))))
    cluster.stop()
    return time.monotonic() - began


def check_healthy(cluster, prometheus):
    """Loads and backs up a healthy cluster, and checks its metrics and the dashboard."""
    cluster.load(100, 1000)
    cluster.kvctl("--timeout=60s", "backup", "save", f"{cluster.directory}/backup.nzb")
    settings = ["-precordcount=100", "-pfieldcount=1", "-pfieldlength=1000", "-poperationcount=0"]
    settings.append(f"-pmaxexecutiontime={2 * FOR_SECONDS}")
    cluster.kvctl("bench", "ycsb", "--run", "--workload=a", "--threads=2", "--target=20", *settings)
    loaded_at = time.time()
    for endpoint in cluster.endpoints():
        run("promtool", "check", "metrics", input=read(f"http://{endpoint}/metrics"))
    cluster.kvctl("lease", "grant", "3600")
    wait("members that count the lease", lambda: len(prometheus.instances("nezha_leases == 1", cluster.endpoints())), 1)
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    panels = [panel for panel in panels if panel["type"] != "row"]
    assert all(panel["description"] and panel["datasource"]["uid"] == "${datasource}" for panel in panels)
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    by_method = [query for query in queries if "grpc_method" in query]
    for query in by_method:
        methods = {labels["grpc_method"] for labels in prometheus.query(query, loaded_at)}
        assert {"Put", "Get"} <= methods and "Txn" not in methods, f"{query} shows {methods}"
    others = set(queries) - set(by_method)
    wait("queries of the dashboard without a result", lambda: [query for query in others if not prometheus.query(query)], [])
    print(f"{len(queries)} queries of the dashboard return values", flush=True)


def play_all(directory, stack):
    """Runs all scenarios in parallel. Returns the failures."""
    sizes = [3, *(scenario.node_count for scenario in SCENARIOS)]
    ports = iter(clusters.free_ports(2 * sum(sizes) + 1))
    healthy, *faulty = everyone = [Cluster(directory / str(n), ports, size) for n, size in enumerate(sizes)]
    # With certificates, so that the rule about them has data. A busy machine must not make this cluster
    # unhealthy.
    healthy.options += ("--peer-auto-tls", "--election-timeout=5s")
    # The kernel kills a member when the thread that has started it ends, so the threads must outlive the
    # clusters.
    threads = stack.enter_context(concurrent.futures.ThreadPoolExecutor(len(everyone)))
    for cluster in everyone:
        stack.callback(cluster.stop)
    list(threads.map(Cluster.start, everyone))
    endpoints = {endpoint for cluster in everyone for endpoint in cluster.endpoints()}
    prometheus = Prometheus(directory, next(ports), sorted(endpoints))
    stack.callback(prometheus.close)
    # `increase` and `rate` need a sample from before the fault.
    wait("members without a sample", lambda: endpoints - prometheus.instances("etcd_server_has_leader == 1", endpoints), set())

    results = [threads.submit(play, scenario, cluster, prometheus) for scenario, cluster in zip(SCENARIOS, faulty)]
    stack.enter_context(background(KVCTL, f"--endpoints={healthy.endpoint(0)}", "backup", "run", directory / "backups"))
    check_healthy(healthy, prometheus)
    failures = []
    for scenario, cluster, result in zip(SCENARIOS, faulty, results):
        name = f"{scenario.alert} ({scenario.steps.__name__})"
        if error := result.exception():
            failures.append(f"{name}: {error!r}\n{cluster.log_tails()}")
        else:
            print(f"{name} fired after {result.result():.0f} s", flush=True)
    for labels in prometheus.query('count_over_time(ALERTS{alertstate="firing"}[1h])'):
        if labels["instance"] in healthy.endpoints():
            failures.append(f"{labels['alertname']} fired for {labels['instance']} of the healthy cluster\n{healthy.log_tails()}")
    return failures


def test_the_rules_are_valid_and_each_has_a_scenario():
    assert set(re.findall(r"alert: (\w+)", RULES)) == {scenario.alert for scenario in SCENARIOS}
    run("promtool", "check", "rules", MONITORING / "rules.yml")
    run("promtool", "test", "rules", ROOT / "tests/e2e/deploy/rules_test.yml")


def test_each_alert_fires_only_for_its_members(scratch):
    with contextlib.ExitStack() as stack:
        failures = play_all(scratch, stack)
    assert not failures, "\n".join(failures)
