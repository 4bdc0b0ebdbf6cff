"""Three members of each compared store. All acknowledge a put only after at least two members have synced it.

Compression is left at each store's default. docs/benchmarks.md lists the guarantees and the other settings.
"""

import dataclasses
import json
import math
import mmap
import os
import pathlib
import platform
import random
import re
import shutil
import signal
import socket
import uuid

import clusters
from clusters import ROOT, Failed, tree_bytes, wait_for
from stage import LOAD_LIMIT
from units import MIB

SCAN_ROWS = 100
# Where `deps.sh peers` and `unpack_nats_and_ceph` put the servers.
POSTGRESQL, MONGODB, SID = (ROOT / "target" / name for name in ("postgresql", "mongodb", "debian-sid"))
SID_LIBRARIES = SID / f"usr/lib/{platform.machine()}-linux-gnu"


@dataclasses.dataclass(frozen=True)
class Dataset:
    """The keys of one load, which get a table, collection or prefix of their own."""

    # The property `valueformat` of `kvctl bench ycsb`.
    value_format: str
    size: int
    keys: int
    # A file of bytes in this format, from which the other stores' values are cut.
    pool: pathlib.Path

    @property
    def table(self):
        return f"{self.value_format}{self.size}"

    @property
    def bytes(self):
        return self.keys * self.size


def file_bytes(path):
    """Total length of the files below `path`, which leaves out blocks that are preallocated behind their end."""
    return tree_bytes(path, lambda stat: stat.st_size)


def from_sid(program):
    """Returns the command that runs a program of Debian unstable with its own libraries."""
    loader = next(SID_LIBRARIES.glob("ld-linux-*"))
    return [loader, "--library-path", f"{SID_LIBRARIES}:{SID_LIBRARIES}/ceph", SID / program]


class Store(clusters.Cluster):
    """A cluster that the comparison can load and measure. `binary` is the load generator from benches/peers."""

    title = ""
    reads = ("get", "scan")

    def __init__(self, stage, binary):
        super().__init__(binary, stage.work / "data" / self.store)
        self.stage = stage

    def address(self, node):
        """Returns the address of a member in the form that the store's library expects."""
        raise NotImplementedError

    def data_bytes(self, node):
        """Returns the disk space of a member's keys and values, without logs that the store recycles or trims."""
        raise NotImplementedError

    def create(self, table):
        """Creates a table, if the store needs that."""

    def leader_of(self, table):
        """Returns the member that the clients of a table call."""
        return 0

    def flush(self):
        """Makes all members write what they have postponed."""

    def version(self):
        return re.search(r"\d+(\.\d+)+", self.run(*self.command(0), "--version"))[0]

    def run(self, program, *arguments, timeout=120):
        return self.stage.run(program, arguments, timeout=timeout)

    def admin(self, target, request, node=0):
        """Runs an administrative request, which is text or becomes JSON. Returns the text of the response."""
        if all(self.processes):
            self.check_running()
        text = request if isinstance(request, str) else json.dumps(request)
        return self.run(self.binary, self.store, self.address(node), "admin", target, text).strip()

    def load(self, operation, dataset, clients, seconds=LOAD_LIMIT, warmup=0):
        """Runs put, get-all, get or scan. Returns `ops`, `seconds` and `seed`. Raises Failed if a request fails."""
        seed = random.getrandbits(32)
        arguments = [self.store, self.address(self.leader_of(dataset.table)), operation, dataset.table, dataset.keys, dataset.size]
        arguments += [dataset.pool, clients, SCAN_ROWS, warmup, seconds, seed]
        return json.loads(self.run(self.binary, *arguments, timeout=warmup + seconds + 60)) | {"seed": seed}


class Nezha(Store, clusters.Nezha):
    """Nezha with its default options. Its load generator is kvctl."""

    store = driver = "nezha"
    title = "Nezha"

    def __init__(self, stage, _load_generator=None):
        super().__init__(stage, stage.program("kvd"))
        self.options = stage.options.kvd_options.split()

    def data_bytes(self, node):
        # The log counts, because it holds the values.
        return file_bytes(self.data_dir(node))

    def load(self, operation, dataset, clients, seconds=LOAD_LIMIT, warmup=0):
        properties = {"table": dataset.table, "valueformat": dataset.value_format}
        properties |= {"minscanlength": SCAN_ROWS, "maxscanlength": SCAN_ROWS}
        if operation == "get-all":
            operation = "get"
            properties |= {"requestdistribution": "sequential", "operationcount": dataset.keys}
        else:
            # The load generator of the other stores also checks only lengths.
            properties["verifycontent"] = "false"
        result = self.stage.load(self, operation, dataset.size, clients, seconds, dataset.keys, warmup, **properties)
        if result["failed"]:
            raise Failed(f"{result['failed']} requests to Nezha failed: {result['errors']}")
        return result


