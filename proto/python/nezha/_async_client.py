"""The client for asyncio. Its calls mirror those of _client.py, which documents them."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Literal, Self, overload

from . import _native, _transaction
from ._lease import AsyncLease, AsyncLock, BaseLease, hold_async
from ._rows import Row
from ._scan import AsyncScan
from ._settings import BaseClient
from ._transaction import AsyncTransaction
from ._types import CheckedKey, Data, Duration, Pairs, PutKey, T
from ._waiting import finish
from ._watch import AsyncWatch


class AsyncClient(BaseClient):
    """A `Client` for asyncio, with the same arguments and calls. Any number of tasks and event loops may share it.

    Canceling a task ends its call. A canceled write has an unknown outcome: it takes effect once or never, possibly later.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Like `Client.close`."""
        self._cluster.close()

    async def get(self, key: Data, *, revision: int = 0, timeout: Duration | None = None) -> bytes | None:
        """Like `Client.get`."""
        return await finish(self._cluster.calls(timeout).get(key, revision))

    @overload
    async def get_row(self, key: Data, *, keys_only: Literal[False] = False, revision: int = 0, timeout: Duration | None = None) -> Row[bytes] | None: ...

    @overload
    async def get_row(self, key: Data, *, keys_only: bool, revision: int = 0, timeout: Duration | None = None) -> Row | None: ...

    async def get_row(self, key: Data, *, keys_only: bool = False, revision: int = 0, timeout: Duration | None = None) -> Row | None:
        """Like `Client.get_row`."""
        return await finish(self._cluster.calls(timeout).get_row(key, keys_only, revision))

    @overload
    async def batch_get(
        self, keys: Iterable[Data], *, keys_only: Literal[False] = False, revision: int = 0, timeout: Duration | None = None
    ) -> list[Row[bytes] | None]: ...

    @overload
    async def batch_get(self, keys: Iterable[Data], *, keys_only: bool, revision: int = 0, timeout: Duration | None = None) -> list[Row | None]: ...

    async def batch_get(self, keys: Iterable[Data], *, keys_only: bool = False, revision: int = 0, timeout: Duration | None = None) -> Sequence[Row | None]:
        """Like `Client.batch_get`."""
        return await finish(self._cluster.calls(timeout).batch_get(keys, keys_only, revision))

    async def get_many(self, keys: Iterable[Data], *, timeout: Duration | None = None) -> list[bytes | None]:
        """Like `Client.get_many`."""
        return await finish(self._cluster.calls(timeout).get_many(keys))

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: BaseLease | None = None,
        if_revision: int | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Like `Client.put`."""
        return await finish(self._cluster.calls(timeout).put(key, value, (ttl, keep_ttl, lease), if_revision))

    async def put_many(self, pairs: Pairs[PutKey], *, ttl: Duration | None = None, timeout: Duration | None = None) -> None:
        """Like `Client.put_many`."""
        await finish(self._cluster.calls(timeout).put_many(pairs, ttl))

    async def delete(self, key: Data, *, if_revision: int | None = None, timeout: Duration | None = None) -> bool:
        """Like `Client.delete`."""
        return await finish(self._cluster.calls(timeout).delete(key, if_revision))

    async def batch_write(
        self,
        put: Mapping[PutKey, Data] | None = None,
        *,
        delete: Iterable[Data] = (),
        if_revisions: Mapping[CheckedKey, int] | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: BaseLease | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Like `Client.batch_write`."""
        return await finish(self._cluster.calls(timeout).batch_write(put, delete, if_revisions, (ttl, keep_ttl, lease)))

    async def delete_range(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None, timeout: Duration | None = None) -> int:
        """Like `Client.delete_range`."""
        return await finish(self._cluster.calls(timeout).delete_range(prefix, start, end))

    async def ttl(self, key: Data, *, timeout: Duration | None = None) -> float | None:
        """Like `Client.ttl`."""
        return await finish(self._cluster.calls(timeout).ttl(key))

    async def set_ttl(self, key: Data, ttl: Duration | None, *, timeout: Duration | None = None) -> bool:
        """Like `Client.set_ttl`."""
        return await finish(self._cluster.calls(timeout).set_ttl(key, ttl))

    @overload
    async def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: Literal[False] = False,
        revision: int = 0,
        timeout: Duration | None = None,
    ) -> AsyncScan[bytes]: ...

    @overload
    async def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool,
        revision: int = 0,
        timeout: Duration | None = None,
    ) -> AsyncScan: ...

    async def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        revision: int = 0,
        timeout: Duration | None = None,
    ) -> AsyncScan:
        """Like `Client.scan`. Await it, and then iterate with `async for`."""
        native = _native.Scan(self._cluster.calls(timeout), (prefix, start, end), reverse, limit, keys_only, revision)
        return await AsyncScan(native)._receive()

    async def watch(self, key: Data | None = None, *, prefix: Data | None = None, start_revision: int = 0, timeout: Duration | None = None) -> AsyncWatch:
        """Like `Client.watch`. Await it, and then iterate with `async for`."""
        native = _native.Watch(self._cluster.calls(timeout), key, prefix, start_revision)
        return AsyncWatch(native, await finish(native.start()))

    async def transaction(self, body: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Duration | None = None) -> T:
        """Like `Client.transaction`."""
        return await _transaction.run_async(self._cluster.calls(timeout), body)

    @contextlib.asynccontextmanager
    async def lease(self, ttl: Duration = 10, *, timeout: Duration | None = None) -> AsyncIterator[AsyncLease]:
        """Like `Client.lease`."""
        async with hold_async(_native.Lease(self._cluster.calls(timeout), ttl, None), AsyncLease) as lease:
            yield lease

    @contextlib.asynccontextmanager
    async def lock(self, name: Data, *, ttl: Duration = 10, timeout: Duration | None = None) -> AsyncIterator[AsyncLock]:
        """Like `Client.lock`."""
        async with hold_async(_native.Lease(self._cluster.calls(timeout), ttl, name), AsyncLock) as lock:
            yield lock
