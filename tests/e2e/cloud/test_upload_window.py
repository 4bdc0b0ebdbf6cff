"""The window of a distant client grows, and shrinks without stopping an upload. The client delays its pongs."""

import collections
import socket
import struct
import time

import pytest

from e2e.support import TIMEOUT
from units import KIB, MIB
from wire import ACK, DATA, END_HEADERS, HEADERS, PING, SETTINGS, frame

pytestmark = pytest.mark.ci

WINDOW_UPDATE = 8
INITIAL_WINDOW_SIZE = 4
ROUND_TRIP_SECONDS = 0.05


class DistantClient:
    def __init__(self, connection):
        self.connection = connection
        self.input = connection.makefile("rb")
        self.initial_window = 65535
        # For each stream: the increments of its window, minus the sent bytes.
        self.credit = collections.Counter()
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0))
        self.receive_until(lambda: self.credit[0] > 0)

    def receive_until(self, condition):
        end = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < end, f"timeout with a window of {self.initial_window}"
            length_and_type, flags, stream = struct.unpack(">IBI", self.input.read(9))
            length, type_ = divmod(length_and_type, 256)
            payload = self.input.read(length)
            if type_ == WINDOW_UPDATE:
                self.credit[stream] += int.from_bytes(payload)
            elif type_ == PING:
                time.sleep(ROUND_TRIP_SECONDS)
                self.connection.sendall(frame(PING, ACK, 0, payload))
            elif type_ == SETTINGS and not flags & ACK:
                self.initial_window = dict(struct.iter_unpack(">HI", payload))[INITIAL_WINDOW_SIZE]
                self.connection.sendall(frame(SETTINGS, ACK, 0))
            else:
                assert type_ == SETTINGS, f"stream {stream} has ended: {payload}"

    def start_put(self, stream, message_bytes):
        headers = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.KV/Put", ":authority": "test"}
        headers["content-type"] = "application/grpc"
        # HPACK literals without indexing.
        block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items())
        self.connection.sendall(frame(HEADERS, END_HEADERS, stream, block.encode()))
        self.send_frame(stream, struct.pack(">BI", 0, message_bytes))

    def send_frame(self, stream, data):
        self.receive_until(lambda: self.initial_window + self.credit[stream] >= len(data))
        self.credit[stream] -= len(data)
        self.connection.sendall(frame(DATA, 0, stream, data))

    def upload(self, stream, size):
        for _ in range(size // (16 * KIB)):
            self.send_frame(stream, bytes(16 * KIB))


def test_the_window_grows_with_the_distance_and_shrinks_if_calls_wait(nezha):
    with socket.create_connection(("127.0.0.1", nezha.client_ports[0]), TIMEOUT) as connection:
        client = DistantClient(connection)
        client.start_put(1, 16 * MIB)
        client.upload(1, 512 * KIB)
        client.receive_until(lambda: client.initial_window == 4 * MIB)
        # This is too little for a WINDOW_UPDATE, but more than the small window.
        client.upload(1, 768 * KIB)
        # These puts wait until the first one has arrived.
        for stream in range(3, 200, 2):
            client.start_put(stream, MIB)
            client.upload(stream, 16 * KIB)
        client.receive_until(lambda: client.initial_window == 256 * KIB)
        client.upload(1, 4 * MIB)
