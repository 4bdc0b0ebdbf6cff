#!/usr/bin/env python3
"""Uses Nezha as a program for etcd does, with the client etcd3gw from PyPI, which calls the JSON gateway.

Concurrent workers increment one counter with compare-and-swap: no increment may be lost. Keys of a lease must exist until the
lease expires, and be deleted soon after. A watch must deliver past and new events, and a lock must have one owner at a time.
"""

import argparse
import concurrent.futures
import itertools
import subprocess
import sys
import threading
import time

from servers import ROOT, TIMEOUT, Nezha, start

PACKAGE = "etcd3gw==2.8.0"
WORKERS, INCREMENTS = 8, 50
# Seconds until a lease expires, and until its keys must then be deleted.
TTL, DELAY = 2, 10


def install():
    """Makes etcd3gw importable, and installs it on first use."""
    directory = ROOT / "target/test/python" / PACKAGE
    if not directory.exists():
        unfinished = directory.with_suffix(".unfinished")
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", "--upgrade"]
        subprocess.run([*command, "--root-user-action=ignore", "--target", unfinished, PACKAGE], check=True, timeout=300)
        unfinished.rename(directory)
    sys.path.append(str(directory))


def increment(client):
    """Adds 1 to the counter. Returns how often another worker was faster."""
    conflicts = 0
    while True:
        [value] = client.get("counter")
        if client.replace("counter", value, str(int(value) + 1)):
            return conflicts
        conflicts += 1


def count(connect):
    """Increments the counter with all workers at the same time. Returns a description of the result, and whether it is right."""
    connect().put("counter", "0")

    def work(_):
        client = connect()
        return sum(increment(client) for _ in range(INCREMENTS))

    with concurrent.futures.ThreadPoolExecutor(WORKERS) as workers:
        conflicts = sum(workers.map(work, range(WORKERS)))
    [value] = connect().get("counter")
    text = f"{WORKERS * INCREMENTS} increments with {conflicts} conflicts: counter is {int(value)}"
    return text, int(value) == WORKERS * INCREMENTS and conflicts > 0


def expire(connect):
    """Renews one of two leases until the other one expires. Returns a description of the result, and whether it is right."""
    client = connect()
    began = time.monotonic()
    renewed, abandoned = client.lease(TTL), client.lease(TTL)
    client.put("renewed", "1", renewed)
    client.put("abandoned", "1", abandoned)
    while client.get("abandoned") and time.monotonic() < began + TTL + DELAY:
        renewed.refresh()
        time.sleep(0.05)
    seconds = time.monotonic() - began
    found = [*client.get("renewed"), *client.get("abandoned")], renewed.keys(), abandoned.ttl()
    text = f"lease of {TTL} s expired after {seconds:.1f} s, renewed lease has the keys {found[1]}"
    return text, seconds >= TTL and found == ([b"1"], [b"renewed"], -1)


def watch(connect):
    """Watches the key of a lock, from before its first owner on. Returns a description of the result, and whether it is right."""
    client = connect()
    first, second = client.lock("job"), client.lock("job")
    start = int(client.status()["header"]["revision"]) + 1
    acquired = [first.acquire(), second.acquire()]
    events, cancel = client.watch(first.key, start_revision=start)
    # The iterator has no timeout.
    timer = threading.Timer(TIMEOUT, cancel)
    timer.start()
    try:
        acquired += [first.release(), second.acquire()]
        owners = [event["kv"].get("value", b"").decode() for event in itertools.islice(events, 3)]
    finally:
        timer.cancel()
        cancel()
    text = f"calls of two locks returned {acquired}, watch saw the owners {owners}"
    return text, acquired == [True, False, True, True] and owners == [first.uuid, "", second.uuid]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kvd", default=ROOT / "target/release/kvd", help="program of Nezha [default: %(default)s]")
    options = parser.parse_args()
    install()
    import etcd3gw

    with start((Nezha, options.kvd)) as [server]:
        host, port = server.endpoint(0).split(":")
        results = [check(lambda: etcd3gw.client(host, int(port), timeout=10)) for check in (count, expire, watch)]
    for text, right in results:
        print(text if right else f"WRONG: {text}")
    return int(not all(right for _, right in results))


if __name__ == "__main__":
    sys.exit(main())