class Postgresql(Store):
    """A primary and two standbys."""

    store, title = "postgresql", "PostgreSQL"
    WAL_SEGMENT_MIB = 16
    # This byte of a page header is zero until the page is first used.
    PAGE_BYTES, PAGE_VERSION_OFFSET = 8192, 18
    SETTINGS = """
        listen_addresses = '127.0.0.1'
        unix_socket_directories = ''
        synchronous_standby_names = 'ANY 1 (n2, n3)'
        wal_retrieve_retry_interval = 100ms
        shared_buffers = 2GB
        wal_buffers = 64MB
        # Use the index, and plan each prepared statement only once.
        enable_seqscan = off
        enable_bitmapscan = off
        plan_cache_mode = force_generic_plan
        jit = off
    """

    def program(self, name):
        # PostgreSQL refuses to run as root. In a user namespace, root has another name but keeps its files.
        as_nobody = [shutil.which("unshare"), "--map-user=65534", "--map-group=65534"] if os.getuid() == 0 else []
        return [*as_nobody, POSTGRESQL / "bin" / name]

    def address(self, node):
        return f"host=127.0.0.1 port={self.client_ports[node]} user=postgres"

    def sql(self, text, node=0):
        return self.admin("postgres", text, node)

    def prepare(self):
        primary = self.data_dir(0)
        self.run(*self.program("initdb"), "--username=postgres", "--no-locale", "--no-sync", primary)
        # The log of the largest load fits into existing files, and is too short to force a checkpoint.
        largest = max(dataset.bytes for dataset in self.stage.datasets)
        segments = 2 + math.ceil(1.2 * largest / MIB / self.WAL_SEGMENT_MIB)
        with open(primary / "postgresql.conf", "a") as file:
            print(self.SETTINGS, file=file)
            print(f"min_wal_size = {segments * self.WAL_SEGMENT_MIB}MB", file=file)
            print(f"max_wal_size = {4 * segments * self.WAL_SEGMENT_MIB}MB", file=file)
            print(f"max_connections = {self.stage.options.clients + 100}", file=file)
        for node in self.nodes[1:]:
            shutil.copytree(primary, self.data_dir(node))
            (self.data_dir(node) / "standby.signal").touch()
        # A server that has run for a while recycles its log files, whereas a new one fills each with zeros first.
        zeros = bytes(self.WAL_SEGMENT_MIB * MIB)
        for node in self.nodes:
            # The name is the timeline and the segment number. initdb has written the first segment.
            for segment in range(2, segments + 1):
                (self.data_dir(node) / "pg_wal" / f"{1:08X}{segment:016X}").write_bytes(zeros)

    def command(self, node):
        name = f"n{node + 1}"
        standby = [f"--primary_conninfo={self.address(0)} application_name={name}", f"--primary_slot_name={name}"]
        return [*self.program("postgres"), "-D", self.data_dir(node), f"--port={self.client_ports[node]}", *(standby if node else [])]

    def version(self):
        return self.sql("show server_version")

    def wait_ready(self):
        slots = "select pg_create_physical_replication_slot(name, true) from unnest(array['n2', 'n3']) name"
        wait_for("PostgreSQL's primary", lambda: self.sql(slots))
        standbys = "select count(*) from pg_stat_replication where sync_state = 'quorum'"
        wait_for("PostgreSQL's standbys", lambda: self.sql(standbys) == "2")

    def create(self, table):
        self.sql(f"create table {table} (k bytea primary key, v bytea)")

    def flush(self):
        self.sql("checkpoint")
        position = self.sql("select pg_current_wal_flush_lsn()")
        for node in self.nodes[1:]:
            wait_for("a standby's replay", lambda: self.sql(f"select pg_last_wal_replay_lsn() >= '{position}'", node) == "t")
            self.sql("checkpoint", node)

    def data_bytes(self, node):
        # Under many concurrent inserts, PostgreSQL extends its files in advance, so count only the pages in use.
        relations = self.data_dir(node).glob("base/*/[0-9]*")
        return sum(self.used_page_bytes(path) for path in relations if path.stat().st_size > 0)

    def used_page_bytes(self, path):
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as pages:
            versions = pages[self.PAGE_VERSION_OFFSET :: self.PAGE_BYTES]
        return (len(versions) - versions.count(0)) * self.PAGE_BYTES

    def stop(self):
        # SIGKILL would leave the shared memory behind.
        for process in filter(None, self.processes):
            process.send_signal(signal.SIGQUIT)
            process.wait()
        super().stop()


