"""Relays in front of real members, through which a test loses, delays or changes messages."""

import contextlib
import dataclasses
import http.client
import socket
import threading

from e2e.client.python.support import Members

# A relay listens at the port of its member on this address.
RELAY_HOST = "127.0.0.2"
# The parts of HTTP/2 that the proxy needs.
PREFACE_BYTES, FRAME_HEADER_BYTES, DATA_FRAME = 24, 9, 0


def shut_down(*sockets):
    for each in sockets:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


def spawn(target, *arguments):
    thread = threading.Thread(target=target, args=arguments, daemon=True)
    thread.start()
    return thread


class Relay:
    """Forwards the TCP connections to a port, until it is closed."""

    def __init__(self, port):
        self.port, self.callers, self.listener = port, [], socket.create_server((RELAY_HOST, port))
        self.accepting = spawn(self.accept)

    def close(self):
        shut_down(self.listener)
        self.accepting.join()
        shut_down(*self.callers)
        self.listener.close()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                self.callers.append(self.listener.accept()[0])
                spawn(self.serve, self.callers[-1])

    def serve(self, caller):
        def run(copy):
            with contextlib.suppress(OSError):
                copy(caller, member, streams)
            shut_down(caller, member)

        streams = {}
        with caller, socket.socket() as member:
            if member.connect_ex(("127.0.0.1", self.port)) != 0:
                return shut_down(caller)
            for end in (caller, member):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responding = spawn(run, self.copy_responses)
            run(self.copy_requests)
            responding.join()

    def copy_requests(self, caller, member, _):
        while data := caller.recv(1 << 16):
            member.sendall(data)

    def copy_responses(self, caller, member, _):
        while data := member.recv(1 << 16):
            caller.sendall(data)


@dataclasses.dataclass(eq=False)
class Stream:
    """One gRPC call. All small puts, deletes and gets of a connection share one."""

    port: int
    caller: socket.socket
    # The bytes of responses in earlier frames.
    received: int = 0

    def disconnect(self):
        """Breaks the client's connection, with all its streams."""
        shut_down(self.caller)


@dataclasses.dataclass
class Frame:
    """A part of a stream's messages. Keys and values appear in `data` as they are, and small messages are not split."""

    stream: Stream
    header: bytes
    data: bytes
    target: socket.socket

    def forward(self):
        # Responses keep arriving after a disconnect.
        with contextlib.suppress(OSError):
            self.target.sendall(self.header + self.data)


class Proxy(Relay):
    """A relay that hands the frames with messages to the hooks of a `Proxied` cluster."""

    def __init__(self, port, cluster):
        self.cluster = cluster
        super().__init__(port)

    def copy_requests(self, caller, member, streams):
        member.sendall(caller.recv(PREFACE_BYTES, socket.MSG_WAITALL))
        for frame in self.data_frames(caller, member, caller, streams):
            self.cluster.on_request(frame)

    def copy_responses(self, caller, member, streams):
        for frame in self.data_frames(member, caller, caller, streams):
            self.cluster.on_response(frame)
            frame.stream.received += len(frame.data)

    def data_frames(self, source, target, caller, streams):
        """Yields the frames with messages, and forwards all others."""
        with source.makefile("rb") as file:
            while len(header := file.read(FRAME_HEADER_BYTES)) == FRAME_HEADER_BYTES:
                size, kind, stream_id = int.from_bytes(header[:3]), header[3], header[5:]
                frame = Frame(streams.setdefault(stream_id, Stream(self.port, caller)), header, file.read(size), target)
                if kind == DATA_FRAME and frame.data:
                    yield frame
                else:
                    frame.forward()


class Proxied(Members):
    """Members that advertise the addresses of their proxies.

    Tests replace the hooks `on_request` and `on_response`, which run in the proxies' threads. A hook may change a frame's
    data, but not its length, and must disconnect if it does not forward the frame.
    """

    client_host = RELAY_HOST

    def __enter__(self):
        self.heal()
        self.proxies = [Proxy(port, self) for port in self.client_ports]
        return super().__enter__()

    def stop(self):
        super().stop()
        for proxy in self.proxies:
            proxy.close()

    def connect(self, node, timeout):
        """The test's own requests use HTTP/1.1, and bypass the proxy."""
        return http.client.HTTPConnection(self.listen_host, self.client_ports[node], timeout=timeout)

    def heal(self):
        self.on_request = self.on_response = Frame.forward

    def lose_responses(self, should_lose):
        """Breaks the connection at the next response after each request whose data `should_lose` accepts.

        Returns a list, which grows by the lost frames.
        """
        doomed, lost = set(), []

        def on_request(frame):
            if should_lose(frame.data):
                doomed.add(frame.stream)
            frame.forward()

        def on_response(frame):
            if frame.stream in doomed:
                doomed.remove(frame.stream)
                lost.append(frame)
                frame.stream.disconnect()
            else:
                frame.forward()

        self.on_request, self.on_response = on_request, on_response
        return lost


def is_resolve(frame):
    """Whether a request asks for the outcome of a write. No other message contains the path of a method."""
    return b"/nezha.v1." in frame.data
