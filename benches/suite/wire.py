"""Minimal protobuf and HTTP/2, for clients that must use little CPU time or control each frame."""

import struct

# Types and flags of HTTP/2 frames.
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY = 0, 1, 3, 4, 6, 7
ACK = END_STREAM = 1
END_HEADERS = 4


def field(number, content):
    """Encodes a length-delimited protobuf field."""
    head, length = [number << 3 | 2], len(content)
    while length >= 0x80:
        head.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*head, length]) + content


def frame(type_, flags, stream, payload=b""):
    return struct.pack(">IBI", len(payload) << 8 | type_, flags, stream) + payload
