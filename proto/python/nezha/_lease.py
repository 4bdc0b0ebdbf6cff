"""Leases and locks, which last for a `with` block."""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator

from . import _native
from ._errors import Error
from ._types import Duration, T
from ._waiting import finish, wait


class BaseLease:
    id: int

    def __init__(self, native: _native.Lease, holding: tuple[int, bytes, int]) -> None:
        self._native = native
        self.id, self._key, self._revision = holding

    @property
    def is_held(self) -> bool:
        """Whether it is still yours. Stop your work once this is False, which is shortly before the lease could expire."""
        return self._native.is_held()


class _BaseLock(BaseLease):
    @property
    def key(self) -> bytes:
        """The key that exists while you hold the lock."""
        return self._key

    @property
    def revision(self) -> int:
        """The fencing revision, which is higher for each new holder."""
        return self._revision


class Lease(BaseLease):
    """A lease that renews itself. The cluster deletes the keys that were put with it when it ends."""

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Returns True as soon as `is_held` turns False, or False after `timeout`."""
        return not self.is_held or wait(self._native.wait_lost(timeout))


class Lock(Lease, _BaseLock):
    """A lock, and the lease that holds it.

    A paused process can lose its lock and notice only afterwards. So write with `if_revisions={lock.key: lock.revision}`,
    and let other systems reject any `revision` below the highest that they have seen.
    """


class AsyncLease(BaseLease):
    """A `Lease` for asyncio."""

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Like `Lease.wait_lost`."""
        return not self.is_held or await finish(self._native.wait_lost(timeout))


class AsyncLock(AsyncLease, _BaseLock):
    """A `Lock` for asyncio."""


@contextlib.contextmanager
def hold(native: _native.Lease, kind: Callable[[_native.Lease, tuple[int, bytes, int]], T]) -> Iterator[T]:
    try:
        yield kind(native, wait(native.acquire()))
        native.check()
    finally:
        # If another thread closes the client meanwhile, the lease expires.
        with contextlib.closing(native), contextlib.suppress(Error):
            if revoking := native.release():
                wait(revoking)


@contextlib.asynccontextmanager
async def hold_async(native: _native.Lease, kind: Callable[[_native.Lease, tuple[int, bytes, int]], T]) -> AsyncIterator[T]:
    try:
        yield kind(native, await finish(native.acquire()))
        native.check()
    finally:
        with contextlib.closing(native), contextlib.suppress(Error):
            if revoking := native.release():
                await finish(revoking)
