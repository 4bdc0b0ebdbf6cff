"""Waits for a call: by blocking the thread, the greenlet or the task."""

import itertools
import os
import select
import sys
import weakref
from typing import TYPE_CHECKING

from ._native import Call, Mailbox
from ._types import T

if TYPE_CHECKING:
    import asyncio


def wait(call: "Call[T]") -> T:
    """Returns the result of a call. Under gevent, other greenlets run meanwhile."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("select"):
        return call.wait()
    mailbox = Mailbox()
    try:
        call.start(mailbox, 0)
        select.select([mailbox], [], [])
        return call.result()
    finally:
        call.cancel()


async def finish(call: "Call[T]") -> T:
    """Returns the result of a call, which ends if the task is canceled."""
    # The import takes longer than that of this whole package, and many programs never need it.
    import asyncio

    loop = asyncio.get_running_loop()
    waiters = _WAITERS.get(loop) or _Waiters(loop)
    number = next(waiters.numbers)
    finished = waiters.futures[number] = loop.create_future()
    try:
        call.start(waiters.mailbox, number)
        await finished
        return call.result()
    finally:
        del waiters.futures[number]
        call.cancel()


class _Waiters:
    """The tasks of one event loop that wait for calls."""

    def __init__(self, loop: "asyncio.AbstractEventLoop") -> None:
        self.mailbox = Mailbox()
        self.numbers = itertools.count()
        self.futures: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.mailbox.fileno(), self._wake)
        _WAITERS[loop] = self

    def _wake(self) -> None:
        for number in self.mailbox.take():
            future = self.futures.get(number)
            if future and not future.done():
                future.set_result(None)


_WAITERS: "weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters]" = weakref.WeakKeyDictionary()
os.register_at_fork(after_in_child=_WAITERS.clear)
