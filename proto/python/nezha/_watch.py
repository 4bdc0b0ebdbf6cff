"""The iterators over the events of a watch."""

import collections
from typing import Self

from . import _native
from ._errors import Error
from ._rows import Event
from ._types import Duration
from ._waiting import finish, wait


class _BaseWatch:
    def __init__(self, native: _native.Watch, revision: int) -> None:
        self._native = native
        self._events: collections.deque[Event] = collections.deque()
        self._received_revision = revision

    @property
    def revision(self) -> int:
        """The revision up to which the watch has returned all events. To continue later, start a watch after it.

        It also advances while `poll` waits in vain, so that the position of quiet keys stays within the history.
        """
        return self._events[0].revision - 1 if self._events else self._received_revision

    def close(self) -> None:
        """Ends the watch, and with it any loop over its events."""
        self._native.close()

    def _take(self) -> None:
        events, self._received_revision = self._native.take()
        self._events += events

    def _pop_all(self) -> list[Event]:
        if self._native.is_closed():
            raise Error("the watch is closed")
        return [self._events.popleft() for _ in range(len(self._events))]


class Watch(_BaseWatch):
    """An endless iterator that delivers every change to its keys exactly once, in revision order.

    If its member fails, hangs or loses the leader, the watch resumes on another one. It raises `Compacted` if its next
    revision has left the history, and `Unavailable` if it cannot resume in time, after which you can keep iterating.
    Read it from one thread at a time. Any thread may close it, and so does leaving a `with` statement.
    """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        while not self._native.is_closed():
            if self._events:
                return self._events.popleft()
            self._receive(None)
        raise StopIteration

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def poll(self, timeout: Duration) -> list[Event]:
        """Returns all events of the next revisions, or an empty list if none arrive within `timeout`.

        Raises `Error` if the watch is closed.
        """
        if not self._events:
            self._receive(timeout)
        return self._pop_all()

    def _receive(self, timeout: Duration | None) -> None:
        try:
            wait(self._native.receive(timeout))
            self._take()
        except Error:
            if not self._native.is_closed():
                raise


class AsyncWatch(_BaseWatch):
    """A `Watch` for `async for`. Canceling the wait for an event loses none."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._native.is_closed():
            if self._events:
                return self._events.popleft()
            await self._receive(None)
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def poll(self, timeout: Duration) -> list[Event]:
        """Like `Watch.poll`."""
        if not self._events:
            await self._receive(timeout)
        return self._pop_all()

    async def _receive(self, timeout: Duration | None) -> None:
        try:
            await finish(self._native.receive(timeout))
            self._take()
        except Error:
            if not self._native.is_closed():
                raise
