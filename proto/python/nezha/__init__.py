"""The Python client for Nezha, a replicated key-value store for large values.

    with nezha.Client("127.0.0.1:7379") as kv:
        kv.put("greeting", "hello", ttl=3600)
        print(kv.get("greeting"))

`Client` describes the calls, and `Error` the ways in which they can fail.
"""

import pkgutil

from ._client import Client
from ._connection import Tls
from ._errors import Compacted, Conflict, Error, OutcomeUnknown, Refused, Unavailable
from ._scan import Row, Scan
from ._watch import Event, Watch

__all__ = ["Client", "Compacted", "Conflict", "Error", "Event", "OutcomeUnknown", "Refused", "Row", "Scan", "Tls", "Unavailable", "Watch"]

# Stubs generated from the schema are named nezha.v1 and nezha.etcd, and this package would otherwise hide them.
__path__ = pkgutil.extend_path(__path__, __name__)
