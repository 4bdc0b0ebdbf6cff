"""Rows and events. src/rows.rs fills in their fields by position."""

from typing import Generic, NamedTuple

from ._types import Value_co


class Row(NamedTuple, Generic[Value_co]):
    """A key with its value and metadata.

    Attributes:
        value: None if the read was `keys_only`.
        size: The value's size in bytes, also with `keys_only`.
        revision: The revision of the key's last write. Pass it as `if_revision` to compare and swap.
        create_revision: The revision of the write that created the key.
        version: The number of writes since the key was created, starting at 1.
        deadline: When the key's TTL ends, in seconds since 1970, or None if it has no TTL.
    """

    key: bytes
    value: Value_co
    size: int
    revision: int
    create_revision: int
    version: int
    deadline: float | None = None

    def __repr__(self) -> str:
        return _without_value("Row", self._asdict())


class Event(NamedTuple):
    """A put or delete of one key.

    Attributes:
        value: None if the key was deleted, or has expired.
        revision: The revision of the write. All events of a batch or range delete have the same one.
        create_revision: As in `Row`, and 0 after a delete.
        version: As in `Row`, and 0 after a delete.
    """

    key: bytes
    value: bytes | None
    revision: int
    create_revision: int
    version: int

    def __repr__(self) -> str:
        return _without_value("Event", self._asdict())


def _without_value(class_name: str, fields: dict[str, object]) -> str:
    """A value may be large or secret, and must not end up in logs."""
    shown = ", ".join(f"{name}={field!r}" for name, field in fields.items() if name != "value")
    return f"{class_name}({shown})"
