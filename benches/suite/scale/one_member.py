"""The steps with one member: `one:BYTES:VALUE_BYTES` and `segments:COUNT`."""

import base64
import random
import shutil
import signal
import time

from clusters import Failed, say, tree_bytes
from scale.disk import read_rates
from scale.members import NO_TIMEOUT, Step, check_exit, seconds_of
from scale.memory_limit import drop_page_cache
from stage import figures_of
from units import KIB, MIB, median, parse_size

# Disk space per byte of values: the log, the index, and the output of a gc job.
SPACE_FACTOR = 1.2
SCAN_ROWS, SCAN_CLIENTS = 100, 16
TRANSACTION_GETS, TRANSACTIONS = 100, 9
# Average number of overwrites of each key that produces garbage. Gc must copy the last value.
OVERWRITES = 10
PROGRESS_SECONDS = 30


class SingleStep(Step):
    """The phases that both steps share."""

    def gc_status(self):
        return self.kvctl("gc", "status")[0]

    def wait_for_gc(self, waits_for_sorting=True):
        """Waits until the member has run no gc job and no compaction for --settle seconds.

        Without `waits_for_sorting`, the wait also ends at the first job that sorts the log.
        Returns the seconds and the CPU seconds until the last activity.
        """
        members = self.members
        began = active = reported = time.monotonic()
        first_cpu = cpu = members.cpu_seconds()
        written, deleted = members.written()[0], self.gc_status()["files_deleted"]
        while time.monotonic() - active < self.options.settle:
            time.sleep(self.options.settle / 10)
            status, total = self.gc_status(), members.written()[0]
            if status["job"] or status["files_deleted"] != deleted or total - written > MIB:
                active, cpu = time.monotonic(), members.cpu_seconds()
            if not waits_for_sorting and status["job"] and status["job"]["reason"] == "L0 debt":
                break
            written, deleted = total, status["files_deleted"]
            if active - reported > PROGRESS_SECONDS:
                reported = active
                say(f"waiting for gc, which has copied {status['bytes_copied'] / 1e9:.1f} GB")
        if status["last_error"]:
            self.fail(f"gc reports an error: {status['last_error']}")
        return active - began, cpu - first_cpu

    def segments(self):
        return sum(level["files"] for level in self.gc_status()["levels"])

    def idle(self):
        """Must follow `wait_for_gc`, because a member reduces its periodic work only after some seconds."""
        cpu = self.members.cpu_seconds()
        seconds = seconds_of(time.sleep, self.options.seconds)
        share = (self.members.cpu_seconds() - cpu) / seconds
        return {"CPU, % of a core": 100 * share, "segments": self.segments()}

    def restart(self):
        self.members.signal(0, signal.SIGKILL)
        drop_page_cache(self.members.directory)
        self.members.execute(0)
        return {"seconds": seconds_of(self.members.wait_serving, 0)}


class Segments(SingleStep):
    title = "One member with many segments"
    kvd_options = ("--log-segment-bytes=1MiB",)
    # Gc never sorts such long values, so the log segments stay.
    VALUE_BYTES = 64 * KIB
    # A segment ends only after a group, which has at most one put of each client.
    CLIENTS = 8

    def __init__(self, options, results, name, count):
        super().__init__(options, results, name)
        self.count = int(count)
        self.disk_bytes = self.count * (MIB + self.CLIENTS * self.VALUE_BYTES)

    def measure(self):
        keys = 0
        while (missing := self.count - self.segments()) > 0:
            first, keys = keys, keys + missing * MIB // self.VALUE_BYTES
            self.load(
                self.members, "put", self.VALUE_BYTES, self.CLIENTS, NO_TIMEOUT, keys, insertstart=first
            )
        self.wait_for_gc()
        self.phase("idle", self.idle)
        self.phase("restart after a kill", self.restart)


