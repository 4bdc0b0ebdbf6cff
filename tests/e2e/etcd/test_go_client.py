#!/usr/bin/env python3
"""Runs etcd's Go client from Debian against Nezha and etcd, with authorities that are no host names, and with gzip.

Then runs its watches, mutexes and elections against three members of Nezha, and kills two of them.
"""

import argparse
import os
import signal
import subprocess
import sys

from servers import GO, ROOT, Etcd, Nezha, find_etcd, start

# Authorities of clientv3 3.5.0 and of etcdctl 3.4, and a compressor.
ARGUMENTS = [
    ["#initially=[http://10.0.0.1:2379]"],
    ["http://10.0.0.1:2379"],
    ["localhost", "gzip"],
]


def build(name):
    """Compiles the Go program in a folder of go/. Returns its path."""
    program = ROOT / f"target/test/go_{name}"
    subprocess.run(["go", "build", "-o", program, ROOT / "tests/e2e/etcd/go" / name / "main.go"], env=os.environ | GO, check=True)
    return program


def run_watches(cluster):
    """Runs go_watches, and kills and starts the members that it names. Returns whether it failed."""
    program, endpoints, leader = build("watches"), cluster.endpoints(), cluster.leader()
    command = [program, *endpoints[leader:], *endpoints[:leader]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        for action, endpoint in map(str.split, process.stdout):
            if action == "kill":
                cluster.signal(endpoints.index(endpoint), signal.SIGKILL)
            else:
                cluster.execute(endpoints.index(endpoint))
            print("done", file=process.stdin, flush=True)
    if process.returncode:
        print(cluster.log_tails())
    return process.returncode != 0


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kvd", default=ROOT / "target/release/kvd", help="program of Nezha [default: %(default)s]")
    parser.add_argument("--against-etcd", action="store_true", help="use etcd instead of Nezha, to test this script")
    options = parser.parse_args()
    program = build("client")
    etcd = (Etcd, find_etcd())
    tested = etcd if options.against_etcd else (Nezha, options.kvd)
    failed = 0
    with start(etcd, tested) as servers:
        for server in servers:
            for arguments in ARGUMENTS:
                done = subprocess.run([program, server.endpoint(0), *arguments], capture_output=True, text=True, timeout=120)
                failed += done.returncode != 0
                result = done.stderr.strip() if done.returncode else "1,000 keys"
                print(f"{server.store} with {' '.join(arguments)}: {result}", flush=True)
    with start((*tested, 3)) as [cluster]:
        failed += run_watches(cluster)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
