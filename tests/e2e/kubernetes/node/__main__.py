"""Starts a Kubernetes cluster with one real node, runs a command on the node, and ends the cluster. Needs root.

The command finds kubectl and helm in PATH, and reaches pods and Services by address and by name. The node has the images
nezha:dev and nezha:next with the programs of NEZHA_BIN_DIR (default: target/release), a default storage class and an S3 server.
It does not enforce network policies. Three kvd processes store the state of Kubernetes. All files are in memory.

Usage: deploy/setup/python.sh -m e2e.kubernetes.node COMMAND ARGUMENT...
"""

import subprocess
import sys

from clusters import ROOT, run_script
from e2e.kubernetes.node import s3
from e2e.kubernetes.node.cluster import RealCluster
from e2e.kubernetes.node.isolation import is_isolated, run_isolated

LOGS = ROOT / "target/test/node"


def main():
    command = sys.argv[1:] or sys.exit(__doc__)
    if not is_isolated():
        sys.exit(run_isolated(["-m", __package__, *command]))
    cluster, code = RealCluster(), 1
    try:
        cluster.start()
        s3.start(cluster)
        code = subprocess.run(command, env=cluster.environment(), check=False).returncode
    finally:
        if code:
            cluster.save_logs(LOGS)
    sys.exit(code)


if __name__ == "__main__":
    run_script(main)