class OneMember(SingleStep):
    title = "One member"

    def __init__(self, options, results, name, volume, size):
        super().__init__(options, results, name)
        self.size = parse_size(size)
        self.keys = parse_size(volume) // self.size
        self.volume = self.keys * self.size
        self.disk_bytes = SPACE_FACTOR * self.volume + max(options.garbage_bytes, options.backup_bytes)

    def measure(self):
        self.program("h2load")
        seconds = self.options.seconds / 3
        probe = ["--dir", self.members.directory, "--size=4MiB", "--writers=1", "--seconds", seconds]
        write_mb = max(
            self.kvctl("bench", "disk", *probe, *way)["mb_per_second"] for way in ([], ["--direct"])
        )
        load = self.load_keys(self.size, self.keys)
        self.record("load", load | {"share of the raw disk": load["MB/s"] / write_mb})
        self.record("until gc is idle", self.until_idle())
        self.phase("idle", self.idle)
        self.read_mb, self.random_reads = read_rates(self.members.data_dir(0), self.size, seconds)
        raw = {"writes, MB/s": write_mb, "reads, MB/s": self.read_mb, "random reads/s": self.random_reads}
        self.record("raw disk", raw)
        reads = {
            "cold gets": self.gets,
            f"cold transaction of {TRANSACTION_GETS} gets": self.transactions,
            "cold backup": self.backup,
            "cold full scan": self.full_scan,
            f"cold scans of {SCAN_ROWS} rows": self.short_scans,
        }
        for name, measure in reads.items():
            drop_page_cache(self.members.directory)
            self.phase(name, measure)
            # This empties the caches of the member, and ends the sorting that scans have requested.
            self.restart()
        self.phase("gc of overwrites", self.free_garbage)
        # The start must replay the latest puts.
        self.load(self.members, "overwrite", self.size, self.options.clients, seconds, self.keys)
        self.phase("restart after a kill", self.restart)

    def until_idle(self):
        return {
            "seconds after the load": self.wait_for_gc()[0],
            "CPU per put, us": self.members.cpu_seconds() * 1e6 / self.keys,
            "written per byte": self.members.written()[0] / self.volume,
            "read per byte": self.members.read() / self.volume,
            "copied by gc per byte": self.gc_status()["bytes_copied"] / self.volume,
            "stored per byte": self.members.stored()[0] / self.volume,
        }

    def reads(self, operation, clients, **more):
        result = self.load(
            self.members, operation, self.size, clients, self.options.seconds, self.keys, **more
        )
        self.expect(result["failed"], 0, f"failed {operation}s")
        return {
            "per second": result["ops_per_second"],
            "MB/s": result["mb_per_second"],
            "p99, ms": result["latency_us"]["p99"] / 1000,
            f"CPU per {operation}, us": figures_of(result)["cpu_us"],
            "read per byte": result["disk_read"],
        }

    def gets(self):
        figures = self.reads("get", self.options.clients)
        return figures | {"share of the raw disk": figures["per second"] / self.random_reads}

    def short_scans(self):
        figures = self.reads("scan", SCAN_CLIENTS, minscanlength=SCAN_ROWS, maxscanlength=SCAN_ROWS)
        return figures | {"share of the raw disk": figures["MB/s"] / self.read_mb}

    def transactions(self):
        def get(keys):
            gets = [{"request_range": {"key": key}} for key in keys]
            responses = self.members.request(0, "/v3/kv/txn", {"success": gets})["responses"]
            self.expect(sum("kvs" in each["response_range"] for each in responses), len(keys), "found keys")

        samples = (random.sample(range(self.keys), TRANSACTION_GETS) for _ in range(TRANSACTIONS))
        return {"median, ms": 1000 * median(seconds_of(get, list(map(key_of, each))) for each in samples)}

    def backup(self):
        """Stops the backup after --backup-bytes, so that the disk needs no space for a second copy."""
        members, folder = self.members, self.members.directory / "backup"
        folder.mkdir()
        began, cpu, read = time.monotonic(), members.cpu_seconds(), members.read()
        with self.kvctl_process("backup", "save", folder / "scale.nzb") as process:
            while process.poll() is None and tree_bytes(folder) < self.options.backup_bytes:
                time.sleep(0.05)
            seconds, cpu, read = time.monotonic() - began, members.cpu_seconds() - cpu, members.read() - read
            saved = tree_bytes(folder)
            if process.poll() is not None:
                check_exit(process)
        shutil.rmtree(folder)
        return {"saved, GB": saved / 1e9} | self.transfer(
            saved / 1e6 / seconds, cpu * 1e9 / saved, read / saved
        )

    def full_scan(self):
        scan = self.scan_all(self.members, self.volume, NO_TIMEOUT)
        # A scan can start the sorting of long values, whose reads then count as well.
        status = self.gc_status()
        copied = status["bytes_copied"] + (status["job"]["copied_bytes"] if status["job"] else 0)
        figures = self.transfer(scan["mb"], scan["cpu_seconds_per_gb"], scan["disk_read"])
        return figures | {"copied by gc per byte": copied / self.volume}

    def transfer(self, mb, cpu, read):
        return {
            "MB/s": mb,
            "share of the raw disk": mb / self.read_mb,
            "CPU per GB, s": cpu,
            "read per byte": read,
        }

    def free_garbage(self):
        """Produces the same garbage in each store. Gc is paused until then, to separate its CPU time."""
        members, puts = self.members, self.options.garbage_bytes // self.size
        self.wait_for_gc()
        self.kvctl("gc", "pause")
        keys, clients = min(self.keys, puts // OVERWRITES), self.options.clients
        result = self.load(members, "overwrite", self.size, clients, NO_TIMEOUT, keys, operationcount=puts)
        self.expect(result["failed"], 0, "failed overwrites")
        self.kvctl("compact", self.gc_status()["revision"])
        self.wait_for_gc()
        before, read = self.gc_status(), members.read()
        self.kvctl("gc", "resume")
        # Jobs that sort free little.
        seconds, cpu = self.wait_for_gc(waits_for_sorting=False)
        after = self.gc_status()
        freed = before["file_bytes"] - after["file_bytes"]
        copied = after["bytes_copied"] - before["bytes_copied"]
        if freed <= 0 or not copied:
            raise Failed(f"gc copied {copied:,} bytes and freed {freed:,}; raise --garbage-bytes")
        return {
            "CPU per put, us": figures_of(result)["cpu_us"],
            "freed, GB": freed / 1e9,
            "seconds": seconds,
            "CPU per freed GB, s": cpu * 1e9 / freed,
            "copied per freed byte": copied / freed,
            "read per freed byte": (members.read() - read) / freed,
        }


def key_of(record):
    """Returns the key of a record of YCSB in Base64. It contains the FNV-1a hash of the record's number."""
    state = 0xCBF29CE484222325
    for byte in record.to_bytes(8, "little"):
        state = (state ^ byte) * 0x100000001B3 % 2**64
    return base64.b64encode(b"usertable:user%d" % min(state, 2**64 - state)).decode()
