"""The connection to one member: its channel, its login and its streams. Nothing here retries."""

import dataclasses
import math
import os
import pathlib
import queue
import re
import threading
import time
from collections.abc import Callable

import grpc

from ._deadline import Deadline
from ._errors import Failure
from ._schema import AUTHENTICATE, PREPARE, Message, Method

CHANNEL_OPTIONS = [
    # By default, gRPC refuses responses above 4 MiB.
    ("grpc.max_receive_message_length", -1),
    # Pings detect a member that hangs or has lost power. Without them, a watch would wait forever.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
    # Despite its name, this is the connect timeout.
    ("grpc.min_reconnect_backoff_ms", 2000),
    # By default, gRPC waits for up to two minutes before it connects to a restarted member, and 30 s before it resolves a name again.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    # Otherwise, a new channel would reuse the connection that it is meant to replace.
    ("grpc.use_local_subchannel_pool", 1),
    # A write id must never be sent twice.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
]
# The token to send while authentication is off. Once it is enabled, members reject this token, which triggers a login.
# With no token at all, calls would silently run as the client certificate's user.
PLACEHOLDER_TOKEN = "none"
# Seconds for which writes reuse a log position. A member can resolve an outcome only if it remembers all writes since.
POSITION_LIFETIME = 0.5

Metadata = list[tuple[str, str | bytes]]


@dataclasses.dataclass(frozen=True)
class Tls:
    """The PEM files for TLS.

    `ca_file` verifies the members, and defaults to the public CAs that gRPC trusts. Set `cert_file` and `key_file` if
    the members require a client certificate.
    """

    ca_file: str | os.PathLike[str] | None = None
    cert_file: str | os.PathLike[str] | None = None
    key_file: str | os.PathLike[str] | None = None

    def __post_init__(self) -> None:
        if (self.cert_file is None) != (self.key_file is None):
            raise ValueError("a client certificate needs both cert_file and key_file")

    def _credentials(self) -> grpc.ChannelCredentials:
        files = (self.ca_file, self.key_file, self.cert_file)
        return grpc.ssl_channel_credentials(*(None if file is None else _read_pem(file) for file in files))


def _read_pem(file: str | os.PathLike[str]) -> bytes:
    """Returns only the ASCII of a PEM file, so that it may be UTF-16, or joined from files with byte order marks."""
    text = pathlib.Path(file).read_bytes().replace(b"\0", b"")
    # A block must start its line.
    return re.sub(rb"[\x80-\xff]+|(?<=-----)(?=-----BEGIN )", b"\n", text)


