"""The iterators over the rows of a scan."""

import collections
from typing import Generic, Self, cast

from . import _native
from ._rows import Row
from ._types import Value_co
from ._waiting import finish, wait


class _BaseScan(Generic[Value_co]):
    revision: int

    def __init__(self, native: _native.Scan) -> None:
        self._native = native
        self._rows: collections.deque[Row[Value_co]] = collections.deque()
        self._has_more = True

    def close(self) -> None:
        """Ends the scan, and frees its memory on the member."""
        self._has_more = False
        self._rows.clear()
        self._native.close()

    def _take(self, has_more: bool) -> None:
        rows, self.revision = self._native.take()
        self._rows += cast("list[Row[Value_co]]", rows)
        self._has_more = has_more


class Scan(_BaseScan[Value_co]):
    """An iterator over rows in key order, which all belong to the state at `revision`. Use it from one thread at a time.

    Rows arrive only as fast as you read them, so a scan can be larger than memory. If its member fails, the scan continues
    on another one after the last row, or raises `Compacted` if its revision has left the history. After `Unavailable`,
    you can keep iterating. To stop early, drop the scan, close it, or use it in a `with` statement.
    """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Row[Value_co]:
        while not self._rows:
            if not self._has_more:
                raise StopIteration
            self._receive()
        return self._rows.popleft()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _receive(self) -> Self:
        self._take(wait(self._native.receive()))
        return self


class AsyncScan(_BaseScan[Value_co]):
    """A `Scan` for `async for`. Canceling the wait for a row loses none."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Row[Value_co]:
        while not self._rows:
            if not self._has_more:
                raise StopAsyncIteration
            await self._receive()
        return self._rows.popleft()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def _receive(self) -> Self:
        self._take(await finish(self._native.receive()))
        return self