class Mongodb(Store):
    """A replica set whose first member is the primary."""

    store, title = "mongodb", "MongoDB"

    def address(self, node):
        concerns = "w=majority&journal=true&readConcernLevel=majority&retryWrites=false"
        return f"mongodb://{self.endpoint(node)}/?directConnection=true&{concerns}"

    def prepare(self):
        for node in self.nodes:
            self.data_dir(node).mkdir()

    def command(self, node):
        return [
            MONGODB / "bin/mongod",
            "--replSet=kv",
            f"--port={self.client_ports[node]}",
            f"--dbpath={self.data_dir(node)}",
            # Separates the data from the oplog, for `data_bytes`.
            "--directoryperdb",
            "--wiredTigerCacheSizeGB=3",
            "--nounixsocket",
            "--quiet",
            "--slowms=100000",
            "--setParameter=diagnosticDataCollectionEnabled=false",
        ]

    def wait_ready(self):
        for node in self.nodes:
            wait_for("MongoDB's members", lambda: self.admin("admin", {"ping": 1}, node))
        members = [{"_id": node, "host": self.endpoint(node), "priority": int(node == 0)} for node in self.nodes]
        self.admin("admin", {"replSetInitiate": {"_id": "kv", "members": members, "settings": {"chainingAllowed": False}}})
        # Saves the wait for the election timeout.
        wait_for("MongoDB's primary", lambda: self.admin("admin", {"replSetStepUp": 1}))
        wait_for("MongoDB's secondaries", self.wait_for_secondaries)

    def wait_for_secondaries(self):
        concern = {"w": len(self.nodes), "j": True}
        response = json.loads(self.admin("admin", {"appendOplogNote": 1, "data": {}, "writeConcern": concern}))
        if "writeConcernError" in response:
            raise Failed(f"MongoDB did not replicate a write: {response['writeConcernError']}")
        return response

    def create(self, table):
        self.admin("kv", {"create": table, "writeConcern": {"w": len(self.nodes)}})

    def flush(self):
        # A checkpoint contains only what a member knows to be committed, and the second write carries that news.
        self.wait_for_secondaries()
        self.wait_for_secondaries()
        for node in self.nodes:
            self.admin("admin", {"fsync": 1}, node)

    def data_bytes(self, node):
        return file_bytes(self.data_dir(node) / "kv")


class Nats(Store):
    """JetStream with one key-value bucket per table."""

    store, title = "nats", "NATS"
    reads = ("get",)

    def __init__(self, stage, binary):
        super().__init__(stage, binary)
        self.leaders = {}

    def address(self, node):
        return f"nats://{self.endpoint(node)}"

    def prepare(self):
        routes = [f"127.0.0.1:{port}" for port in self.peer_ports]
        for node in self.nodes:
            settings = {
                "server_name": f"n{node + 1}",
                "listen": self.endpoint(node),
                # Room for the requests and responses of all clients.
                "max_payload": 8 * MIB,
                "max_pending": 512 * MIB,
                "jetstream": {"store_dir": str(self.data_dir(node)), "sync_interval": "always", "max_buffered_size": 512 * MIB},
                "cluster": {"name": "kv", "listen": routes[node], "routes": [f"nats://{route}" for route in routes]},
            }
            self.data_dir(node).with_suffix(".conf").write_text(json.dumps(settings, indent=2))

    def command(self, node):
        return [*from_sid("usr/sbin/nats-server"), "--config", self.data_dir(node).with_suffix(".conf")]

    def wait_ready(self):
        wait_for("JetStream", lambda: self.admin("$JS.API.INFO", ""))

    def create(self, table):
        # The stream behind a bucket with default settings.
        stream = {
            "name": f"KV_{table}",
            "subjects": [f"$KV.{table}.>"],
            "storage": "file",
            "num_replicas": len(self.nodes),
            "max_msgs_per_subject": 1,
            "discard": "new",
            "allow_direct": True,
            "allow_rollup_hdrs": True,
            "deny_delete": True,
        }

        def leader():
            return json.loads(self.admin(f"$JS.API.STREAM.CREATE.KV_{table}", stream))["cluster"].get("leader")

        self.leaders[table] = int(wait_for(f"a leader of the bucket {table}", leader).removeprefix("n")) - 1

    def leader_of(self, table):
        return self.leaders[table]

    def data_bytes(self, node):
        # The Raft logs belong to the system account, which has another folder.
        return file_bytes(self.data_dir(node) / "jetstream/$G")


