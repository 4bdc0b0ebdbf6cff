"""The compared stores: one server of each that syncs every write, and its usual Python client."""

import dataclasses
import os
import subprocess
from collections.abc import Awaitable, Callable

import psycopg
import redis.asyncio

import clusters
import nezha

PROGRAMS = clusters.ROOT / "target/python-bench-servers/bin"
HOST = "127.0.0.1"


@dataclasses.dataclass
class Calls:
    get: Callable[[bytes], object]
    put: Callable[[bytes, bytes], object]


@dataclasses.dataclass
class AsyncCalls:
    get: Callable[[bytes], Awaitable[object]]
    put: Callable[[bytes, bytes], Awaitable[object]]
    close: Callable[[], Awaitable[object]]


class Store(clusters.Cluster):
    def connect_thread(self) -> Calls:
        """Returns the calls for one thread."""
        raise NotImplementedError

    async def connect_task(self) -> AsyncCalls:
        """Returns the calls for one task of asyncio."""
        raise NotImplementedError

    def wait_ready(self, wait: int = 120) -> None:
        errors = (nezha.Error, redis.RedisError, psycopg.Error)
        clusters.wait_for(self.store, lambda: self.connect_thread().put(b"ready", b""), wait, errors=errors)


class Nezha(Store, clusters.Nezha):
    """All threads share one client, and so do all tasks."""

    def prepare(self) -> None:
        self.client = nezha.Client(self.endpoint(0))
        self.async_client = nezha.AsyncClient(self.endpoint(0))

    def connect_thread(self) -> Calls:
        return Calls(self.client.get, self.client.put)

    async def connect_task(self) -> AsyncCalls:
        async def stay_open() -> None:
            pass

        return AsyncCalls(self.async_client.get, self.async_client.put, stay_open)


class Valkey(Store):
    store = "valkey"

    def command(self, node: int) -> list[str]:
        place = ["--bind", HOST, "--port", str(self.client_ports[node]), "--dir", str(self.directory)]
        durable = ["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0", "--save", ""]
        return [str(PROGRAMS / "valkey-server"), *place, *durable]

    def connect_thread(self) -> Calls:
        client = redis.Redis(HOST, self.client_ports[0])
        return Calls(client.get, client.set)

    async def connect_task(self) -> AsyncCalls:
        client = redis.asyncio.Redis(host=HOST, port=self.client_ports[0])
        return AsyncCalls(client.get, client.set, client.aclose)


class Postgresql(Store):
    """With prepared statements and binary values."""

    store = "postgresql"
    GET = "select v from kv where k = %b"
    PUT = "insert into kv values (%b, %b) on conflict (k) do update set v = excluded.v"

    def program(self, name: str) -> list[str]:
        # PostgreSQL refuses to run as root. In a user namespace, root has another name but keeps its files.
        as_nobody = ["unshare", "--map-user=65534", "--map-group=65534"] if os.getuid() == 0 else []
        return [*as_nobody, str(PROGRAMS / name)]

    def prepare(self) -> None:
        self.address = f"host={HOST} port={self.client_ports[0]} user=postgres"
        initdb = [*self.program("initdb"), "--username=postgres", "--auth=trust", "--no-locale", "--no-sync", self.data_dir(0)]
        subprocess.run(initdb, check=True, stdout=subprocess.DEVNULL)
        create = [*self.program("postgres"), "--single", "-D", self.data_dir(0), "postgres"]
        subprocess.run(create, input=b"create table kv (k bytea primary key, v bytea)\n", check=True, capture_output=True)

    def command(self, node: int) -> list[str]:
        settings = [f"listen_addresses={HOST}", f"port={self.client_ports[node]}", "unix_socket_directories=", "enable_seqscan=off", "jit=off"]
        return [*self.program("postgres"), "-D", str(self.data_dir(node)), *(f"--{setting}" for setting in settings)]

    def connect_thread(self) -> Calls:
        cursor = psycopg.connect(self.address, autocommit=True, prepare_threshold=0).cursor(binary=True)
        return Calls(
            get=lambda key: cursor.execute(self.GET, [key]).fetchall()[0][0],
            put=lambda key, value: cursor.execute(self.PUT, [key, value]),
        )

    async def connect_task(self) -> AsyncCalls:
        connection = await psycopg.AsyncConnection.connect(self.address, autocommit=True, prepare_threshold=0)
        cursor = connection.cursor(binary=True)

        async def get(key: bytes) -> object:
            await cursor.execute(self.GET, [key])
            return (await cursor.fetchall())[0][0]

        return AsyncCalls(get, lambda key, value: cursor.execute(self.PUT, [key, value]), connection.close)
