"""Minimal protobuf and HTTP/2 for benches/kubernetes/run.py. The client shares the cores with the servers, so it must use little CPU time."""

import selectors
import socket
import struct
import time

from clusters import Failed

PROTOBUF = "application/vnd.kubernetes.protobuf"
# Prefix of each protobuf message of the Kubernetes API.
MAGIC = b"k8s\0"
# Types and flags of HTTP/2 frames.
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY = 0, 1, 3, 4, 6, 7
ACK = END_STREAM = 1
END_HEADERS = 4
PROGRESS_INTERVAL = 0.1


def field(number, content):
    """Encodes a length-delimited protobuf field."""
    head, length = [number << 3 | 2], len(content)
    while length >= 0x80:
        head.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*head, length]) + content


def fields(message):
    """Yields the number and the content of each length-delimited field, without copying. Skips integers."""
    message, at = memoryview(message), 0

    def varint():
        nonlocal at
        value = shift = 0
        while message[at] & 0x80:
            value |= (message[at] & 0x7F) << shift
            at, shift = at + 1, shift + 7
        at += 1
        return value | message[at - 1] << shift

    while at < len(message):
        key, value = varint(), varint()
        if key & 7 == 2:
            yield key >> 3, message[at : at + value]
            at += value


def find(message, *numbers):
    """Returns the content of a nested field; empty if the field is missing."""
    for number in numbers:
        message = next((content for found, content in fields(message) if found == number), b"")
    return message


def encode_config_map(name, text):
    kind = field(1, b"v1") + field(2, b"ConfigMap")
    item = field(1, field(1, name)) + field(2, field(1, b"x") + field(2, text))
    return MAGIC + field(1, kind) + field(2, item)


def decode_config_map(item):
    """Returns the name and the first value of an item in a list."""
    return bytes(find(item, 1, 1)), bytes(find(item, 2, 2))


def parse_list(response):
    """Returns the encoded items of a list, and the token for the next page."""
    listing = find(memoryview(response)[len(MAGIC) :], 2)
    return [item for number, item in fields(listing) if number == 2], bytes(find(listing, 1, 3)).decode()


def frame(type_, flags, stream, payload=b""):
    return struct.pack(">IBI", len(payload) << 8 | type_, flags, stream) + payload


def grpc_frame(message):
    return frame(DATA, 0, 1, struct.pack(">BI", 0, len(message)) + message)


PROGRESS_REQUEST = grpc_frame(field(3, b""))


class WatchStream:
    """An HTTP/2 connection with one watch stream, as the API server opens it for the watch cache of a kind."""

    def __init__(self, endpoint, prefix):
        host, port = endpoint.split(":")
        self.socket = socket.create_connection((host, int(port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.frames = self.messages = b""
        headers = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.Watch/Watch", ":authority": endpoint}
        headers |= {"content-type": "application/grpc", "te": "trailers", "hasleader": "true"}
        # HPACK literals without indexing.
        block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items()).encode()
        # The last two fields set progress_notify and prev_kv.
        create = field(1, field(1, prefix + b"/") + field(2, prefix + b"0") + b"\x20\x01\x30\x01")
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0)
        self.socket.sendall(preface + frame(HEADERS, END_HEADERS, 1, block) + grpc_frame(create))
        while not self.receive():
            pass

    def receive(self):
        """Reads once from the socket, and returns the number of complete responses.

        The client never extends the initial window of 64 KiB, which suffices for two minutes of progress responses.
        """
        if not (received := self.socket.recv(1 << 16)):
            raise Failed("the store closed the connection of a watch stream")
        self.frames += received
        while len(self.frames) >= (end := 9 + int.from_bytes(self.frames[:3])):
            type_, flags, payload, self.frames = self.frames[3], self.frames[4], self.frames[9:end], self.frames[end:]
            if type_ == DATA:
                self.messages += payload
            elif type_ in (SETTINGS, PING) and not flags & ACK:
                self.socket.sendall(frame(type_, ACK, 0, payload if type_ == PING else b""))
            elif type_ in (RST_STREAM, GOAWAY) or (type_ == HEADERS and flags & END_STREAM):
                raise Failed(f"the store ended a watch stream with a frame of type {type_}: {payload}")
        count = 0
        while len(self.messages) >= (end := 5 + int.from_bytes(self.messages[1:5])):
            self.messages = self.messages[end:]
            count += 1
        return count


class WatchStreams:
    """Watch streams on keys without writes, distributed evenly over the members."""

    # The requests of one interval are sent in this number of batches, because the timers of real clients are
    # independent.
    BATCHES = 20

    def __init__(self, endpoints, count):
        self.streams = [WatchStream(endpoints[i % len(endpoints)], b"/idle/%d" % i) for i in range(count)]
        self.selector = selectors.DefaultSelector()
        for stream in self.streams:
            self.selector.register(stream.socket, selectors.EVENT_READ, stream)

    def request_progress(self, count, seconds):
        """Sends a progress request on `count` streams in each interval. Returns the number of responses."""
        responses, began, step = 0, time.monotonic(), PROGRESS_INTERVAL / self.BATCHES
        for batch in range(round(seconds / step)):
            for stream in self.streams[batch % self.BATCHES : count : self.BATCHES]:
                stream.socket.sendall(PROGRESS_REQUEST)
            time.sleep(max(0, began + (batch + 1) * step - time.monotonic()))
            responses += sum(key.data.receive() for key, _ in self.selector.select(0))
        return responses

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.selector.close()
        for stream in self.streams:
            stream.socket.close()
