"""Emulates the disks and the links of a cloud. Needs root, FUSE, TUN and loop devices.

A disk has a real file system on a device that delays each request, because a delay of fdatasync would hide the
writes of the journal. A link delays IP packets, so that the windows of TCP and HTTP/2 apply.
"""

import contextlib
import ctypes
import errno
import fcntl
import heapq
import itertools
import multiprocessing
import os
import pathlib
import select
import socket
import struct
import subprocess
import time

from clusters import LIBC, Failed, die_with_parent
from units import GIB, MIB

# Servers listen on the first address. The other two lead to it after a delay.
LISTEN_HOST, PEER_HOST, DISTANT_HOST = "10.9.0.1", "10.9.0.2", "10.9.0.3"

# Like a general-purpose volume of a cloud. A flush of its cache takes no time.
DISK_LATENCY_SECONDS = 0.001
DISK_BYTES_PER_SECOND = 125e6
DISK_REQUESTS_PER_SECOND = 3000
# An idle disk may exceed both rates for this time.
DISK_BURST_SECONDS = 0.05
DISK_BYTES = 16 * GIB
# With these options, ext4 initializes nothing in the background.
MKFS_OPTIONS = {"ext4": "-J size=128 -E lazy_journal_init=1,nodiscard", "xfs": ""}
MOUNT_OPTIONS = {"ext4": "noinit_itable", "xfs": "defaults"}

# From linux/sched.h, linux/if_tun.h and linux/fuse.h.
CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
FORGET, GETATTR, OPEN, READ, WRITE, INIT, INTERRUPT, BATCH_FORGET = 2, 3, 14, 15, 16, 26, 36, 42
ASYNC_READ, BIG_WRITES, ASYNC_DIO, MAX_PAGES = 1, 1 << 5, 1 << 15, 1 << 22
DIRECT_IO, PARALLEL_DIRECT_WRITES = 1, 1 << 6
# The replies that never change: fuse_init_out for version 7.31, fuse_attr_out and fuse_open_out.
FIXED_REPLIES = {
    INIT: struct.pack("<4I2H2IH34x", 7, 31, 0, ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES, 256, 256, MIB, 1, 256),
    GETATTR: struct.pack("<Q8x2Q44x2I20x", 1 << 30, 1, DISK_BYTES, 0o100600, 1),
    OPEN: struct.pack("<8xI4x", DIRECT_IO | PARALLEL_DIRECT_WRITES),
}


def run(command, *paths):
    """Runs a command whose last arguments are `paths`, and returns its output."""
    done = subprocess.run([*command.split(), *paths], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Failed(f"{command}: {done.stderr.strip()}")
    return done.stdout.strip()


def check_call(result, name):
    """Raises OSError if a function of the C library has failed."""
    if result != 0:
        raise OSError(f"{name}: {os.strerror(ctypes.get_errno())}")


def isolate():
    """Gives this process its own network and mounts, which end with it."""
    check_call(LIBC.unshare(CLONE_NEWNS | CLONE_NEWNET), "unshare")
    run("mount --make-rprivate /")
    run("ip link set lo up")


@contextlib.contextmanager
def serving(device, answer):
    """Answers the messages of a device in another process, which takes over the descriptor `device`.

    `answer` returns the time at which to write the reply, and the reply; or None.
    """

    def serve():
        die_with_parent()
        # After Ctrl-C, the parent still needs the device to unmount it.
        os.setpgid(0, 0)
        replies, order = [], itertools.count()
        buffer = memoryview(bytearray(2 * MIB))
        # The loop ends when the device is removed.
        with contextlib.suppress(OSError):
            while True:
                timeout = max(replies[0][0] - time.monotonic(), 0) if replies else None
                readable, _, _ = select.select([device], [], [], timeout)
                if readable and (answered := answer(buffer[: os.readv(device, [buffer])])):
                    due, reply = answered
                    heapq.heappush(replies, (due, next(order), reply))
                while replies and replies[0][0] <= time.monotonic():
                    os.write(device, heapq.heappop(replies)[2])

    process = multiprocessing.get_context("fork").Process(target=serve)
    process.start()
    os.close(device)
    try:
        yield
    finally:
        process.kill()
        process.join()


@contextlib.contextmanager
def links(peer_round_trip_ms, client_round_trip_ms):
    """Creates the three addresses. Call `isolate` first."""
    delays = {
        socket.inet_aton(PEER_HOST): peer_round_trip_ms / 2000,
        socket.inet_aton(DISTANT_HOST): client_round_trip_ms / 2000,
    }

    def reflect(packet):
        source, target = packet[12:16], bytes(packet[16:20])
        if target not in delays:
            return None
        # Swapping the addresses changes no checksum.
        return time.monotonic() + delays[target], b"".join([packet[:12], target, source, packet[20:]])

    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"cloud", IFF_TUN | IFF_NO_PI))
    run(f"ip address add {LISTEN_HOST}/32 dev cloud")
    # Large packets save CPU time, but with them the receive window of TCP does not always grow.
    run("ip link set cloud mtu 65000 txqueuelen 10000 up")
    pathlib.Path("/proc/sys/net/ipv4/tcp_rmem").write_text(f"4096 {16 * MIB} {32 * MIB}")
    run("ip route add 10.9.0.0/24 dev cloud congctl reno")
    with serving(tun, reflect):
        yield