class Ceph(Store):
    """Three OSDs on sparse files, and one monitor, which takes no part in puts and gets."""

    store, title = "ceph", "Ceph"
    reads = ("get",)
    monitor = None

    def address(self, _node):
        return self.directory / "ceph.conf"

    def program(self, name):
        return [*from_sid(f"usr/bin/{name}"), "--conf", self.address(0)]

    def data_dir(self, node):
        return self.directory / f"osd{node}"

    def settings(self, fsid):
        logging = "ms osd bluestore bluefs bdev rocksdb auth optracker objecter monc".split()
        return {
            "fsid": fsid,
            "mon host": f"v2:{self.endpoint(0)}",
            "public addr": "127.0.0.1",
            "cluster addr": "127.0.0.1",
            "ms bind msgr1": "false",
            "keyring": "/dev/null",
            **{f"auth {part} required": "none" for part in ("cluster", "service", "client")},
            # Keep all files out of the system's folders.
            "mon data": self.directory / "mon",
            "osd data": self.directory / "osd$id",
            "run dir": self.directory,
            "crash dir": self.directory,
            "log file": "",
            "mon cluster log to file": "false",
            "plugin dir": SID_LIBRARIES / "ceph",
            "erasure code dir": SID_LIBRARIES / "ceph/erasure-code",
            "osd class dir": SID_LIBRARIES / "rados-classes",
            # Start quickly, with all replicas on one host.
            "mon data avail crit": 1,
            "paxos propose interval": 0.05,
            "osd crush chooseleaf type": 0,
            "osd pool default pg autoscale mode": "off",
            # Save CPU time on a small machine.
            "ms async op threads": 1,
            "osd op queue": "wpq",
            "osd op num shards": 2,
            "osd enable op tracker": "false",
            **{f"debug {part}": "0/0" for part in logging},
            # Treat the file as an SSD, and cache all data.
            "bluestore debug enforce settings": "ssd",
            "bluestore default buffered write": "true",
            "bluestore cache autotune": "false",
            "bluestore cache size": "3G",
            "bluestore cache meta ratio": 0.2,
            "bluestore cache kv ratio": 0.2,
        }

    def prepare(self):
        fsid, monmap, address = uuid.uuid4(), self.directory / "monmap", f"v2:{self.endpoint(0)}"
        lines = [f"{name} = {value}\n" for name, value in self.settings(fsid).items()]
        self.address(0).write_text("".join(["[global]\n", *lines]))
        self.run(*self.program("monmaptool"), "--create", "--fsid", fsid, "--addv", "a", f"[{address}]", monmap)
        monitor = [*self.program("ceph-mon"), "--id=a"]
        self.run(*monitor, "--mkfs", "--monmap", monmap)
        self.monitor = self.spawn([*monitor, "--foreground", "--public-addr", address], "monitor")
        formatting = []
        for node in self.nodes:
            identity = str(uuid.uuid4())
            self.admin("mon", {"prefix": "osd new", "uuid": identity, "id": node})
            self.data_dir(node).mkdir()
            formatting.append(self.spawn([*self.command(node), "--mkfs", "--osd-uuid", identity], f"n{node + 1}"))
        exit_codes = [process.wait() for process in formatting]
        if any(exit_codes):
            raise Failed(f"cannot format Ceph's OSDs\n{self.log_tails()}")

    def command(self, node):
        return [*self.program("ceph-osd"), f"--id={node}", "--foreground"]

    def wait_ready(self):
        status = {"prefix": "osd stat", "format": "json"}
        wait_for("Ceph's OSDs", lambda: json.loads(self.admin("mon", status))["num_up_osds"] == len(self.nodes))
        self.admin("mon", {"prefix": "osd pool create", "pool": "kv", "pg_num": 32, "pgp_num": 32})
        # Puts block until their placement group is active. These reach all groups; any file provides their bytes.
        self.load("put", Dataset("ready", size=1, keys=512, pool=self.address(0)), clients=64, seconds=60)

    def data_bytes(self, node):
        return self.ask_osd(node, {"prefix": "perf dump", "logger": "bluestore"})["bluestore"]["allocated"]

    def ask_osd(self, node, request):
        """Sends a command to an OSD's admin socket, which answers with a length of four bytes and JSON."""
        path = self.directory / f"ceph-osd.{node}.asok"
        try:
            with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as response:
                connection.settimeout(60)
                connection.connect(str(path))
                connection.sendall(json.dumps(request).encode() + b"\0")
                return json.loads(response.read(int.from_bytes(response.read(4))))
        except (OSError, ValueError) as error:
            raise Failed(f"no response from {path}: {error}\n{self.log_tails()}") from None

    def stop(self):
        if self.monitor:
            self.monitor.kill()
            self.monitor.wait()
        super().stop()


STORES = {kind.store: kind for kind in (Nezha, Postgresql, Mongodb, Nats, Ceph)}
