"""Finds the members of a cluster, retries a call at one after another, and makes a retried write take effect once."""

import math
import os
import random
import re
import secrets
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from typing import TypeVar

import grpc

from ._connection import Connection, Tls
from ._deadline import Deadline
from ._errors import Error, Failure, OutcomeUnknown, Refused, Unavailable
from ._schema import MEMBER_LIST, RESOLVE, Message, Method

# Seconds for which a member that has failed is tried last.
PENALTY = 10
# Seconds after which a call refreshes the member list.
MEMBER_LIST_LIFETIME = 60
# Bounds of the random pause after all members have failed, in seconds. It doubles with each round.
BACKOFF_FIRST, BACKOFF_MAX = 0.02, 1.0
ENDPOINT = re.compile(r"(?:https?://)?([^/\s]+:\d{1,5})/?")

T = TypeVar("T")


class WriteIds(threading.local):
    """Numbers the writes of one thread.

    Resolving a write makes the leader refuse all earlier writes with the same client id. Each thread therefore has its
    own, so that it cannot cancel another thread's upload.
    """

    def __init__(self) -> None:
        self._client = secrets.randbits(64)
        self._sequence = 0

    def next(self, method: Method, position: Message) -> Message:
        """Returns the request that resolves a new write. Its field `id` is sent with the write."""
        self._sequence += 1
        write_id = {"client": self._client, "sequence": self._sequence, "term": position.header.term, "leader_id": position.header.leader_id}
        return RESOLVE.request(id=write_id, method=method.path, after_index=position.log_index)


