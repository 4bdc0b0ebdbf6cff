"""The exceptions, which src/failure.rs raises by their names."""


class Error(Exception):
    """The base class of all errors. Only after `OutcomeUnknown` may a failed write have taken effect.

    `reason` is the server's stable name for the cause, such as "VALUE_TOO_LARGE", or None if no member gave one.
    docs/using/errors.md lists all reasons.
    """

    def __init__(self, message: str, reason: str | None = None) -> None:
        super().__init__(message)
        self.reason = reason


class Refused(Error):
    """The cluster rejected the request, and changed nothing.

    The reason "WRONG_MEMBER" means that the cluster was restored or recovered, and that you need a new client.
    """


class Conflict(Refused):
    """A key does not have the revision that the write requires. Read it again, and retry."""


class Compacted(Refused):
    """The history no longer contains the revision that a read or watch needs. Start again with a new scan."""


class Locked(Refused):
    """Someone else held the lock until the timeout."""


class Lost(Error):
    """A lease or lock ended before its `with` block did, so someone else may have taken over meanwhile."""


class Unavailable(Error):
    """No member served the request before the timeout. Nothing was changed, so it is safe to retry."""


class OutcomeUnknown(Error):
    """The write was sent, but no member reported its outcome in time.

    It takes effect once or never, possibly later. Read the key before you repeat the write, or make it conditional.
    """


class Incomplete(OutcomeUnknown):
    """`put_many` failed. Its first `written` pairs were written, and any of the later ones may have been."""

    written: int
