"""Clients that ask each PostgreSQL server ten times a second whether it is a primary, and then insert a numbered row."""

import contextlib
import dataclasses
import itertools
import socket
import struct
import threading
import time

# The timeline that a primary writes. Replicas return no row.
TIMELINE = "SELECT left(pg_walfile_name(pg_current_wal_insert_lsn()), 8) WHERE NOT pg_is_in_recovery()"


@contextlib.contextmanager
def connect(port, timeout):
    """Yields a function that runs a query with one column and returns its rows. Every failure raises OSError.

    Unlike libpq, this client has a timeout for queries: a commit blocks while the synchronous replica does not respond.
    """
    with socket.create_connection(("127.0.0.1", port), timeout) as connection, connection.makefile("rb") as stream:

        def read(size):
            data = stream.read(size)
            if len(data) < size:
                raise ConnectionResetError("the server closed the connection")
            return data

        def call(kind, body):
            connection.sendall(kind + struct.pack("!I", len(body) + 4) + body)
            rows = []
            while kind != b"Z":
                kind, size = struct.unpack("!cI", read(5))
                body = read(size - 4)
                if kind == b"D":
                    rows.append(body[6:].decode())
                # A warning counts as an error: a commit that was not replicated has one.
                elif kind in b"EN":
                    raise OSError(body.replace(b"\0", b" ").decode(errors="replace"))
            return rows

        call(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0\0")
        yield lambda sql: call(b"Q", sql.encode() + b"\0")


def query(port, sql):
    with connect(port, 30) as run:
        return run(sql)


@dataclasses.dataclass
class Commit:
    node: str
    timeline: int
    number: int
    start: float
    end: float


@dataclasses.dataclass
class Session:
    """A connection to a primary. It ends when the server becomes a replica, so the server was a primary the whole time."""

    node: str
    first_response: float
    last_request: float


class Clients:
    """One thread per server. All times are those of `time.monotonic`."""

    def __init__(self, ports):
        self.numbers = itertools.count(1)
        # Acknowledged commits.
        self.commits = []
        self.sessions = []
        for node, port in ports.items():
            threading.Thread(target=self.work, args=(node, port), daemon=True).start()

    def work(self, node, port):
        while True:
            session = None
            with contextlib.suppress(OSError), connect(port, 2) as run:
                while True:
                    start = time.monotonic()
                    for timeline in run(TIMELINE):
                        if not session:
                            session = Session(node, time.monotonic(), start)
                            self.sessions.append(session)
                        session.last_request = start
                        number, start = next(self.numbers), time.monotonic()
                        run(f"INSERT INTO numbers VALUES ({number})")
                        self.commits.append(Commit(node, int(timeline, 16), number, start, time.monotonic()))
                    time.sleep(0.1)
            time.sleep(0.1)

    def outage(self, since):
        """Returns the longest time without an acknowledged commit, in seconds."""
        ends = sorted(commit.end for commit in self.commits if commit.end > since)
        return max(after - before for before, after in itertools.pairwise([since, *ends, time.monotonic()]))

    def two_primaries(self, since):
        """Yields a text for each pair of sessions whose servers were primaries at the same time."""
        for one, other in itertools.combinations([each for each in self.sessions if each.last_request > since], 2):
            if one.node != other.node and one.last_request > other.first_response and other.last_request > one.first_response:
                yield f"{one.node} and {other.node} were primaries at the same time"

    def two_writers(self):
        """Yields a text for each commit after the start of a newer timeline, or by a second server on the same timeline."""
        commits, firsts = sorted(self.commits, key=lambda commit: commit.end), {}
        for commit in commits:
            first = firsts.setdefault(commit.timeline, commit)
            if first.node != commit.node:
                yield f"{first.node} and {commit.node} both acknowledged commits on timeline {commit.timeline}"
            if any(newer.timeline > commit.timeline and newer.end < commit.start for newer in firsts.values()):
                yield f"{commit.node} acknowledged row {commit.number} on timeline {commit.timeline} after a newer one began"

    def check_rows(self, port):
        """Returns True if a server has all acknowledged rows, and raises ValueError otherwise."""
        acknowledged = {commit.number for commit in self.commits[:]}
        # Gives the replicas time to replay the newest rows.
        time.sleep(0.5)
        if missing := sorted(acknowledged - set(map(int, query(port, "SELECT number FROM numbers")))):
            raise ValueError(f"{len(missing)} rows are missing, such as {missing[:3]}")
        return True
