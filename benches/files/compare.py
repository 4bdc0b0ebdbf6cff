"""Times a file's upload and download beside NATS's object store, and beside plain puts. `make bench SUITE=files` runs it.

Usage: compare.py BIN_DIR

Each turn starts three members that sync every write. The systems take turns, and each figure is the median of its turns.
"""

import functools
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
import types

import clusters
from peers.comparison import unpack_nats_and_ceph
from peers.stores import Nats

MIB = 1 << 20
# NATS's client gives up if 4,000 chunks wait for their sync, which with its default chunks takes 500 MiB.
FILE_MIB = 480
TURNS = 5
# MiB/s, by direction.
Rates = dict[str, float]


def rate(*command: object) -> float:
    began = time.monotonic()
    subprocess.run([str(word) for word in command], stdout=subprocess.DEVNULL, check=True)
    return FILE_MIB / (time.monotonic() - began)


def nezha_file(programs: pathlib.Path, file: pathlib.Path) -> Rates:
    with clusters.Nezha(programs / "kvd", file.parent / "data") as cluster:
        kvctl = [programs / "kvctl", f"--endpoints={','.join(cluster.endpoints())}", "file"]
        return {"Upload": rate(*kvctl, "upload", file, "file"), "Download": rate(*kvctl, "download", "file", os.devnull)}


def nezha_puts(programs: pathlib.Path, file: pathlib.Path) -> Rates:
    properties = {"recordcount": FILE_MIB, "fieldcount": 1, "fieldlength": MIB, "threadcount": 32}
    with clusters.Nezha(programs / "kvd", file.parent / "data") as cluster:
        load = [str(programs / "kvctl"), f"--endpoints={','.join(cluster.endpoints())}", "bench", "ycsb", "load", "--workload=a", "--json"]
        report = json.loads(subprocess.check_output([*load, *(f"--prop={name}={value}" for name, value in properties.items())]))
        return {"Upload": report["ops"] / report["seconds"]}


class ObjectStore(Nats):
    def __init__(self, client: pathlib.Path) -> None:
        super().__init__(types.SimpleNamespace(work=client.parent), client)  # type: ignore[no-untyped-call]

    def wait_ready(self, wait: int = 120) -> None:
        create = [self.binary, self.address(0), "create"]
        clusters.wait_for("NATS's bucket", lambda: subprocess.run(create, capture_output=True, check=False).returncode == 0, wait)


def nats_object(chunk_bytes: int, file: pathlib.Path) -> Rates:
    client = file.parent / "nats_object"
    with ObjectStore(client) as cluster:
        url = cluster.address(0)
        return {"Upload": rate(client, url, "upload", file, chunk_bytes), "Download": rate(client, url, "download", os.devnull)}


def prepare(file: pathlib.Path) -> None:
    unpack_nats_and_ceph()
    source = pathlib.Path(__file__).with_name("nats_object.go")
    go = os.environ | {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
    subprocess.run(["go", "build", "-o", file.parent / "nats_object", source], env=go, check=True)
    with file.open("wb") as content:
        content.writelines(os.urandom(MIB) for _ in range(FILE_MIB))
        os.fsync(content)


def main() -> None:
    programs = pathlib.Path(sys.argv[1]).resolve()
    systems = {
        "Nezha, `kvctl file`": functools.partial(nezha_file, programs),
        "Nezha, puts of 1 MiB from 32 clients": functools.partial(nezha_puts, programs),
        "NATS, default chunks of 128 KiB": functools.partial(nats_object, 128 << 10),
        "NATS, chunks of 1 MiB": functools.partial(nats_object, MIB),
    }
    with tempfile.TemporaryDirectory(dir=clusters.ROOT / "target") as folder:
        file = pathlib.Path(folder, "file")
        prepare(file)
        turns = [{name: measure(file) for name, measure in systems.items()} for _ in range(TURNS)]
    print("| MiB/s | Upload | Download |\n|---|--:|--:|")
    for name in systems:
        cells = {direction: f"{statistics.median(turn[name][direction] for turn in turns):,.0f}" for direction in turns[0][name]}
        print(f"| {name} | {cells['Upload']} | {cells.get('Download', '')} |")


if __name__ == "__main__":
    clusters.run_script(main)
