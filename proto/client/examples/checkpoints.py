"""Stores checkpoints through the gRPC API nezha.v1. Use it as the model for a program in any language.

Usage: checkpoints.py HOST:PORT,HOST:PORT,...
docs/using/grpc.md shows how to generate the package `nezha`.
"""

import collections
import itertools
import logging
import secrets
import sys
import time

import grpc
from google.rpc import error_details_pb2
from grpc_status import rpc_status
from nezha.etcd import rpc_pb2 as etcd
from nezha.v1 import kv_pb2, kv_pb2_grpc, outcome_pb2, outcome_pb2_grpc, watch_pb2_grpc

# Seconds for one call, and for all attempts together. Raise them if a value needs longer on your network.
CALL_TIMEOUT = 20
RETRY_TIMEOUT = 60
RETRY_DELAY = 0.1

CHANNEL_OPTIONS = [
    # By default, gRPC refuses responses above 4 MiB.
    ("grpc.max_receive_message_length", -1),
    # Pings detect a member that hangs. Without them, a watch would wait forever.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
    # By default, gRPC waits for up to two minutes before it connects to a restarted member.
    ("grpc.max_reconnect_backoff_ms", 1000),
]


def main(endpoints):
    client = Client(endpoints)

    # The cluster deletes the keys of this lease after an hour.
    lease = client.grant_lease(seconds=3600)
    weights = secrets.token_bytes(16 << 20)
    revision = client.put(b"checkpoints/1", weights, lease)
    print("size:", client.get(b"checkpoints/1", keys_only=True).metadata.value_bytes)
    print("read back:", client.get(b"checkpoints/1").value == weights)

    # Publishes the checkpoint, unless it has expired or was overwritten.
    unchanged = etcd.Compare(key=b"checkpoints/1", target="MOD", result="EQUAL", mod_revision=revision)
    publish = etcd.PutRequest(key=b"checkpoints/latest", value=b"1", lease=lease)
    result = client.txn(compare=[unchanged], success=[etcd.RequestOp(request_put=publish)])
    print("published:", result.succeeded)

    for event in itertools.islice(client.watch(b"checkpoints/", revision), 2):
        print("changed:", event.kv.key.decode())

    try:
        client.put(b"checkpoints/2", weights + b"!", lease)
    except grpc.RpcError as error:
        print("refused:", reason(error))


class Member:
    """The connection to one member."""

    def __init__(self, endpoint):
        self.channel = grpc.insecure_channel(endpoint, CHANNEL_OPTIONS)
        self.kv = kv_pb2_grpc.KvServiceStub(self.channel)
        self.outcomes = outcome_pb2_grpc.OutcomeServiceStub(self.channel)
        self.watches = watch_pb2_grpc.WatchServiceStub(self.channel)

    def send_write(self, method, request, write_id):
        """Sends a write with its id, and returns the encoded response."""
        call = self.channel.unary_unary(method)
        metadata = [("nezha-write-id-bin", write_id.SerializeToString())]
        return call(request.SerializeToString(), CALL_TIMEOUT, metadata)


