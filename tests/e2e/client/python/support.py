"""What the tests of the Python client share."""

import contextlib
import signal

import pytest

import clusters
import nezha
from e2e.support import KVD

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


@contextlib.contextmanager
def refused(reason):
    with pytest.raises(nezha.Refused) as caught:
        yield caught
    assert caught.value.reason == reason, caught.value
