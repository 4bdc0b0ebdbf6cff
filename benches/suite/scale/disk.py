"""Measures how fast the raw disk reads the files of a store, without the page cache."""

import contextlib
import mmap
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

from units import KIB, MIB

BLOCK = 4 * KIB
SEQUENTIAL_BYTES = 4 * MIB
RANDOM_READERS = 32
FILES_MAX = 256


def read_rates(directory, size, seconds):
    """Returns the MB/s of one sequential reader, and the random reads of `size` bytes per second."""
    paths = [path for path in directory.rglob("*") if path.stat().st_size >= MIB and path.is_file()]
    with contextlib.ExitStack() as stack:
        files = []
        for path in random.sample(paths, min(len(paths), FILES_MAX)):
            file = os.open(path, os.O_RDONLY | os.O_DIRECT)
            stack.callback(os.close, file)
            # Reads of preallocated blocks would not reach the disk.
            if length := os.lseek(file, 0, os.SEEK_HOLE) // BLOCK * BLOCK:
                files.append((file, length))

        def in_sequence():
            while True:
                yield from ((file, at) for file, length in files for at in range(0, length, SEQUENTIAL_BYTES))

        def at_random():
            while True:
                file, length = random.choice(files)
                yield file, random.randrange(0, length, BLOCK)

        sequential = bytes_per_second(in_sequence(), SEQUENTIAL_BYTES, seconds)
        size += -size % BLOCK
        with ThreadPoolExecutor(RANDOM_READERS) as pool:
            rates = pool.map(lambda _: bytes_per_second(at_random(), size, seconds), range(RANDOM_READERS))
            return sequential / 1e6, sum(rates) / size


def bytes_per_second(positions, size, seconds):
    # Direct reads need an aligned buffer.
    with mmap.mmap(-1, size) as buffer:
        began, total = time.monotonic(), 0
        while (elapsed := time.monotonic() - began) < seconds:
            file, offset = next(positions)
            total += os.preadv(file, [buffer], offset)
    return total / elapsed
