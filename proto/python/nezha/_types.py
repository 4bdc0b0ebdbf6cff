"""The types of arguments and values, for type checkers."""

import datetime
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, TypeAlias, TypeVar

if TYPE_CHECKING:
    # Type checkers know this module even if it is not installed. Python 3.11 has neither of the two features.
    import typing_extensions

    Buffer: TypeAlias = typing_extensions.Buffer
    Value_co = typing_extensions.TypeVar("Value_co", bound=bytes | None, default=bytes | None, covariant=True)
else:
    Buffer = bytes | bytearray | memoryview
    Value_co = TypeVar("Value_co", bound=bytes | None, covariant=True)

# A key or value. Text is stored as UTF-8, and everything comes back as bytes.
Data: TypeAlias = str | Buffer
Duration: TypeAlias = float | datetime.timedelta
# A mapping's key type must match exactly, so `Data` would reject a dict[str, bytes].
PutKey = TypeVar("PutKey", bound=str | bytes)
CheckedKey = TypeVar("CheckedKey", bound=str | bytes)
Pairs: TypeAlias = Mapping[PutKey, Data] | Iterable[tuple[Data, Data]]
T = TypeVar("T")
