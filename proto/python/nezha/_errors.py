"""The errors that callers see, and the failure of a single attempt, which they never see."""

import dataclasses

import grpc

from ._schema import MESSAGES


class Error(Exception):
    """The base class of all errors. Only after `OutcomeUnknown` may a failed write have taken effect.

    `reason` is the server's stable name for the cause, such as "VALUE_TOO_LARGE", or None if no member gave one.
    docs/using/errors.md lists all reasons.
    """

    def __init__(self, message: str, reason: str | None = None) -> None:
        super().__init__(message)
        self.reason = reason


class Refused(Error):
    """The cluster rejected the request, and changed nothing."""


class Conflict(Refused):
    """A key does not have the revision that the write requires. Read it again, and retry."""


class Compacted(Refused):
    """The history no longer contains the revision that a scan or watch needs. Start again with a new scan."""


class Unavailable(Error):
    """No member served the request before the timeout. Nothing was changed, so it is safe to retry."""


class OutcomeUnknown(Error):
    """The write was sent, but no member reported its outcome in time.

    It takes effect once or never, possibly later. Read the key before you repeat the write, or make it conditional.
    """


@dataclasses.dataclass(eq=False)
class Failure(Exception):
    """Why one attempt at one member failed."""

    code: grpc.StatusCode
    message: str
    # None if the error comes from the connection or a proxy, not from a member.
    reason: str | None = None
    metadata: dict[str, str] = dataclasses.field(default_factory=dict)
    # Seconds to wait before a retry. Members state it for every temporary error.
    retry_delay: float | None = None

    @classmethod
    def of(cls, error: grpc.RpcError) -> "Failure":
        """Decodes a gRPC status with its details."""
        failure = cls(error.code(), error.details() or error.code().name)
        status = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
        for detail in MESSAGES["status.Status"].FromString(status).details:
            if detail.type_url.endswith("/google.rpc.ErrorInfo"):
                info = MESSAGES["status.ErrorInfo"].FromString(detail.value)
                if info.domain == "nezha":
                    failure.reason, failure.metadata = info.reason, dict(info.metadata)
            elif detail.type_url.endswith("/google.rpc.RetryInfo"):
                delay = MESSAGES["status.RetryInfo"].FromString(detail.value).retry_delay
                failure.retry_delay = delay.seconds + delay.nanos / 1e9
        return failure

    @property
    def may_take_effect(self) -> bool:
        """Whether a write that failed this way may have committed, or may still do so."""
        if "proposed" in self.metadata:
            return self.metadata["proposed"] != "false"
        if self.reason is None:
            return self.code != grpc.StatusCode.UNIMPLEMENTED
        return self.reason in ("OUTCOME_UNKNOWN", "INTERNAL")

    @property
    def is_final(self) -> bool:
        """Whether another attempt would fail too, at any member."""
        # A follower that cannot serve a read, for example from a corrupt file, names the leader.
        if self.retry_delay is not None or "leader_endpoint" in self.metadata:
            return False
        return self.reason not in (None, "OUTCOME_UNKNOWN", "SCAN_EXPIRED", "INVALID_TOKEN")

    @property
    def needs_new_connection(self) -> bool:
        """Whether to connect again, because DNS or a balancer may then lead to a healthier member."""
        return self.code == grpc.StatusCode.DEADLINE_EXCEEDED or self.reason in ("NO_LEADER", "NOT_READY", "STOPPING", "WRONG_MEMBER")

    def refusal(self) -> Refused:
        """Returns the caller's error for a final failure."""
        kind = Compacted if self.reason == "REVISION_COMPACTED" else Refused
        return kind(self.message, self.reason)