class Cluster:
    """The members of one cluster, as far as the client knows them. Thread-safe."""

    def __init__(self, endpoints: Iterable[str], tls: Tls | None, login: Message | None) -> None:
        endpoints = [endpoint.strip() for endpoint in endpoints]
        if not endpoints:
            raise ValueError("the list of endpoints is empty")
        if tls is None and any(endpoint.startswith("https://") for endpoint in endpoints):
            tls = Tls()
        self._tls, self._login = tls, login
        self._configured = [_address(endpoint) for endpoint in endpoints]
        random.SystemRandom().shuffle(self._configured)
        self._write_ids = WriteIds()
        self._process = os.getpid()
        self._closed = threading.Event()
        # Guards all of the following.
        self._lock = threading.Lock()
        # The cluster that responded first. Members of any other one reject the client's calls.
        self._id = 0
        self._leader = ""
        self._advertised: list[str] = []
        # Term, leader and index of the newest member list.
        self._list_version = 0, 0, 0
        self._failed_at: dict[str, float] = {}
        self._connections: dict[str, Connection] = {}
        # Also contains replaced connections that still have calls.
        self._open: weakref.WeakSet[Connection] = weakref.WeakSet()

    @property
    def is_closed(self) -> bool:
        return self._closed.is_set()

    def close(self) -> None:
        """Cancels all calls, and makes later ones fail."""
        if os.getpid() != self._process:
            return
        with self._lock:
            self._closed.set()
            connections = list(self._open)
        for connection in connections:
            connection.close()

    def read(self, method: Method, request: Message, deadline: Deadline) -> Message:
        """Returns the response to a request that is safe to repeat."""
        return self.retry(lambda connection: connection.call(method, request, deadline), deadline)

    def write(self, method: Method, request: Message, deadline: Deadline) -> Message:
        """Returns the response to a write. Sends it again only once the previous copy can no longer take effect."""

        def attempt(connection: Connection) -> Message:
            position = connection.position(deadline)
            # A cluster has no write ids until all its members have been upgraded to support them.
            lookup = self._write_ids.next(method, position) if position.HasField("log_index") else None
            try:
                return connection.call(method, request, deadline, lookup.id if lookup else None)
            except Failure as failure:
                if not failure.may_take_effect:
                    raise
                self.record_failure(connection, failure)
                outcome = self._resolve(lookup, deadline)
                cause = f"{connection.address}: {failure.message}"
                if outcome is None:
                    raise OutcomeUnknown(f"the write may or may not take effect, so read before you repeat it: {cause}", failure.reason) from None
                if not outcome.HasField("response"):
                    raise Failure(grpc.StatusCode.ABORTED, f"the write has not taken effect: {failure.message}") from None
                return method.response.FromString(outcome.response)

        return self.retry(attempt, deadline)

    def _resolve(self, lookup: Message | None, deadline: Deadline) -> Message | None:
        """Asks the members what became of a write. Returns None if none of them can tell before the deadline."""
        if lookup is None:
            return None
        try:
            # No refusal is final here: a member of an older release may not know the write's method.
            return self.retry(lambda connection: connection.call(RESOLVE, lookup, deadline), deadline, is_final=lambda _: False)
        except Error:
            return None

    def retry(self, attempt: Callable[[Connection], T], deadline: Deadline, is_final: Callable[[Failure], bool] = lambda failure: failure.is_final) -> T:
        """Calls `attempt` with one member after another until it returns. Raises `Refused` or `Unavailable` otherwise."""
        failures: dict[str, Failure] = {}
        tried: set[str] = set()
        backoff = BACKOFF_FIRST
        while not deadline.is_over():
            connection = self._next_connection(tried)
            if connection is None:
                _check_implemented(failures.values())
                pause = max(random.uniform(0, backoff), *(failure.retry_delay or 0 for failure in failures.values()))
                self._closed.wait(min(pause, deadline.remaining()))
                backoff = min(2 * backoff, BACKOFF_MAX)
                tried.clear()
                continue
            try:
                self._discover(connection, deadline)
                return attempt(connection)
            except Failure as failure:
                if is_final(failure):
                    raise failure.refusal() from None
                # A token that has expired says nothing about the member, which gets a second attempt with a new one.
                if failure.reason != "INVALID_TOKEN" or connection.address in failures:
                    self.record_failure(connection, failure)
                    tried.add(connection.address)
                failures[connection.address] = failure
        causes = "".join(f"\n  {address}: {failure.message}" for address, failure in failures.items())
        reason = next((failure.reason for failure in failures.values() if failure.reason), None)
        raise Unavailable(f"no member served the request within {deadline.timeout} s{causes}", reason)

    def record_failure(self, connection: Connection, failure: Failure) -> None:
        """Makes calls prefer the other members for a while."""
        with self._lock:
            self._failed_at[connection.address] = time.monotonic()
            self._leader = failure.metadata.get("leader_endpoint", self._leader)
            if failure.needs_new_connection and self._connections.get(connection.address) is connection:
                del self._connections[connection.address]

    def check_usable(self) -> None:
        """Raises `Error` if the client is closed, or belongs to another process."""
        if os.getpid() != self._process:
            # Both processes would use the same connections and write ids.
            raise Error("the client was created before a fork: create a new one in each process")
        if self.is_closed:
            raise Error("the client is closed")

    def _next_connection(self, tried: set[str]) -> Connection | None:
        """Returns the connection to the most promising member that has not been tried."""
        now = time.monotonic()

        def rank(address: str) -> tuple[float, bool, bool]:
            failed_at = self._failed_at.get(address, -math.inf)
            # Advertised addresses are only a fallback, because they may be unreachable from here.
            return max(failed_at, now - PENALTY), address not in self._configured, address != self._leader

        with self._lock:
            self.check_usable()
            address = min((each for each in self._configured + self._advertised if each not in tried), key=rank, default=None)
            if address is None:
                return None
            if address not in self._connections:
                self._connections[address] = Connection(address, self._tls, self._login, lambda: self._id)
                self._open.add(self._connections[address])
            return self._connections[address]

    def _discover(self, connection: Connection, deadline: Deadline) -> None:
        """Learns the cluster's id, members and leader, before a connection's first call and then from time to time."""
        if time.monotonic() - connection.listed_at < MEMBER_LIST_LIFETIME:
            return
        response = connection.call(MEMBER_LIST, MEMBER_LIST.request(local=True), deadline)
        with self._lock:
            self._id = self._id or response.header.cluster_id
            if self._id == response.header.cluster_id:
                connection.listed_at = time.monotonic()
                version = response.version.term, response.version.leader_id, response.version.index
                # A member that lags or is cut off must not make the client forget newer members. Release 0.5 sends no version.
                if response.HasField("version") and version < self._list_version:
                    return
                self._list_version = max(version, self._list_version)
                self._leader = response.header.leader_endpoint
                self._advertised = [member.client_endpoint for member in response.members if member.client_endpoint]
                for removed in self._connections.keys() - {*self._configured, *self._advertised, connection.address}:
                    del self._connections[removed]


def _address(endpoint: str) -> str:
    match = ENDPOINT.fullmatch(endpoint)
    if not match:
        raise ValueError(f"invalid endpoint {endpoint!r}: write it as host:port")
    return match[1]


def _check_implemented(failures: Iterable[Failure]) -> None:
    """Raises `Refused` if none of the members that can be reached knows the method."""
    codes = {failure.code for failure in failures if failure.reason or failure.code != grpc.StatusCode.UNAVAILABLE}
    if codes == {grpc.StatusCode.UNIMPLEMENTED}:
        raise Refused("no reachable member supports this call: upgrade the cluster, or check that the endpoints are Nezha's", "UNIMPLEMENTED")
