"""Increments a counter with compare-and-swap, and prints its new value. Concurrent runs lose no increment.

Usage: pip install etcd3gw; python3 counter.py HOST:PORT
"""

import sys

import etcd3gw

host, port = sys.argv[1].rsplit(":", 1)
client = etcd3gw.client(host, int(port), timeout=30)
# Has no effect if the key exists.
client.create("counter", "0")
while True:
    [old] = client.get("counter")
    new = str(int(old) + 1)
    # Only a conflict is retried. After an exception, the write may have taken effect.
    if client.replace("counter", old, new):
        break
print(new)
