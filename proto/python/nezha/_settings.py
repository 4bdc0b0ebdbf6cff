"""The settings of a client, which survive fork and pickle, unlike its connections."""

import contextlib
import dataclasses
import os
import stat
import weakref
from collections.abc import Iterable

from . import _native
from ._types import Duration


@dataclasses.dataclass(frozen=True)
class Tls:
    """The PEM files for TLS, which the client reads again for each connection.

    `ca_file` verifies the members, and defaults to the CAs that the operating system trusts. Set `cert_file` and
    `key_file` if the members require a client certificate.
    """

    ca_file: str | os.PathLike[str] | None = None
    cert_file: str | os.PathLike[str] | None = None
    key_file: str | os.PathLike[str] | None = None

    def __post_init__(self) -> None:
        if (self.cert_file is None) != (self.key_file is None):
            raise ValueError("a client certificate needs both cert_file and key_file")


class BaseClient:
    """What `Client` and `AsyncClient` have in common."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: Duration = 30,
        tls: Tls | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        if (user is None) != (password is None):
            raise ValueError("a login needs both user and password")
        login = None if user is None or password is None else (user, password)
        self._settings = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints), timeout, tls, login
        self._create_cluster()

    def __getstate__(self) -> dict[str, object]:
        return {name: value for name, value in vars(self).items() if name != "_cluster"}

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state)
        self._create_cluster()

    def _create_cluster(self) -> None:
        self._cluster = _native.Cluster(*self._settings)
        _CLIENTS.add(self)


_CLIENTS: weakref.WeakSet[BaseClient] = weakref.WeakSet()


def _close_inherited_sockets() -> None:
    for client in _CLIENTS:
        for descriptor, inode in client._cluster.leave_parent().items():
            # The parent may have closed the socket long ago, and used its number for something else.
            with contextlib.suppress(OSError):
                status = os.fstat(descriptor)
                if stat.S_ISSOCK(status.st_mode) and status.st_ino == inode:
                    os.close(descriptor)


os.register_at_fork(after_in_child=_close_inherited_sockets)
