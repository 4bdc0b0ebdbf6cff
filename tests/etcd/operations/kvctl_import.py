#!/usr/bin/env python3
"""Runs `kvctl import` from a real etcd to Nezha, and from there to a second Nezha.

Keys, values and leases must arrive, and watches from revisions of the source must be canceled. To change a store during an import,
the test delays the connection to the source at a known point.
"""

import argparse
import contextlib
import json
import pathlib
import socket
import subprocess
import sys
import threading
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))

from servers import ROOT, TIMEOUT, Etcd, Nezha, find_etcd, start

BUMP = 1_000_000_000
# The relay pauses when the source sends this text.
MARKER = "pause here"
# More keys than the first page has.
KEYS = 300


class SmallNezha(Nezha):
    """Refuses the usual transactions of an import."""

    options = ("--max-txn-ops=50", "--value-bytes-max=64KiB")


def expect(found, expected):
    assert found == expected, f"expected {str(expected)[:1000]}, found {str(found)[:1000]}"


def put(server, key, value="", lease=0):
    expect(server.call("kv/put", {"key": key, "value": value, "lease": lease})["http_status"], 200)


def delete(server, key, range_end=""):
    server.call("kv/deleterange", {"key": key, "range_end": range_end})


def rows(server, key="\0", range_end="\0"):
    pairs = server.call("kv/range", {"key": key, "range_end": range_end}).get("kvs", [])
    return [(pair["key"], pair.get("value"), pair.get("lease")) for pair in pairs]


def ttl(server, lease):
    return int(server.call("lease/timetolive", {"ID": lease}).get("TTL", 0))


@contextlib.contextmanager
def relay(server, action):
    """Yields an address that forwards one connection to `server`. Runs `action` before it forwards the first response with MARKER."""

    def copy(sender, receiver, action):
        with contextlib.suppress(OSError):
            tail = b""
            while data := sender.recv(1 << 16):
                if action and MARKER.encode() in tail + data:
                    action()
                    action = None
                tail = data[-len(MARKER) :]
                receiver.sendall(data)
            receiver.shutdown(socket.SHUT_WR)

    def serve():
        with listener.accept()[0] as client, socket.create_connection(("127.0.0.1", server.client_ports[0])) as upstream:
            for each in (client, upstream):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=copy, args=(client, upstream, None), daemon=True).start()
            copy(upstream, client, action)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def check(kvctl, etcd, nezha, second):
    def run(source, target, *arguments, code=0, error=""):
        command = [kvctl, "--endpoints", target.endpoint(0), "import", "--source", source, "-w", "json", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == code and error in done.stderr, done
        return json.loads(done.stdout or "null")

    def run_with(action, **expected):
        """Imports again, and runs `action` after the first page was written."""
        delete(nezha, "\0", "\0")
        with relay(etcd, action) as address:
            return run(address, nezha, **expected)

    # An empty source also raises the revision.
    expect(run(etcd.endpoint(0), nezha)["revision"], 1 + BUMP)

    for lease in (7, 8, 9):
        etcd.call("lease/grant", {"ID": lease, "TTL": 600})
    for first in range(0, KEYS, 100):
        puts = [{"request_put": {"key": f"a/{n:03}", "value": str(n)}} for n in range(first, first + 100)]
        etcd.call("kv/txn", {"success": puts})
    for key, lease in [("a/000", 7), ("a/001", 8), ("a/290", 8), ("a/291", 9)]:
        put(etcd, key, "leased", lease)
    put(etcd, "a/200", MARKER)
    put(etcd, "b/\0\xff", "x" * (1 << 20))
    revision = etcd.known["now"]

    imported = run(f"http://{etcd.endpoint(0)}", nezha)
    expect([imported[name] for name in ("keys", "leases", "expired_keys", "source_revision")], [KEYS + 1, 3, 0, revision])
    expect(rows(nezha), rows(etcd))
    assert 500 < ttl(nezha, 7) < 600 and imported["revision"] > revision + BUMP
    nezha.open("watch", [{"create_request": {"key": "a/000", "start_revision": revision + 1}}])
    expect([nezha.next("watch")["result"].get("compact_revision") for _ in range(2)], [None, str(revision + BUMP + 1)])
    run(etcd.endpoint(0), nezha, code=4, error="the target is not empty")

    run(nezha.endpoint(0), second, code=4, error="cannot write the key b/")
    delete(second, "\0", "\0")
    run(nezha.endpoint(0), second, "--prefix", "a/")
    expect(rows(second), rows(etcd, "a/", "a0"))

    def end_leases():
        # For the import, a revoked lease is the same as an expired one.
        nezha.call("lease/revoke", {"ID": 8})
        etcd.call("lease/revoke", {"ID": 9})

    expect(run_with(end_leases)["expired_keys"], 2)
    expect(len(rows(nezha)), KEYS + 1 - 3)

    def compact():
        put(etcd, "a/002")
        etcd.call("kv/compaction", {"revision": "now"})

    # With these keys, a third page follows the pause.
    etcd.call("kv/txn", {"success": [{"request_put": {"key": f"c/{n}"}} for n in range(100)]})
    run_with(compact, code=12, error="has compacted the revision")
    run_with(lambda: put(etcd, "a/002"), code=12, error="the key a/002 was written")
    run_with(lambda: delete(etcd, "a/002"), code=12, error="keys without a lease")
    run_with(lambda: delete(etcd, "a/000"), code=12, error="0 instead of 1 keys with the lease")
    run_with(lambda: delete(nezha, "a/003"), code=13, error="the target was changed")
    # Regression: the import missed a write to the target that preceded its own last write.
    run_with(lambda: put(nezha, "a/003"), code=13, error="the key a/003 was written")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kvd", default=ROOT / "target/release/kvd", help="program of Nezha [default: %(default)s]")
    parser.add_argument("--kvctl", default=ROOT / "target/release/kvctl", help="its client [default: %(default)s]")
    options = parser.parse_args()
    with start((Etcd, find_etcd()), (Nezha, options.kvd), (SmallNezha, options.kvd)) as servers:
        began = time.monotonic()
        check(options.kvctl, *servers)
    print(f"kvctl import: passed in {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    sys.exit(main())