class Disk:
    """A file in memory that answers the requests of FUSE with the delays of a disk, and counts its writes."""

    def __init__(self):
        self.memory = os.memfd_create("disk")
        os.ftruncate(self.memory, DISK_BYTES)
        self.writes = multiprocessing.RawValue("Q")
        self.written_bytes = multiprocessing.RawValue("Q")
        self.busy_until = 0

    def answer(self, request):
        opcode, number = struct.unpack_from("<IQ", request, 4)
        if opcode in (FORGET, INTERRUPT, BATCH_FORGET):
            return None
        due, error, body = 0, 0, b""
        if opcode in (READ, WRITE):
            offset, size = struct.unpack_from("<QI", request, 48)
            due = self.schedule(size)
            body = os.pread(self.memory, size, offset) if opcode == READ else self.write(request[80:], offset)
        elif opcode in FIXED_REPLIES:
            body = FIXED_REPLIES[opcode]
        else:
            error = -errno.ENOSYS
        return due, struct.pack("<IiQ", 16 + len(body), error, number) + body

    def schedule(self, size):
        """Returns the time at which a request of `size` bytes is complete."""
        now = time.monotonic()
        start = max(self.busy_until, now - DISK_BURST_SECONDS)
        self.busy_until = start + max(size / DISK_BYTES_PER_SECOND, 1 / DISK_REQUESTS_PER_SECOND)
        return max(self.busy_until, now) + DISK_LATENCY_SECONDS

    def write(self, data, offset):
        self.writes.value += 1
        self.written_bytes.value += len(data)
        return struct.pack("<I4x", os.pwrite(self.memory, data, offset))


@contextlib.contextmanager
def mounted_disk(folder, file_system):
    """Mounts a new disk on `folder`, and yields its `Disk`. Call `isolate` first."""
    image = folder.with_suffix(".image")
    folder.mkdir()
    image.touch()
    with contextlib.ExitStack() as stack:
        disk = Disk()
        stack.callback(os.close, disk.memory)
        run(f"mkfs.{file_system} -q {MKFS_OPTIONS[file_system]} /proc/{os.getpid()}/fd/{disk.memory}")
        fuse = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={fuse},rootmode=100600,user_id=0,group_id=0"
        check_call(LIBC.mount(b"disk", bytes(image), b"fuse", 0, options.encode()), "mount of FUSE")
        stack.enter_context(serving(fuse, disk.answer))
        stack.callback(run, "umount --lazy", image)
        loop = run("losetup --find --show --direct-io=on", image)
        try:
            run(f"mount -o {MOUNT_OPTIONS[file_system]} {loop}", folder)
        finally:
            # The kernel keeps the device until it is unmounted.
            run(f"losetup --detach {loop}")
        stack.callback(run, "umount", folder)
        yield disk