class Connection:
    """A connection to the member at `address`, which opens on first use. All threads share it, and its calls raise `Failure`.

    `login` is the request that fetches a token, and `cluster_id` returns the cluster that the member must belong to, or 0.
    """

    def __init__(self, address: str, tls: Tls | None, login: Message | None, cluster_id: Callable[[], int]) -> None:
        self.address = address
        # When the member last listed the cluster's members.
        self.listed_at = -math.inf
        self._cluster_id = cluster_id
        self._login = login
        self._login_lock = threading.Lock()
        self._token: str | None = None
        self._position: tuple[float, Message] | None = None
        if tls:
            self._channel = grpc.secure_channel(f"dns:///{address}", tls._credentials(), CHANNEL_OPTIONS)
        else:
            self._channel = grpc.insecure_channel(f"dns:///{address}", CHANNEL_OPTIONS)

    def close(self) -> None:
        """Cancels all calls. A connection that is merely dropped closes once its calls have finished."""
        self._channel.close()

    def call(self, method: Method, request: Message, deadline: Deadline, write_id: Message | None = None) -> Message:
        """Sends a request, and returns its response. With `write_id`, the call also fails if the leader changes."""
        return self._send(method, request, deadline, self._metadata(deadline), write_id)

    def open_stream(self, method: Method, request: Message, deadline: Deadline) -> tuple["Stream", Message]:
        """Sends a request, and returns the stream of its responses together with the first one."""
        # With `hasleader`, a member that is cut off from the cluster ends a watch instead of going quiet.
        metadata = [*self._metadata(deadline), ("hasleader", "true")]
        body = request.SerializeToString()
        try:
            stream = Stream(self, method, self._channel.unary_stream(method.path)(body, metadata=metadata), metadata)
        except (grpc.RpcError, ValueError) as error:
            raise self.failure(error, metadata) from None
        return stream, stream.read_before(deadline)

    def position(self, deadline: Deadline) -> Message:
        """Returns a recent response to Prepare, with the leader and log index that a write id needs."""
        position = self._position
        if position is None or time.monotonic() - position[0] > POSITION_LIFETIME:
            response = self.call(PREPARE, PREPARE.request(), deadline)
            position = self._position = time.monotonic(), response
        return position[1]

    def failure(self, error: Exception, metadata: Metadata) -> Failure:
        """Converts the error of a call that was sent with `metadata`, and forgets whatever the error makes doubtful."""
        # gRPC raises ValueError if another thread has just closed the channel.
        failure = Failure.of(error) if isinstance(error, grpc.RpcError) else Failure(grpc.StatusCode.CANCELLED, str(error))
        self._position = None
        if failure.reason == "INVALID_TOKEN" and ("token", self._token) in metadata:
            self._token = None
        return failure

    def _send(self, method: Method, request: Message, deadline: Deadline, metadata: Metadata, write_id: Message | None = None) -> Message:
        body = request.SerializeToString()
        try:
            send = self._channel.unary_unary(method.path)
            if write_id is None:
                response = send(body, deadline.share(), metadata)
            else:
                metadata = [*metadata, ("nezha-write-id-bin", write_id.SerializeToString())]
                response = self._wait_for_write(send.future(body, deadline.share(), metadata), write_id, deadline)
        except (grpc.RpcError, ValueError) as error:
            raise self.failure(error, metadata) from None
        return method.response.FromString(response)

    def _wait_for_write(self, call: grpc.Future, write_id: Message, deadline: Deadline) -> bytes:
        """Waits while the member follows the write's leader. A leader that is cut off would keep the call until its deadline."""
        try:
            while True:
                try:
                    return call.result(POSITION_LIFETIME)
                except grpc.FutureTimeoutError:
                    if not self._follows(write_id, deadline) and not call.done():
                        raise Failure(grpc.StatusCode.ABORTED, "the member has lost the leader that received the write") from None
        finally:
            call.cancel()

    def _follows(self, write_id: Message, deadline: Deadline) -> bool:
        try:
            header = self.position(deadline).header
        except Failure:
            # This failure must not reach the caller, which would conclude from it that the write was never proposed.
            return False
        return (header.term, header.leader_id) == (write_id.term, write_id.leader_id)

    def _metadata(self, deadline: Deadline) -> Metadata:
        metadata: Metadata = [("nezha-cluster-id", str(self._cluster_id()))]
        if self._login is None:
            return metadata
        return [*metadata, ("token", self._token or self._log_in(deadline, metadata))]

    def _log_in(self, deadline: Deadline, metadata: Metadata) -> str:
        """Returns a new token. Threads share one login, because checking a password is slow."""
        if not self._login_lock.acquire(timeout=deadline.share()):
            raise Failure(grpc.StatusCode.DEADLINE_EXCEEDED, "no response to the login")
        try:
            token = self._token or self._send(AUTHENTICATE, self._login, deadline, metadata).token
            self._token = token
        except Failure as failure:
            if failure.reason != "AUTH_DISABLED":
                raise
            token = self._token = PLACEHOLDER_TOKEN
        finally:
            self._login_lock.release()
        return token


class Stream:
    """The responses of a streaming call. The member sends them only as fast as they are read, and dropping the stream cancels it."""

    def __init__(self, connection: Connection, method: Method, call: grpc.Call, metadata: Metadata) -> None:
        self.connection = connection
        self._method, self._call, self._metadata = method, call, metadata
        self._received: queue.SimpleQueue[bytes | Exception] = queue.SimpleQueue()
        self._is_receiving = False

    def __del__(self) -> None:
        self.cancel()

    def cancel(self) -> None:
        """Ends the call, so that a waiting `read` fails."""
        self._call.cancel()

    def read(self, timeout: float | None) -> Message | None:
        """Returns the next response, or None after `timeout` seconds. Raises `Failure` if the stream has ended."""
        # gRPC can limit only the duration of a whole stream, so another thread does the waiting.
        if not self._is_receiving:
            self._is_receiving = True
            threading.Thread(target=_receive, args=(self._call, self._received), name="nezha-stream", daemon=True).start()
        try:
            received = self._received.get(timeout=timeout)
        except queue.Empty:
            return None
        self._is_receiving = False
        if isinstance(received, StopIteration):
            raise Failure(grpc.StatusCode.UNAVAILABLE, "the member closed the stream")
        if isinstance(received, Exception):
            raise self.connection.failure(received, self._metadata)
        return self._method.response.FromString(received)

    def read_before(self, deadline: Deadline) -> Message:
        """Like `read`, for a response that is due. Fails if the member takes more than its share of the time."""
        response = self.read(deadline.share())
        if response is None:
            self.cancel()
            raise Failure(grpc.StatusCode.DEADLINE_EXCEEDED, "no response in time")
        return response


def _receive(call: grpc.Call, received: queue.SimpleQueue[bytes | Exception]) -> None:
    try:
        received.put(next(call))
    except (grpc.RpcError, StopIteration, ValueError) as error:
        received.put(error)
