"""The blocking client."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Literal, Self, overload

from . import _native, _transaction
from ._lease import BaseLease, Lease, Lock, hold
from ._rows import Row
from ._scan import Scan
from ._settings import BaseClient
from ._transaction import Transaction
from ._types import CheckedKey, Data, Duration, Pairs, PutKey, T
from ._waiting import wait
from ._watch import Watch


class Client(BaseClient):
    """A client of one Nezha cluster. Threads may share it, and after a fork or pickling it opens connections of its own.

    Reads are linearizable, and a write returns once a majority has synced it. Calls block, and move to another member
    when one fails, without ever applying a write twice. They raise a subclass of `Error`. A write that is interrupted,
    for example by Ctrl-C, has an unknown outcome.

    Keys and values are text or any buffer, and durations are seconds or a `timedelta`.

    Args:
        endpoints: "host:port", several of them separated by commas, or a list. The client connects on first use and discovers
            the other members, so one is enough, but list them all if your program must start while a member is down.
        timeout: The time that a call may take, including retries, unless it passes its own `timeout`.
        tls: The certificates for TLS. Without it, the client uses TLS only if an endpoint starts with "https://".
        user: The user to log in as, with `password`. The client logs in again whenever its token expires. A pickled client
            contains the password.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections, which ends all calls, scans and watches, and lets leases expire. Keys keep their TTL."""
        self._cluster.close()

    def get(self, key: Data, *, revision: int = 0, timeout: Duration | None = None) -> bytes | None:
        """Returns a key's value, or None if the key does not exist.

        Args:
            revision: Reads the state at this revision of the history instead of the current one.
        """
        return wait(self._cluster.calls(timeout).get(key, revision))

    @overload
    def get_row(self, key: Data, *, keys_only: Literal[False] = False, revision: int = 0, timeout: Duration | None = None) -> Row[bytes] | None: ...

    @overload
    def get_row(self, key: Data, *, keys_only: bool, revision: int = 0, timeout: Duration | None = None) -> Row | None: ...

    def get_row(self, key: Data, *, keys_only: bool = False, revision: int = 0, timeout: Duration | None = None) -> Row | None:
        """Like `get`, but returns the value with its size and revision. With `keys_only`, the value is not fetched."""
        return wait(self._cluster.calls(timeout).get_row(key, keys_only, revision))

    @overload
    def batch_get(
        self, keys: Iterable[Data], *, keys_only: Literal[False] = False, revision: int = 0, timeout: Duration | None = None
    ) -> list[Row[bytes] | None]: ...

    @overload
    def batch_get(self, keys: Iterable[Data], *, keys_only: bool, revision: int = 0, timeout: Duration | None = None) -> list[Row | None]: ...

    def batch_get(self, keys: Iterable[Data], *, keys_only: bool = False, revision: int = 0, timeout: Duration | None = None) -> Sequence[Row | None]:
        """Reads keys at one revision, and returns a row or None for each, in the same order.

        By default, the cluster allows 128 keys. Their values may total 2 GiB.
        """
        return wait(self._cluster.calls(timeout).batch_get(keys, keys_only, revision))

    def get_many(self, keys: Iterable[Data], *, timeout: Duration | None = None) -> list[bytes | None]:
        """Returns the values of any number of keys, in the same order. Unlike in `batch_get`, their revisions may differ."""
        return wait(self._cluster.calls(timeout).get_many(keys))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: BaseLease | None = None,
        if_revision: int | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Writes a key, and returns its new revision. By default, the cluster allows values of up to 16 MiB.

        Args:
            ttl: Deletes the key after this time, and never earlier.
            keep_ttl: Keeps the key's TTL or lease, which a put otherwise replaces or removes.
            lease: Deletes the key when this lease or lock ends.
            if_revision: Raises `Conflict` unless the key's last write has this revision, or with 0, unless the key is absent.
        """
        return wait(self._cluster.calls(timeout).put(key, value, (ttl, keep_ttl, lease), if_revision))

    def put_many(self, pairs: Pairs[PutKey], *, ttl: Duration | None = None, timeout: Duration | None = None) -> None:
        """Writes any number of keys, from a mapping or from pairs. This is not atomic, and raises `Incomplete` if a put fails.

        If a key occurs more than once, its last value wins. The timeout applies to the whole call.
        """
        wait(self._cluster.calls(timeout).put_many(pairs, ttl))

    def delete(self, key: Data, *, if_revision: int | None = None, timeout: Duration | None = None) -> bool:
        """Deletes a key, and returns whether it existed. `if_revision` works as in `put`."""
        return wait(self._cluster.calls(timeout).delete(key, if_revision))

    def batch_write(
        self,
        put: Mapping[PutKey, Data] | None = None,
        *,
        delete: Iterable[Data] = (),
        if_revisions: Mapping[CheckedKey, int] | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: BaseLease | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Puts and deletes keys atomically, and returns the resulting revision. By default, the cluster allows 128 keys.

        Args:
            put: The new values, by key. `ttl`, `keep_ttl` and `lease` apply to all of them, as for a single put.
            delete: The keys to delete, none of which may be in `put`.
            if_revisions: Raises `Conflict` and changes nothing unless each of these keys has the given revision, or with 0 is
                absent. They need not be keys that the batch writes.
        """
        return wait(self._cluster.calls(timeout).batch_write(put, delete, if_revisions, (ttl, keep_ttl, lease)))

    def delete_range(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None, timeout: Duration | None = None) -> int:
        """Atomically deletes the keys that `scan` would return, up to a million, and returns their number.

        An empty argument raises ValueError, because it is usually a mistake. To delete all keys, pass start=b"\\0". A delete
        that is larger than the cluster's history cannot be undone, and drops the history of all other keys too.
        """
        return wait(self._cluster.calls(timeout).delete_range(prefix, start, end))

    def ttl(self, key: Data, *, timeout: Duration | None = None) -> float | None:
        """Returns the seconds until a key expires, `math.inf` if it never does, or None if it does not exist."""
        return wait(self._cluster.calls(timeout).ttl(key))

    def set_ttl(self, key: Data, ttl: Duration | None, *, timeout: Duration | None = None) -> bool:
        """Makes a key expire after `ttl`, or with None never, and returns whether it exists. Its revision stays the same."""
        return wait(self._cluster.calls(timeout).set_ttl(key, ttl))

    @overload
    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: Literal[False] = False,
        revision: int = 0,
        timeout: Duration | None = None,
    ) -> Scan[bytes]: ...

    @overload
    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool,
        revision: int = 0,
        timeout: Duration | None = None,
    ) -> Scan: ...

    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        revision: int = 0,
        timeout: Duration | None = None,
    ) -> Scan:
        """Returns an iterator over the keys that have `prefix` and lie from `start` up to, but excluding, `end`.

        Args:
            reverse: Returns the keys in descending order.
            limit: The maximum number of rows.
            keys_only: Returns sizes and revisions, without fetching the values.
            revision: Reads the state at this revision, such as that of an earlier scan.
            timeout: Applies to each wait for more rows, not to the whole scan.
        """
        native = _native.Scan(self._cluster.calls(timeout), (prefix, start, end), reverse, limit, keys_only, revision)
        return Scan(native)._receive()

    def watch(self, key: Data | None = None, *, prefix: Data | None = None, start_revision: int = 0, timeout: Duration | None = None) -> Watch:
        """Returns an iterator over the changes to one key, or to all keys with a prefix. It misses no write after this call.

        Args:
            start_revision: Starts with the changes of this revision instead, such as a scan's revision plus one.
            timeout: Applies to starting and resuming the watch. To limit the wait for a change, use `Watch.poll`.
        """
        native = _native.Watch(self._cluster.calls(timeout), key, prefix, start_revision)
        return Watch(native, wait(native.start()))

    def transaction(self, body: Callable[[Transaction], T], *, timeout: Duration | None = None) -> T:
        """Calls `body`, commits its writes atomically, and returns its result. If it raises, nothing is written.

        If someone changes a key that `body` has read, it runs again, so it should have no other effects. Conflicts until
        the timeout raise `Conflict`. By default, the cluster allows 128 keys to be read, and as many to be written.
        """
        return _transaction.run(self._cluster.calls(timeout), body)

    @contextlib.contextmanager
    def lease(self, ttl: Duration = 10, *, timeout: Duration | None = None) -> Iterator[Lease]:
        """Holds a lease for a `with` block. Its keys are deleted after the block, or `ttl` after this process has died.

        Leaving the block raises `Lost` if the lease has ended early.
        """
        with hold(_native.Lease(self._cluster.calls(timeout), ttl, None), Lease) as lease:
            yield lease

    @contextlib.contextmanager
    def lock(self, name: Data, *, ttl: Duration = 10, timeout: Duration | None = None) -> Iterator[Lock]:
        """Holds a lock for a `with` block, and otherwise works like `lease`. It is not reentrant.

        Callers get the lock in the order in which they asked, including `kvctl lock` and etcd's clients. Store no other keys
        under `name` and a slash. Raises `Locked` after the timeout, which may be `math.inf`.
        """
        with hold(_native.Lease(self._cluster.calls(timeout), ttl, name), Lock) as lock:
            yield lock