class Client:
    """Calls one member until it fails, and then the next one. Each thread needs its own client."""

    def __init__(self, endpoints):
        self.members = collections.deque(Member(endpoint) for endpoint in endpoints)
        self.id = secrets.randbits(64)
        self.sequence = itertools.count(1)

    def get(self, key, keys_only=False):
        """Reads a key. The response has the fields `found`, `value` and `metadata`."""
        request = kv_pb2.GetRequest(key=key, keys_only=keys_only)
        return self.retry(lambda member: member.kv.Get(request, CALL_TIMEOUT))

    def put(self, key, value, lease=0):
        """Writes a key, and returns the revision of the write."""
        request = kv_pb2.PutRequest(key=key, value=value, lease=lease)
        response = self.write_once("/nezha.v1.KvService/Put", request)
        return kv_pb2.PutResponse.FromString(response).mod_revision

    def grant_lease(self, seconds):
        """Creates a lease with a time to live, and returns its id."""
        request = etcd.LeaseGrantRequest(TTL=seconds)
        response = self.write_once("/nezha.v1.LeaseService/Grant", request)
        return etcd.LeaseGrantResponse.FromString(response).ID

    def txn(self, compare, success):
        """Runs the operations `success` atomically if all comparisons are true."""
        request = etcd.TxnRequest(compare=compare, success=success)
        response = self.write_once("/nezha.v1.TxnService/Txn", request)
        return etcd.TxnResponse.FromString(response)

    def watch(self, prefix, revision):
        """Yields each change of the keys with a prefix once and in order. Starts at `revision`, which must exceed 0."""
        create = etcd.WatchCreateRequest(
            key=prefix, range_end=prefix_end(prefix), start_revision=revision, progress_notify=True
        )
        while True:
            requests = iter([etcd.WatchRequest(create_request=create)])
            # With this metadata, a member ends the stream if it is cut off from the leader.
            stream = self.members[0].watches.Watch(requests, metadata=[("hasleader", "true")])
            try:
                for response in stream:
                    if response.canceled:
                        raise RuntimeError(f"watch canceled; read the keys again:\n{response}")
                    if response.events:
                        yield from response.events
                        create.start_revision = response.events[-1].kv.mod_revision + 1
                    elif not response.created:
                        # Progress notifications keep the start of an idle watch within the history.
                        create.start_revision = max(create.start_revision, response.header.revision + 1)
            except grpc.RpcError as error:
                self.fail_over(error)
            finally:
                stream.cancel()

    def write_once(self, method, request):
        """Makes a write take effect once, and returns its encoded response.

        A failed call may have taken effect. The next attempt therefore looks up its outcome first.
        If RETRY_TIMEOUT expires, the write takes effect once or never.
        """
        in_doubt = None

        def attempt(member):
            nonlocal in_doubt
            if in_doubt:
                outcome = member.outcomes.Resolve(in_doubt, CALL_TIMEOUT)
                if outcome.HasField("response"):
                    return outcome.response
                # The earlier attempt has changed nothing, and can no longer commit.
            in_doubt = self.prepare(member, method)
            return member.send_write(method, request, in_doubt.id)

        return self.retry(attempt)

    def prepare(self, member, method):
        """Creates a new write id, and returns the request that looks up its outcome."""
        position = member.outcomes.Prepare(outcome_pb2.PrepareRequest(), CALL_TIMEOUT)
        if not position.HasField("log_index"):
            raise RuntimeError("the cluster has no write ids yet: finish its upgrade")
        write_id = outcome_pb2.WriteId(
            client=self.id,
            sequence=next(self.sequence),
            term=position.header.term,
            leader_id=position.header.leader_id,
        )
        return outcome_pb2.ResolveRequest(id=write_id, method=method, after_index=position.log_index)

    def retry(self, attempt):
        """Calls `attempt` with one member after another, until it succeeds."""
        deadline = time.monotonic() + RETRY_TIMEOUT
        while True:
            try:
                return attempt(self.members[0])
            except grpc.RpcError as error:
                if time.monotonic() > deadline:
                    raise
                self.fail_over(error)

    def fail_over(self, error):
        """Switches to the next member. Raises the error if a member has refused the request permanently."""
        is_temporary = error.code().name in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")
        if reason(error) and not is_temporary:
            raise error
        logging.getLogger(__name__).info("call failed, retrying at the next member: %s", error.details())
        self.members.rotate(-1)
        time.sleep(RETRY_DELAY)


def reason(error):
    """Returns the reason of an error, as in docs/using/errors.md; None if the connection has failed."""
    info = error_details_pb2.ErrorInfo()
    if status := rpc_status.from_call(error):
        for detail in status.details:
            if detail.Unpack(info):
                return info.reason
    return None


def prefix_end(prefix):
    """Returns the first key after all keys with a prefix. One zero byte means that there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    logging.basicConfig(level=logging.INFO)
    main(sys.argv[1].split(","))
