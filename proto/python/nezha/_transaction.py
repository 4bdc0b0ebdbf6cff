"""Transactions, and the loop that repeats them after a conflict."""

import contextlib
from collections.abc import Awaitable, Callable

from . import _native
from ._types import Data, T
from ._waiting import finish, wait


class _BaseTransaction:
    def __init__(self, native: _native.Transaction) -> None:
        self._native = native

    def put(self, key: Data, value: Data) -> None:
        """Writes a key at the commit, without a TTL or a lease."""
        self._native.put(key, value)

    def delete(self, key: Data) -> None:
        """Deletes a key at the commit."""
        self._native.delete(key)


class Transaction(_BaseTransaction):
    """The reads and writes of `Client.transaction`."""

    def get(self, key: Data) -> bytes | None:
        """Returns a key's value, or None. All gets see one revision, and the transaction's own earlier writes."""
        return wait(self._native.get(key))


class AsyncTransaction(_BaseTransaction):
    """The reads and writes of `AsyncClient.transaction`."""

    async def get(self, key: Data) -> bytes | None:
        """Like `Transaction.get`."""
        return await finish(self._native.get(key))


def run(calls: _native.Calls, body: Callable[[Transaction], T]) -> T:
    with contextlib.closing(_native.Transaction(calls)) as native:
        while True:
            try:
                result = body(Transaction(native))
            except Exception:
                # The body may have turned the conflict of a get into an error of its own.
                if not wait(native.has_conflict()):
                    raise
            else:
                if wait(native.commit()):
                    return result
            wait(native.start_again())


async def run_async(calls: _native.Calls, body: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
    with contextlib.closing(_native.Transaction(calls)) as native:
        while True:
            try:
                result = await body(AsyncTransaction(native))
            except Exception:
                if not await finish(native.has_conflict()):
                    raise
            else:
                if await finish(native.commit()):
                    return result
            await finish(native.start_again())
