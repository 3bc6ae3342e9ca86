"""Untouched memory of another process, as a restore finds it, and what the kernel needs to fill it."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from cw_snapshot.snapshot.kernel.vm_io import ProcessMemory
from cw_snapshot.storage.pages import page_buffer

_PROGRAM = """import ctypes, mmap, sys
memory = mmap.mmap(-1, int(sys.argv[1]), mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
print(ctypes.addressof(ctypes.c_char.from_buffer(memory)), flush=True)
sys.stdin.read()"""
_PIECE, _CALL = 256 << 10, 16 << 20


@contextmanager
def new_memory(size: int) -> Iterator[tuple[ProcessMemory, int]]:
    """Yield a new process, and the address of `size` bytes in it that have no pages yet."""
    command = [sys.executable, "-I", "-S", "-c", _PROGRAM, str(size)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        start = int(process.stdout.readline())
        with closing(ProcessMemory(process.pid, writable=True)) as memory:
            yield memory, start


def fill(memory: ProcessMemory, start: int, size: int, threads: int) -> None:
    """Write every page from a buffer that stays in the CPU's cache, so that only the kernel's work counts."""
    piece = page_buffer(_PIECE)
    piece[:] = 1

    def write(begin: int) -> None:
        end = min(begin + _CALL, start + size)
        memory.write([(at, piece.data[: end - at]) for at in range(begin, end, _PIECE)])

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(write, range(start, start + size, _CALL)))
