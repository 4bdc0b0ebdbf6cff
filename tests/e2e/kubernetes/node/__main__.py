#!/usr/bin/env python3
"""Starts a Kubernetes cluster with one real node, runs a command on the node, and ends the cluster. Needs root.

The command finds kubectl and helm in PATH, and reaches pods and Services by address and by name. The node has the images
nezha:dev and nezha:next with the programs of NEZHA_BIN_DIR (default: target/release), a default storage class and an S3 server.
It does not enforce network policies. Three kvd processes store the state of Kubernetes. All files are in memory.
"""

import argparse
import pathlib
import subprocess
import sys

sys.dont_write_bytecode = True
sys.path[0] = str(pathlib.Path(__file__).resolve().parents[1])

from client import ROOT, run_script
from node import s3
from node.cluster import RealCluster
from node.isolation import is_isolated, run_isolated

LOGS = ROOT / "target/test/node"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", nargs="+", help="the command and its arguments, after --")
    command = parser.parse_args().command
    if not is_isolated():
        sys.exit(run_isolated(sys.argv[1:]))
    cluster, code = RealCluster(), 1
    try:
        cluster.start()
        s3.start(cluster)
        code = subprocess.run(command, env=cluster.environment()).returncode
    finally:
        if code:
            cluster.save_logs(LOGS)
    sys.exit(code)


if __name__ == "__main__":
    run_script(main)
