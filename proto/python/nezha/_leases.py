"""Gives keys a time to live (TTL) through shared leases.

A cluster holds only about 120,000 leases by default, so keys with similar deadlines share one. A key may expire late by
its slack, a tenth of its TTL or three seconds, but never early. Leases are neither renewed nor revoked.
"""

import dataclasses
import math
import threading
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from ._deadline import Deadline
from ._errors import OutcomeUnknown, Refused, Unavailable

# The limits of one lease. Its keys are deleted in one write, which delays all others and must fit into the history.
KEYS_MAX = 1000
BYTES_MAX = 64 << 20
# The part of the slack that is kept for the grant's round trip and the leader's expiry timer, in seconds.
EXPIRY_DELAY = 1
# The leader's clock may run this much faster than ours.
CLOCK_DRIFT = 0.001

T = TypeVar("T")


class Instant(NamedTuple):
    """A reading of two clocks, in seconds. The monotonic one stops while a laptop sleeps, and the wall clock can jump."""

    monotonic: float
    wall: float

    @classmethod
    def now(cls) -> "Instant":
        return cls(time.monotonic(), time.time())


@dataclasses.dataclass(eq=False)
class Lease:
    """A lease that expires no earlier than `seconds` after `opened`."""

    opened: Instant
    seconds: int
    keys: int = 0
    size: int = 0
    # 0 until the lease is granted.
    id: int = 0
    # Whether a write with this lease has succeeded.
    is_used: bool = False
    granting: threading.Lock = dataclasses.field(default_factory=threading.Lock)

    def remaining(self, now: Instant) -> tuple[float, float]:
        """Returns the least and the most seconds that are left, depending on which clock is right."""
        ages = now.monotonic - self.opened.monotonic, now.wall - self.opened.wall
        return self.seconds - max(ages), self.seconds - min(ages)


class Leases:
    """The leases that more keys can join. `grant` creates a lease of whole seconds and returns its id. Thread-safe."""

    def __init__(self, grant: Callable[[int, Deadline], int], clock: Callable[[], Instant] = Instant.now) -> None:
        self._grant, self._clock = grant, clock
        self._lock = threading.Lock()
        self._open: list[Lease] = []

    def write(self, send: Callable[[int], T], ttl: float, keys: int, size: int, deadline: Deadline) -> T:
        """Calls `send` with the id of a lease for `keys` keys, whose keys and values have `size` bytes in total."""
        if not 0 < ttl < math.inf:
            raise ValueError(f"ttl must be a positive number of seconds, not {ttl}")

        def attempt(lease: Lease) -> T:
            response = send(self._granted_id(lease, deadline))
            lease.is_used = True
            return response

        lease = self._join(ttl, keys, size)
        try:
            return attempt(lease)
        except Refused as error:
            # The lease may have been revoked, or have expired during an outage. It may also hold a key that the user can no
            # longer write, and joining a lease needs the permission for all of its keys.
            if error.reason != "LEASE_NOT_FOUND" and not (error.reason == "PERMISSION_DENIED" and lease.is_used):
                raise
        with self._lock:
            self._open = [each for each in self._open if each is not lease]
        return attempt(self._join(ttl, keys, size))

    def _join(self, ttl: float, keys: int, size: int) -> Lease:
        """Counts keys towards a lease that expires within their slack. Opens one if necessary, without granting it yet."""
        earliest, latest = ttl * (1 + CLOCK_DRIFT), ttl + max(ttl / 10, 3) - EXPIRY_DELAY
        with self._lock:
            now = self._clock()
            chosen = None
            for lease in list(self._open):
                least, most = lease.remaining(now)
                is_in_time = earliest <= least and most <= latest
                is_full = lease.keys + keys > KEYS_MAX or lease.size + size > BYTES_MAX
                if least <= 0 or (is_in_time and is_full):
                    self._open.remove(lease)
                elif is_in_time:
                    chosen = chosen or lease
            if chosen is None:
                chosen = Lease(now, math.floor(latest))
                self._open.append(chosen)
            chosen.keys += keys
            chosen.size += size
            if chosen.keys >= KEYS_MAX or chosen.size >= BYTES_MAX:
                self._open.remove(chosen)
            return chosen

    def _granted_id(self, lease: Lease, deadline: Deadline) -> int:
        """Grants the lease unless another thread has done so, and returns its id."""
        if not lease.granting.acquire(timeout=deadline.remaining()):
            raise Unavailable(f"no lease for the TTL was granted within {deadline.timeout} s")
        try:
            if not lease.id:
                least, _ = lease.remaining(self._clock())
                lease.id = self._grant(max(math.ceil(least), 1), deadline)
            return lease.id
        except OutcomeUnknown as error:
            # The caller's write has not been sent, and an unused lease simply expires.
            raise Unavailable(f"no lease for the TTL was granted within {deadline.timeout} s", error.reason) from error
        finally:
            lease.granting.release()
