"""Rows, and the scan that resumes after a failure."""

import collections
import dataclasses
from typing import Self

from ._cluster import Cluster
from ._connection import Stream
from ._deadline import Deadline
from ._errors import Failure
from ._schema import SCAN, Message


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """A key with its value and metadata."""

    key: bytes
    # None if the read was `keys_only`.
    value: bytes | None = dataclasses.field(repr=False)
    # The value's size in bytes, also with `keys_only`.
    size: int
    # The revision of the key's last write. Pass it as `if_revision` to compare and swap.
    revision: int
    # The revision of the write that created the key.
    create_revision: int
    # The number of writes since the key was created, starting at 1.
    version: int


def row_of(key: bytes, found: Message, keys_only: bool) -> Row:
    """Converts a message that has the fields `value` and `metadata`."""
    metadata = found.metadata
    return Row(key, None if keys_only else found.value, metadata.value_bytes, metadata.mod_revision, metadata.create_revision, metadata.version)


class Scan:
    """An iterator over rows in key order, which all belong to the state at `revision`. Use it from one thread at a time.

    Rows arrive only as fast as you read them, so a scan can be larger than memory. If its member fails, the scan continues
    on another one after the last row, or raises `Compacted` if its revision has left the history. After `Unavailable`,
    you can keep iterating. To stop early, drop the scan, close it, or use it in a `with` statement.
    """

    revision: int

    def __init__(self, cluster: Cluster, request: Message, timeout: float) -> None:
        self._cluster, self._timeout = cluster, timeout
        # Always selects the rows that have not been received yet.
        self._request = request
        self._stream: Stream | None = None
        self._rows: collections.deque[Row] = collections.deque()
        self._is_done = False
        self._receive()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Row:
        while not self._rows:
            if self._is_done:
                raise StopIteration
            self._receive()
        return self._rows.popleft()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the scan, and frees its memory on the member."""
        self._is_done, self._stream = True, None
        self._rows.clear()

    def _receive(self) -> None:
        chunk, request = self._next_chunk(), self._request
        self.revision = request.revision = chunk.header.revision
        self._rows.extend(row_of(row.key, row, request.keys_only) for row in chunk.rows)
        if chunk.rows:
            request.resume_key = chunk.rows[-1].key
        if chunk.done or 0 < request.limit_rows <= len(chunk.rows):
            self._is_done, self._stream = True, None
        elif request.limit_rows:
            request.limit_rows -= len(chunk.rows)

    def _next_chunk(self) -> Message:
        self._cluster.check_usable()
        deadline = Deadline(self._timeout)
        if self._stream:
            try:
                return self._stream.read_before(deadline)
            except Failure as failure:
                # If the failure is final, the new stream reports it again.
                self._cluster.record_failure(self._stream.connection, failure)
                self._stream = None
        self._stream, chunk = self._cluster.retry(lambda connection: connection.open_stream(SCAN, self._request, deadline), deadline)
        return chunk
