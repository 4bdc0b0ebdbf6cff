"""An S3 server on the node, for backups. docs/operating/kubernetes-recovery.md uses the same settings."""

import json
import socket
import urllib.request

from clusters import ROOT, wait_for
from e2e.kubernetes.node.cluster import ADDRESS

BUCKET = "backups"
PORT, FILER_PORT = 8333, 8888
VARIABLES = {
    "AWS_ACCESS_KEY_ID": "example",
    "AWS_SECRET_ACCESS_KEY": "example-secret",
    "AWS_ENDPOINT": f"http://{ADDRESS}:{PORT}",
    "AWS_ALLOW_HTTP": "true",
}


def start(cluster):
    """Starts SeaweedFS, and creates the bucket."""
    credentials = {"accessKey": VARIABLES["AWS_ACCESS_KEY_ID"], "secretKey": VARIABLES["AWS_SECRET_ACCESS_KEY"]}
    user = {"name": "backup", "credentials": [credentials], "actions": ["Read", "Write", "List"]}
    config = cluster.write("s3/users.json", json.dumps({"identities": [user]}))
    options = {"dir": config.parent, "ip": ADDRESS, "filer.port": FILER_PORT, "s3": True, "s3.port": PORT, "s3.config": config}
    options |= {"master.peers": "none", "master.volumeSizeLimitMB": 64, "volume.max": 100}
    cluster.spawn("s3", ROOT / "target/seaweedfs/bin/weed", options, ["server"])
    wait_for("the S3 server", lambda: cluster.check_running() or socket.create_connection((ADDRESS, PORT)), 180).close()
    urllib.request.urlopen(urllib.request.Request(f"http://{ADDRESS}:{FILER_PORT}/buckets/{BUCKET}/", method="POST")).close()
