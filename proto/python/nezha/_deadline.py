"""Divides a call's timeout between its attempts."""

import time

# Seconds. A shorter attempt would only turn a write's definite failure into an unknown outcome.
ATTEMPT_MIN = 0.05
# Seconds, about a year. Locks and gRPC overflow on much longer waits, such as an infinite timeout.
WAIT_MAX = 3e7


class Deadline:
    """The time at which a call gives up."""

    def __init__(self, timeout: float) -> None:
        if not timeout > 0:
            raise ValueError(f"timeout must be a positive number of seconds, not {timeout}")
        self.timeout = timeout
        self._end = time.monotonic() + timeout

    def remaining(self) -> float:
        """Returns the seconds that are left."""
        return min(max(self._end - time.monotonic(), 0), WAIT_MAX)

    def share(self) -> float:
        """Returns the seconds to wait for one member. The other half is kept for the rest, in case that member hangs."""
        return self.remaining() / 2

    def is_over(self) -> bool:
        """Returns whether too little time is left for another attempt."""
        return self.remaining() < min(ATTEMPT_MIN, self.timeout / 10)
