"""Events, and the watch that resumes after a failure."""

import collections
import dataclasses
import math
import time
from typing import Self

from ._cluster import Cluster
from ._connection import Stream
from ._deadline import WAIT_MAX, Deadline
from ._errors import Compacted, Error, Failure, Refused, Unavailable
from ._schema import WATCH, Message

# Seconds to wait before a watch resumes again, if its previous stream failed before it delivered anything.
RESUME_DELAY = 0.1


@dataclasses.dataclass(frozen=True, slots=True)
class Event:
    """A put or delete of one key."""

    key: bytes
    # None if the key was deleted, or has expired.
    value: bytes | None = dataclasses.field(repr=False)
    # The revision of the write. All events of a batch or range delete have the same one.
    revision: int
    # As in `Row`, and 0 after a delete. The put that creates a key has version 1.
    create_revision: int
    version: int


class Watch:
    """An endless iterator that delivers every change to its keys exactly once, in revision order.

    If its member fails, hangs or loses the leader, the watch resumes on another one. It raises `Compacted` if its next
    revision has left the history, and `Unavailable` if it cannot resume in time, after which you can keep iterating.
    Read it from one thread at a time. Any thread may close it, and so does leaving a `with` statement.
    """

    def __init__(self, cluster: Cluster, key: bytes, range_end: bytes, start_revision: int, timeout: float) -> None:
        self._cluster, self._timeout = cluster, timeout
        # Progress notifications keep the start revision of an idle watch within the history.
        create = {"key": key, "range_end": range_end, "start_revision": start_revision, "progress_notify": True, "fragment": True}
        # Its start revision is always the first one that has not been received completely.
        self._request = WATCH.request(create_request=create)
        self._stream: Stream | None = None
        self._opened_at = 0.0
        # Set from a failure until a stream works again, so that streams that keep failing end in an error.
        self._resume_deadline: Deadline | None = None
        self._fragments: list[Event] = []
        self._events: collections.deque[Event] = collections.deque()
        self._is_closed = False
        self._open(Deadline(timeout))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        if not self._wait(math.inf):
            raise StopIteration
        return self._events.popleft()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def poll(self, timeout: float) -> list[Event]:
        """Returns all events of the next revisions, or an empty list if nothing changes for `timeout` seconds.

        While the watch resumes after a failure, the call can block for the watch's own timeout in addition. Raises `Error`
        if the watch is closed.
        """
        if not timeout > 0:
            # Events are fetched only while the caller waits.
            raise ValueError(f"timeout must be a positive number of seconds, not {timeout}")
        if self._wait(timeout):
            return [self._events.popleft() for _ in range(len(self._events))]
        if self._has_ended():
            raise Error("the watch is closed")
        return []

    def close(self) -> None:
        """Ends the watch, and with it any loop over its events."""
        self._is_closed = True
        if stream := self._stream:
            stream.cancel()

    def _has_ended(self) -> bool:
        return self._is_closed or self._cluster.is_closed

    def _wait(self, timeout: float) -> bool:
        """Returns True once there are events, and False after the timeout or if the watch is closed."""
        end = time.monotonic() + timeout
        while not self._events and not self._has_ended():
            try:
                self._receive(min(max(end - time.monotonic(), 0), WAIT_MAX))
            except Error:
                self._stream = self._resume_deadline = None
                if not self._has_ended():
                    raise
            if time.monotonic() >= end:
                break
        return bool(self._events) and not self._has_ended()

    def _open(self, deadline: Deadline) -> None:
        self._stream, created = self._cluster.retry(lambda connection: connection.open_stream(WATCH, self._request, deadline), deadline)
        self._opened_at = time.monotonic()
        self._fragments.clear()
        _check_not_canceled(created)
        create = self._request.create_request
        create.start_revision = create.start_revision or created.header.revision + 1
        # Another thread may have closed the watch meanwhile.
        if self._is_closed:
            self.close()

    def _receive(self, timeout: float) -> None:
        """Opens a stream, or processes one response."""
        self._cluster.check_usable()
        if self._stream is None:
            # The caller may have been away since the failure, so the time until now does not count.
            self._open(Deadline(self._timeout))
            return
        try:
            response = self._stream.read(timeout)
        except Failure as failure:
            if not self._has_ended():
                self._cluster.record_failure(self._stream.connection, failure)
                self._prepare_to_resume(failure)
            return
        if response is not None:
            self._accept(response)

    def _accept(self, response: Message) -> None:
        _check_not_canceled(response)
        self._fragments += map(_event_of, response.events)
        if response.fragment:
            return
        # The header of a response with events may be ahead of those events.
        revision = self._fragments[-1].revision if self._fragments else response.header.revision
        create = self._request.create_request
        create.start_revision = max(create.start_revision, revision + 1)
        self._events += self._fragments
        self._fragments.clear()
        self._resume_deadline = None

    def _prepare_to_resume(self, failure: Failure) -> None:
        """Drops a failed stream. Another member may succeed after any failure, so only the timeout ends the attempts."""
        self._stream = None
        # A stream that lasted for the whole timeout was healthy, even if it delivered nothing.
        if self._resume_deadline is None or time.monotonic() - self._opened_at >= self._timeout:
            self._resume_deadline = Deadline(self._timeout)
            return
        time.sleep(RESUME_DELAY)
        if self._resume_deadline.is_over():
            raise failure.refusal() if failure.is_final else Unavailable(f"the watch keeps failing: {failure.message}", failure.reason)


def _event_of(event: Message) -> Event:
    kv = event.kv
    return Event(kv.key, None if event.type == event.DELETE else kv.value, kv.mod_revision, kv.create_revision, kv.version)


def _check_not_canceled(response: Message) -> None:
    if response.compact_revision:
        advice = "scan the keys again, and watch from the revision after the scan's"
        raise Compacted(f"the watch's next events are gone: the history starts at revision {response.compact_revision}; {advice}", "REVISION_COMPACTED")
    if response.canceled:
        # etcd's messages have no field for the reason.
        reason = "PERMISSION_DENIED" if "permission denied" in response.cancel_reason else "INVALID_REQUEST"
        raise Refused(f"the member canceled the watch: {response.cancel_reason}", reason)
