"""Measures the time and the peak memory of an export to the format of etcd, and of an import. Argument: the number of keys."""

import random
import subprocess
import sys
import tempfile
import time

import clusters
from clusters import ROOT
from e2e.migration.stores import ALL_KEYS, call, put_many
from e2e.servers import Nezha
from e2e.support import KVCTL, KVD, etcd_tool, output


def timed(what, cluster, *command):
    """Runs a client, and prints its time, and the peaks of the anonymous memory of it and of the first member."""

    def memory(process):
        return (clusters.proc_value(process.pid, "status", "RssAnon:") or 0) >> 10

    member = cluster.processes[0]
    before, peaks, began = memory(member), [0, 0], time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as client:
        while client.poll() is None:
            peaks = list(map(max, peaks, map(memory, (client, member))))
            time.sleep(0.02)
    assert client.returncode == 0
    print(f"{what}: {time.monotonic() - began:.1f} s, client {peaks[0]} MiB, kvd from {before} to {peaks[1]} MiB", flush=True)


def measure(keys):
    """Uses keys in random order, of which a million have 2 GiB."""
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as directory:
        file = f"{directory}/snapshot.db"
        with Nezha(KVD, f"{directory}/source") as source:
            put_many(source, [f"/registry/objects/{n:012}" for n in random.sample(range(keys), keys)], random.randbytes(2118))
            source.wait_idle(1)
            timed("export", source, etcd_tool("etcdctl"), f"--endpoints={source.endpoint(0)}", "snapshot", "save", file)
        print(output(etcd_tool("etcdutl"), "snapshot", "status", "-w", "json", file))
        for members in 1, 3:
            with Nezha(KVD, f"{directory}/target", members) as target:
                endpoints = ",".join(target.endpoints())
                timed(f"import, cluster of {members}", target, KVCTL, f"--endpoints={endpoints}", "import", f"--file={file}")
                target.use(0)
                assert call(target, "kv/range", count_only=True, **ALL_KEYS)["count"] == str(keys)


if __name__ == "__main__":
    clusters.run_script(lambda: measure(int(sys.argv[1]) if sys.argv[1:] else 1_000_000))
