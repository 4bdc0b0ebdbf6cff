"""Starts kvd with the flags of etcd, for tests that start their servers themselves. Usage: kvd_with_etcd_flags.py KVD FLAG...

This script drops flags of etcd that no test depends on. kvd rejects all others that it does not have.
"""

import os
import re
import sys
import time
import urllib.request

RENAMED = {
    "--initial-cluster-token": "--cluster-token",
    "--listen-client-urls": "--listen-client",
    "--advertise-client-urls": "--advertise-client",
    "--listen-peer-urls": "--listen-peer",
    "--initial-advertise-peer-urls": "--advertise-peer",
}
IGNORED = r"--(snapshot-count=\d+|strict-reconfig-check=false|experimental-initial-corrupt-check)"
# The tests wait for these words in the output of a server.
READY = "enabled capabilities for version\npublished"


def convert(arguments):
    """Converts arguments of etcd to arguments of kvd."""
    # The value of a flag may be the next argument.
    for argument in re.sub(r"\n(?!--)", "=", "\n".join(arguments)).splitlines():
        flag, equals, value = argument.partition("=")
        if flag in RENAMED:
            # A second URL has the same port, but another scheme.
            value = value.split(",")[0]
        if flag in RENAMED or flag == "--initial-cluster":
            value = re.sub("https?://", "", value)
        if not re.fullmatch(IGNORED, argument):
            yield RENAMED.get(flag, flag) + equals + value


def report_ready(health):
    """Prints READY when the server accepts writes. Returns early if it ends."""
    server = os.getppid()
    while os.getppid() == server:
        try:
            urllib.request.urlopen(health, timeout=5).close()
        except OSError:
            time.sleep(0.02)
        else:
            print(READY, flush=True)
            return


def main():
    kvd, *arguments = sys.argv[1:]
    # etcd accepts the same flag twice.
    arguments = dict.fromkeys(convert(arguments))
    [port] = re.findall(r"^--listen-client=.*:(\d+)$", "\n".join(arguments), re.MULTILINE)
    # Without TLS. The tests use every fifth port for clients, and the two ports after it.
    monitoring = f"http://127.0.0.1:{int(port) + 3}"
    if os.fork() == 0:
        report_ready(f"{monitoring}/health")
    else:
        # The tests send signals to the process that they have started, so it must become the server.
        os.execv(kvd, [kvd, *arguments, f"--listen-metrics-urls={monitoring}"])


if __name__ == "__main__":
    main()
