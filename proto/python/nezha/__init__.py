"""The Python client for Nezha, a replicated key-value store for large values.

    with nezha.Client("127.0.0.1:7379") as kv:
        kv.put("greeting", "hello", ttl=3600)
        print(kv.get("greeting"))

`Client` describes the calls, and `Error` the ways in which they can fail. `AsyncClient` has the same calls for asyncio.
"""

import pkgutil

from ._async_client import AsyncClient
from ._client import Client
from ._errors import Compacted, Conflict, Error, Incomplete, Locked, Lost, OutcomeUnknown, Refused, Unavailable
from ._lease import AsyncLease, AsyncLock, Lease, Lock
from ._native import VERSION
from ._rows import Event, Row
from ._scan import AsyncScan, Scan
from ._settings import Tls
from ._transaction import AsyncTransaction, Transaction
from ._watch import AsyncWatch, Watch

__all__ = [
    "AsyncClient",
    "AsyncLease",
    "AsyncLock",
    "AsyncScan",
    "AsyncTransaction",
    "AsyncWatch",
    "Client",
    "Compacted",
    "Conflict",
    "Error",
    "Event",
    "Incomplete",
    "Lease",
    "Lock",
    "Locked",
    "Lost",
    "OutcomeUnknown",
    "Refused",
    "Row",
    "Scan",
    "Tls",
    "Transaction",
    "Unavailable",
    "Watch",
]
__version__: str = VERSION

# Stubs generated from the schema are named nezha.v1 and nezha.etcd, and this package would otherwise hide them.
__path__ = pkgutil.extend_path(__path__, __name__)
