#!/usr/bin/env python3
"""Checks metrics, alert rules and dashboard with Prometheus and promtool from Debian.

Starts a local cluster, loads it, and lets Prometheus scrape it. Each query of the dashboard, and each expression of the
rules without its threshold, must then return a value. Usage: test.py [DIRECTORY OF kvd AND kvctl]
"""

import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

HERE = pathlib.Path(__file__).resolve().parent
PROGRAMS = pathlib.Path(sys.argv[1] if len(sys.argv) > 1 else HERE.parents[1] / "target/release").resolve()
CLIENT_PORT, PEER_PORT, PROMETHEUS_PORT = 27379, 27479, 27590
ENDPOINTS = [f"127.0.0.1:{CLIENT_PORT + node}" for node in range(3)]
LOAD_SECONDS = 20


def read(url):
    with urllib.request.urlopen(url, timeout=10) as response:
        return response.read().decode()


def wait(what, check):
    deadline = time.monotonic() + 60
    while True:
        try:
            return check()
        except OSError as error:
            if time.monotonic() > deadline:
                sys.exit(f"timeout: {what}: {error}")
            time.sleep(0.2)


def promtool(*words, text=None):
    done = subprocess.run(["promtool", *words], input=text, text=True, capture_output=True)
    if done.returncode != 0:
        sys.exit(f"promtool {' '.join(map(str, words))}: {done.stdout}{done.stderr}")


# The cluster of this test has no certificates.
NEEDS_TLS = "alert NezhaCertificateExpires"


def queries():
    """Returns the queries of the dashboard and of the rules, by name."""
    found = {}
    for panel in json.loads((HERE / "dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            found[f"panel '{panel['title']}' {target['refId']}"] = target["expr"]
    rules = (HERE / "rules.yml").read_text()
    for name, rule in re.findall(r"- alert: (\w+)\n\s+expr: (.*?)\n\s+(?:for|labels):", rules, re.DOTALL):
        expression = " ".join(rule.removeprefix(">-").split())
        found[f"alert {name}"] = re.sub(r" (==|[<>]) [0-9.]+$", "", expression)
    return found


def result(query):
    url = f"http://127.0.0.1:{PROMETHEUS_PORT}/api/v1/query?query={urllib.parse.quote(query)}"
    return json.loads(read(url))["data"]["result"]


def scrape(directory):
    """Runs Prometheus while clients write and read."""
    config = (HERE / "prometheus.yml").read_text().replace("scrape_interval: 5s", "scrape_interval: 1s")
    config = re.sub(r"targets: .*", f"targets: {json.dumps(ENDPOINTS)}", config)
    (directory / "prometheus.yml").write_text(config)
    (directory / "rules.yml").write_text((HERE / "rules.yml").read_text())
    with open(directory / "prometheus.log", "w") as log:
        command = [
            "prometheus",
            f"--config.file={directory}/prometheus.yml",
            f"--storage.tsdb.path={directory}/data",
            f"--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}",
        ]
        prometheus = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        wait("Prometheus", lambda: read(f"http://127.0.0.1:{PROMETHEUS_PORT}/-/ready"))
        for phase, seconds in (("--load", 0), ("--run", LOAD_SECONDS)):
            subprocess.run(
                [PROGRAMS / "kvctl", "bench", "ycsb", phase, "--workload", "a", "--threads", "8"]
                + ["-p", "recordcount=2000", "-p", "operationcount=0", "-p", f"maxexecutiontime={seconds}"],
                env={**os.environ, "KVCTL_ENDPOINTS": ",".join(ENDPOINTS)},
                stdout=subprocess.DEVNULL,
                check=True,
            )
        found = {name: query for name, query in queries().items() if name != NEEDS_TLS}
        missing = [f"{name}: {query}" for name, query in found.items() if not result(query)]
        if missing:
            sys.exit("no result for\n  " + "\n  ".join(missing))
        print(f"{len(found)} queries of the dashboard and the rules return values")
        health = [value["value"][1] for value in result('up{job="nezha"}')]
        if health != ["1"] * len(ENDPOINTS):
            sys.exit(f"Prometheus cannot scrape all members: {health}")
    finally:
        prometheus.terminate()
        prometheus.wait()


def main():
    promtool("check", "rules", HERE / "rules.yml")
    promtool("test", "rules", HERE / "rules_test.yml")
    with tempfile.TemporaryDirectory() as directory:
        directory = pathlib.Path(directory)
        ports = ["--client-port", str(CLIENT_PORT), "--peer-port", str(PEER_PORT)]
        cluster = subprocess.Popen(
            [PROGRAMS / "kvd", "local", "--data-dir", directory / "cluster", *ports], stdout=subprocess.DEVNULL
        )
        try:
            for endpoint in ENDPOINTS:
                wait(f"{endpoint} to serve", lambda: read(f"http://{endpoint}/readyz"))
                promtool("check", "metrics", text=read(f"http://{endpoint}/metrics"))
            scrape(directory)
        finally:
            cluster.send_signal(signal.SIGTERM)
            cluster.wait()


if __name__ == "__main__":
    main()
