"""The calls of the client, which translate their arguments to requests."""

from collections.abc import Iterable, Mapping
from typing import Self, TypeVar

from ._cluster import Cluster
from ._connection import Tls
from ._deadline import Deadline
from ._errors import Conflict
from ._leases import Leases
from ._scan import Row, Scan, row_of
from ._schema import AUTHENTICATE, BATCH_GET, BATCH_WRITE, DELETE, DELETE_RANGE, GET, GRANT, PUT, SCAN, Message, Method
from ._watch import Watch

# A key or value. Text is stored as UTF-8, and always comes back as bytes.
Data = str | bytes | bytearray | memoryview
# A mapping's key type must match exactly, so `Data` would reject a dict[str, bytes].
PutKey = TypeVar("PutKey", bound=str | bytes)
CheckedKey = TypeVar("CheckedKey", bound=str | bytes)


class Client:
    """A client of one Nezha cluster. Share it between threads, but create a new one in each process.

    Reads are linearizable, and a write returns once a majority has synced it. Calls block, and move to another member
    when one fails, without ever applying a write twice. They raise a subclass of `Error`.

    Args:
        endpoints: "host:port", several of them separated by commas, or a list. The client connects on first use and discovers
            the other members, so one is enough, but list them all if your program must start while a member is down.
        timeout: The seconds that a call may take, including retries, unless it passes its own `timeout`. A single member
            gets at most half of that time, so allow twice what your largest transfer needs.
        tls: The certificates for TLS. Without it, the client uses TLS only if an endpoint starts with "https://".
        user: The user to log in as, with `password`. The client logs in again whenever its token expires.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: float = 30,
        tls: Tls | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        if (user is None) != (password is None):
            raise ValueError("a login needs both user and password")
        login = None if user is None else AUTHENTICATE.request(name=user, password=password)
        self._timeout = timeout
        self._cluster = cluster = Cluster(endpoints.split(",") if isinstance(endpoints, str) else endpoints, tls, login)
        self._leases = Leases(lambda seconds, deadline: cluster.write(GRANT, GRANT.request(TTL=seconds), deadline).ID)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections, which ends all calls, scans and watches. Keys keep their TTL."""
        self._cluster.close()

    def get(self, key: Data, *, timeout: float | None = None) -> bytes | None:
        """Returns a key's value, or None if the key does not exist."""
        row = self.get_row(key, timeout=timeout)
        return None if row is None else row.value

    def get_row(self, key: Data, *, keys_only: bool = False, timeout: float | None = None) -> Row | None:
        """Returns a key's value with its size and revision, or None. With `keys_only`, the value is not fetched."""
        request = GET.request(key=_bytes(key), keys_only=keys_only)
        response = self._cluster.read(GET, request, self._deadline(timeout))
        return row_of(request.key, response, keys_only) if response.found else None

    def batch_get(self, keys: Iterable[Data], *, keys_only: bool = False, timeout: float | None = None) -> list[Row | None]:
        """Reads keys at one revision, and returns a row or None for each, in the same order.

        By default, the cluster allows 128 keys. Their values may total 2 GiB.
        """
        request = BATCH_GET.request(keys=_keys(keys), keys_only=keys_only)
        response = self._cluster.read(BATCH_GET, request, self._deadline(timeout))
        rows = {row.key: row_of(row.key, row, keys_only) for row in response.rows}
        return [rows.get(key) for key in request.keys]

    def put(self, key: Data, value: Data, *, ttl: float | None = None, if_revision: int | None = None, timeout: float | None = None) -> int:
        """Writes a key, and returns its new revision. By default, the cluster allows values of up to 16 MiB.

        Args:
            ttl: Deletes the key this many seconds after the call, and never earlier. Without a failover or overload, it is late
                by at most a tenth of the TTL or three seconds, whichever is longer. Each put replaces or removes the key's TTL.
            if_revision: Raises `Conflict` unless the key's last write has this revision, or with 0, unless the key is absent.
        """
        request = PUT.request(key=_bytes(key), value=_bytes(value), precondition=_precondition(if_revision))
        response = self._write_puts(PUT, request, [request], ttl, self._deadline(timeout))
        _check_succeeded(response, request.key, if_revision)
        return response.mod_revision

    def delete(self, key: Data, *, if_revision: int | None = None, timeout: float | None = None) -> bool:
        """Deletes a key, and returns whether it existed. `if_revision` works as in `put`."""
        request = DELETE.request(key=_bytes(key), precondition=_precondition(if_revision))
        response = self._cluster.write(DELETE, request, self._deadline(timeout))
        _check_succeeded(response, request.key, if_revision)
        return response.deleted

    def batch_write(
        self,
        put: Mapping[PutKey, Data] | None = None,
        *,
        delete: Iterable[Data] = (),
        if_revisions: Mapping[CheckedKey, int] | None = None,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Puts and deletes keys atomically, and returns the resulting revision. By default, the cluster allows 128 keys.

        Args:
            put: The new values, by key.
            delete: The keys to delete, none of which may be in `put`.
            if_revisions: Raises `Conflict` and changes nothing unless each of these keys has the given revision, or with 0 is
                absent. They need not be keys that the batch writes.
            ttl: The TTL of all keys in `put`, as for a single put.
        """
        conditions = {_bytes(key): _precondition(revision) for key, revision in (if_revisions or {}).items()}
        request = BATCH_WRITE.request()
        for key, value in (put or {}).items():
            request.operations.add(put={"key": _bytes(key), "value": _bytes(value), "precondition": conditions.pop(_bytes(key), None)})
        puts = [operation.put for operation in request.operations]
        for deleted in _keys(delete):
            request.operations.add(delete={"key": deleted, "precondition": conditions.pop(deleted, None)})
        for checked, precondition in conditions.items():
            request.operations.add(check={"key": checked, "precondition": precondition})
        response = self._write_puts(BATCH_WRITE, request, puts, ttl, self._deadline(timeout))
        if not response.succeeded:
            raise Conflict("a key does not have the revision in if_revisions; nothing was changed")
        return response.header.revision

    def delete_range(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None, timeout: float | None = None) -> int:
        """Atomically deletes the keys that `scan` would return, up to a million, and returns their number.

        An empty argument raises ValueError, because it is usually a mistake. To delete all keys, pass start=b"\\0". A delete
        that is larger than the cluster's history cannot be undone, and drops the history of all other keys too.
        """
        bounds = {name: _bytes(bound) for name, bound in {"prefix": prefix, "start": start, "end": end}.items() if bound is not None}
        if not bounds or not all(bounds.values()):
            raise ValueError(r'delete_range needs a prefix, start or end, and none may be empty; to delete all keys, pass start=b"\0"')
        return self._cluster.write(DELETE_RANGE, DELETE_RANGE.request(**bounds), self._deadline(timeout)).deleted

    def scan(
        self,
        *,
        prefix: Data = b"",
        start: Data = b"",
        end: Data = b"",
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        timeout: float | None = None,
    ) -> Scan:
        """Returns an iterator over the keys that have `prefix` and lie from `start` up to, but excluding, `end`.

        Args:
            reverse: Returns the keys in descending order.
            limit: The maximum number of rows.
            keys_only: Returns sizes and revisions, without fetching the values.
            timeout: Applies to each wait for more rows, not to the whole scan.
        """
        if limit is not None and limit < 1:
            raise ValueError(f"limit must be at least 1, not {limit}")
        request = SCAN.request(prefix=_bytes(prefix), start=_bytes(start), end=_bytes(end), reverse=reverse, limit_rows=limit, keys_only=keys_only)
        return Scan(self._cluster, request, self._deadline(timeout).timeout)

    def watch(self, key: Data | None = None, *, prefix: Data | None = None, start_revision: int = 0, timeout: float | None = None) -> Watch:
        """Returns an iterator over the changes to one key, or to all keys with a prefix. It misses no write after this call.

        Args:
            start_revision: Starts with the changes of this revision instead, such as a scan's revision plus one.
            timeout: Applies to starting and resuming the watch. To limit the wait for a change, use `Watch.poll`.
        """
        if key is not None and prefix is None:
            first, range_end = _bytes(key), b""
        elif prefix is not None and key is None:
            first, range_end = _prefix_range(_bytes(prefix))
        else:
            raise ValueError("a watch needs either a key or a prefix")
        return Watch(self._cluster, first, range_end, start_revision, self._deadline(timeout).timeout)

    def _deadline(self, timeout: float | None) -> Deadline:
        self._cluster.check_usable()
        return Deadline(self._timeout if timeout is None else timeout)

    def _write_puts(self, method: Method, request: Message, puts: list[Message], ttl: float | None, deadline: Deadline) -> Message:
        """Sends a write, and gives the TTL to `puts`, which are parts of the request."""

        def send(lease: int) -> Message:
            for put in puts:
                put.lease = lease
            return self._cluster.write(method, request, deadline)

        if ttl is None or not puts:
            return send(0)
        return self._leases.write(send, ttl, len(puts), sum(len(put.key) + len(put.value) for put in puts), deadline)


def _bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"keys and values must be bytes or str, not {type(data).__name__}")


def _keys(keys: Iterable[Data]) -> list[bytes]:
    # Iterating over one key would turn each of its characters into a key.
    if isinstance(keys, Data):
        raise TypeError("expected a list of keys, not a single key")
    return [_bytes(key) for key in keys]


def _precondition(revision: int | None) -> dict[str, int] | None:
    if revision is None:
        return None
    return {"absent": True} if revision == 0 else {"mod_revision": revision}


def _check_succeeded(response: Message, key: bytes, if_revision: int | None) -> None:
    if not response.succeeded:
        raise Conflict(f"key {key!r} has revision {response.mod_revision}, not {if_revision} (0 means absent); nothing was changed")


def _prefix_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Returns the first key with a prefix, and the first key after all of those. A zero byte stands for an open end."""
    stem = prefix.rstrip(b"\xff")
    return prefix or b"\0", stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"
