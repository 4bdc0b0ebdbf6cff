"""Clusters of etcd or Nezha that tests use through the JSON gateway."""

import base64
import contextlib
import http.client
import itertools
import json
import re
import socket
import tempfile
import time

import clusters
from clusters import Failed
from e2e.support import KVD, MEMORY, TIMEOUT, find_etcd

# Fields of type bytes in requests. Calls contain them as text with one character per byte.
BYTES = {"key", "range_end", "value", "name"}
# Numbers in requests that depend on earlier responses of the same server, such as now-2: see `Gateway.known`.
RELATIVE = re.compile(r"(now|member|lease)([+-]\d+)?")
REVISIONS = {"revision", "create_revision", "mod_revision", "compact_revision"}
# Number of revisions by which random calls may reach back.
PAST = 20


class Stream:
    """A call on its own HTTP/1.1 connection, for responses that arrive later or in several messages."""

    def __init__(self, port, path, text, headers=None):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        # Without `close`, etcd discards the requests that it has not read before its first response.
        head = f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {len(text)}\r\n"
        head += "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
        self.socket.sendall(f"{head}\r\n{text}".encode())
        self.response = http.client.HTTPResponse(self.socket)

    def next(self):
        """Returns the next chunk, or the whole body if it has no chunks. Clients decode each chunk as one message."""
        self.response.begin()
        if not self.response.chunked:
            return self.response.read()
        file = self.response.fp
        chunk = file.read(int(file.readline(), 16) + len("\r\n"))
        # etcd may send the line break after a message as a separate chunk.
        return self.next() if chunk == b"\n\r\n" else chunk

    def close(self):
        self.response.close()
        self.socket.close()


class Gateway:
    """Sends calls to the JSON gateway of one member. A call is a path and a body.

    Paths are relative to /v3/. A body is a message, the text of one, or None for a GET request.
    """

    def __init__(self, program, directory, node_count=1):
        super().__init__(program, directory, node_count)
        self.node = 0
        self.connection = http.client.HTTPConnection(self.endpoint(0), timeout=30)
        self.streams = {}
        # Has the token of the last login.
        self.headers = {}

    def stop(self):
        for connection in (self.connection, *self.streams.values()):
            connection.close()
        super().stop()

    def wait_ready(self, wait=30):
        # Revision that the responses count from.
        self.base = 0
        # Current revision, id of the member, and the last lease id in a response.
        self.known = {"now": 1, "member": 0, "lease": 0}
        for node in self.nodes:
            self.use(node, wait)

    def use(self, node, wait=30):
        """Sends further calls to this member. Waits until it is healthy, which requires a leader."""
        self.connection.close()
        self.node, self.connection = node, http.client.HTTPConnection(self.endpoint(node), timeout=30)
        end = time.monotonic() + wait
        while self.call("/health", None).get("health") != "true":
            if self.processes[node].poll() is not None or time.monotonic() > end:
                raise Failed(f"{self.store}: n{node + 1} has ended or is not ready after {wait} s\n{self.log_tails()}")
            time.sleep(0.05)

    def leader(self):
        """Returns the index of the leader. All members must run."""
        for node in itertools.islice(itertools.cycle(self.nodes), 100):
            self.use(node)
            status = self.call("maintenance/status", {})
            if status.get("leader") == status["header"]["member_id"]:
                return node
        raise Failed(f"{self.store} has no leader\n{self.log_tails()}")

    def call(self, path, body):
        self.send(path, body)
        return self.receive()

    def send(self, path, body):
        url = path if path.startswith("/") else f"/v3/{path}"
        text = body if body is None or isinstance(body, str) else json.dumps(self.encoded(body))
        try:
            self.connection.request("GET" if body is None else "POST", url, text, self.headers)
        except OSError:
            # `receive` then finds no request, and reports that there is no response.
            self.connection.close()

    def encoded(self, value, field=None):
        if isinstance(value, dict):
            return {name: self.encoded(each, name) for name, each in value.items()}
        if isinstance(value, list):
            return [self.encoded(each) for each in value]
        if field in BYTES:
            return base64.b64encode(value.encode("latin-1")).decode()
        if relative := RELATIVE.fullmatch(str(value)):
            return str(self.known[relative[1]] + int(relative[2] or 0))
        return value

    def receive(self):
        """Returns the message in a response, with the HTTP status as `http_status`."""
        try:
            response = self.connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            return {"no_response": f"{error!r}\n{self.log_tails()}"}
        # Each server has its own addresses.
        text = text.replace(self.endpoint(0), "CLIENT").replace(f"127.0.0.1:{self.peer_ports[0]}", "PEER")
        try:
            # A stream has a line for each message.
            messages = [json.loads(line, object_hook=self.rebased) for line in text.splitlines() or [""]]
            message = messages[0] if len(messages) == 1 else {"messages": messages}
        except ValueError:
            message = {"text": text}
        if "token" in message:
            self.headers = {"Authorization": message["token"]}
        header = message.get("header", {})
        if "revision" in header:
            self.known |= {"now": int(header["revision"]) + self.base, "member": int(header.get("member_id", 0))}
        self.known["lease"] = int(message.get("ID", self.known["lease"]))
        return {"http_status": response.status, **message}

    def open(self, path, requests):
        """Starts a call with several requests in the background. Disconnects the previous such call with this path."""
        self.close(path)
        text = "".join(json.dumps(self.encoded(request)) for request in requests)
        self.streams[path] = Stream(self.client_ports[self.node], path, text, self.headers)

    def close(self, path):
        if path in self.streams:
            self.streams.pop(path).close()

    def next(self, path):
        """Returns the next message of the call that `open` has started, with the HTTP status as `http_status`."""
        stream = self.streams[path]
        try:
            message = json.loads(stream.next(), object_hook=self.rebased)
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise Failed(f"{self.store}: no next message of {path}: {error!r}\n{self.log_tails()}") from None
        return {"http_status": stream.response.status, **message}

    def rebased(self, message):
        if self.base:
            message |= {name: str(int(message[name]) - self.base) for name in REVISIONS & message.keys()}
        return message

    def reset(self):
        """Deletes all keys and leases, and lets the revisions in responses count from here. Restarts a server that crashed."""
        if self.processes[0].poll() is not None:
            self.start()
        self.base = 0
        # Revisions such as now-7 must not reach 0, which has another meaning.
        for _ in range(self.known["now"], PAST + 1):
            self.call("kv/put", {"key": "a"})
        self.call("kv/deleterange", {"key": "\0", "range_end": "\0"})
        for lease in self.call("lease/leases", {}).get("leases", []):
            self.call("lease/revoke", lease)
        self.call("kv/compaction", {"revision": "now"})
        self.base = self.known["now"]


class Etcd(Gateway, clusters.Etcd):
    program = staticmethod(find_etcd)


class Nezha(Gateway, clusters.Nezha):
    program = staticmethod(lambda: KVD)


@contextlib.contextmanager
def started(kind, node_count=1):
    """Starts a cluster of a class, and stops it at the end. Keeps the data in memory if possible."""
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory, kind(kind.program(), f"{directory}/cluster", node_count) as cluster:
        yield cluster


def call_all(servers, path, body):
    """Sends a call to all servers in parallel, and returns their responses."""
    for server in servers:
        server.send(path, body)
    return [server.receive() for server in servers]
