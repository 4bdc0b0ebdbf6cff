#!/usr/bin/env python3
"""Runs etcd's Go client from Debian against Nezha and etcd, with authorities that are no host names, and with gzip."""

import argparse
import os
import subprocess
import sys

from servers import GO, ROOT, Etcd, Nezha, find_etcd, start

PROGRAM = ROOT / "target/test/go-client"
# Authorities of clientv3 3.5.0 and of etcdctl 3.4, and a compressor.
ARGUMENTS = [
    ["#initially=[http://10.0.0.1:2379]"],
    ["http://10.0.0.1:2379"],
    ["localhost", "gzip"],
]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kvd", default=ROOT / "target/release/kvd", help="program of Nezha [default: %(default)s]")
    options = parser.parse_args()
    command = ["go", "build", "-o", PROGRAM, ROOT / "tests/etcd/go_client/main.go"]
    subprocess.run(command, env=os.environ | GO, check=True)
    failed = 0
    with start((Etcd, find_etcd()), (Nezha, options.kvd)) as servers:
        for server in servers:
            for arguments in ARGUMENTS:
                done = subprocess.run([PROGRAM, server.endpoint(0), *arguments], capture_output=True, text=True, timeout=120)
                failed += done.returncode != 0
                result = done.stderr.strip() if done.returncode else "1,000 keys"
                print(f"{server.store} with {' '.join(arguments)}: {result}", flush=True)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
