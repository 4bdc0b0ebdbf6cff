"""What the tests of the Python client share."""

import contextlib
import signal

import grpc
import pytest

import clusters
import nezha
from e2e.support import KVD
from nezha._connection import Connection
from nezha._errors import Failure

MIB = 1 << 20
# The timeout of calls that must succeed, in seconds. It is long enough for an overloaded machine.
PATIENCE = 600


class Members(clusters.Nezha):
    program = staticmethod(lambda: KVD)

    def restart(self, node):
        self.signal(node, signal.SIGKILL)
        self.execute(node)
        self.wait_ready()

    def compact(self, revision):
        self.request(self.leader(), "/v3/kv/compaction", {"revision": revision, "physical": True}, timeout=PATIENCE)


def broken_connection():
    return Failure(grpc.StatusCode.UNAVAILABLE, "the test has broken the connection")


def intercept(monkeypatch, interceptor):
    """Passes all unary calls through `interceptor`, with the address, the method, and a function that sends the call."""
    call = Connection.call

    def intercepted(connection, method, *arguments):
        return interceptor(connection.address, method, lambda sent=method: call(connection, sent, *arguments))

    monkeypatch.setattr(Connection, "call", intercepted)


@contextlib.contextmanager
def refused(reason):
    with pytest.raises(nezha.Refused) as caught:
        yield caught
    assert caught.value.reason == reason, caught.value
