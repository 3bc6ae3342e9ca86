"""A family whose mappings and members change at SIGUSR1. At SIGUSR2 each member prints what it sees."""

import ctypes
import mmap
import os
import signal
import sys
import zlib

MIB = 1 << 20
RW, FIXED, NORESERVE = 3, 0x10, 0x4000
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_long


def call(function, *numbers):
    result = function(*map(ctypes.c_long, numbers))
    assert result != -1
    return result


BASE = call(libc.mmap, 0, 200 * MIB, 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0) + 2 * MIB & -2 * MIB
mapped = set()
"""All positions and sizes are MiB from BASE."""


def new(at, size, flags=0, fd=-1):
    flags |= mmap.MAP_PRIVATE | FIXED | (mmap.MAP_ANONYMOUS if fd < 0 else 0)
    call(libc.mmap, BASE + at * MIB, size * MIB, RW, flags, fd, 0)
    mapped.update(range(at, at + size))


def fill(at, size=1):
    ctypes.memmove(BASE + at * MIB, os.urandom(size * MIB), size * MIB)


def advise(at, size, advice):
    call(libc.madvise, BASE + at * MIB, size * MIB, advice)


def change():
    fill(len(name) % 4 + 8)  # shared so far
    advise(len(name) % 4 + 12, 1, mmap.MADV_DONTNEED)
    if name != "root":
        return name
    new(39, 1), new(42, 2), new(46, 1), fill(39), fill(46)  # grows both ways and swallows a neighbour
    call(libc.mprotect, BASE + 51 * MIB, MIB, mmap.PROT_READ)
    new(60, 2, NORESERVE), fill(60)  # replaced by another kind
    new(70, 1, fd=file)
    advise(80, 1, mmap.MADV_DONTNEED)  # shows its file again
    new(90, 1), fill(90)
    return name if os.fork() else "late"


signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1, signal.SIGUSR2})
file = os.open(sys.argv[1], os.O_RDONLY)
new(0, 32), fill(0, 30)
name = "root"
if not os.fork():
    name = "child"
    fill(0), advise(1, 1, mmap.MADV_DONTNEED), new(100, 3), fill(100, 3)
    if not os.fork():
        name = "grandchild"
        fill(101), os.setsid()
elif not os.fork():
    name = "leaving"
else:
    fill(2), fill(31)  # the children never had these
    for at, size in (40, 2), (44, 2), (50, 3), (60, 2), (70, 1):
        new(at, size), fill(at, size)
    new(80, 1, fd=file), fill(80)
    new(110, 2, NORESERVE), fill(110)
    for at in 121, 140:
        new(at, 5), advise(at, 5, mmap.MADV_HUGEPAGE), fill(at, 5)
        advise(at, 5, mmap.MADV_DONTFORK)
os.write(1, b"ready\n")
while True:
    if signal.sigwait({signal.SIGUSR1, signal.SIGUSR2}) == signal.SIGUSR2:
        sums = [
            zlib.crc32(ctypes.string_at(BASE + at * MIB, MIB))
            for at in sorted(mapped)
            if at < 120 or name == "root"
        ]
        os.write(1, f"{name} {BASE} {sums}\n".encode())
    elif name == "leaving":
        os._exit(0)
    else:
        name = change()
        os.write(1, b"changed\n")
