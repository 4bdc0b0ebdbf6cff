"""The gRPC methods that the client calls, and their messages.

The messages live in a descriptor pool of their own. In protobuf's global pool, they would clash with those of an etcd
client library, and generated modules would also tie the package to a range of protobuf versions.
"""

import importlib.resources
from typing import Any, NamedTuple

from google.protobuf import descriptor_pb2, message_factory

# A protobuf message. Its class is created at run time, so type checkers cannot know its fields.
Message = Any

_FILES = descriptor_pb2.FileDescriptorSet.FromString((importlib.resources.files(__package__) / "schema.binpb").read_bytes()).file
# The message classes, by full name.
MESSAGES: dict[str, Any] = message_factory.GetMessages(_FILES)


class Method(NamedTuple):
    """A method's gRPC path, and its request and response classes."""

    path: str
    request: Any
    response: Any


def _method(service_name: str, name: str) -> Method:
    (service,) = (service for file in _FILES for service in file.service if service.name == service_name)
    (method,) = (method for method in service.method if method.name == name)
    return Method(f"/nezha.v1.{service_name}/{name}", MESSAGES[method.input_type[1:]], MESSAGES[method.output_type[1:]])


GET = _method("KvService", "Get")
PUT = _method("KvService", "Put")
DELETE = _method("KvService", "Delete")
BATCH_GET = _method("KvService", "BatchGet")
BATCH_WRITE = _method("KvService", "BatchWrite")
DELETE_RANGE = _method("KvService", "DeleteRange")
SCAN = _method("KvService", "Scan")
WATCH = _method("WatchService", "Watch")
GRANT = _method("LeaseService", "Grant")
PREPARE = _method("OutcomeService", "Prepare")
RESOLVE = _method("OutcomeService", "Resolve")
MEMBER_LIST = _method("ClusterService", "MemberList")
AUTHENTICATE = _method("AuthService", "Authenticate")
