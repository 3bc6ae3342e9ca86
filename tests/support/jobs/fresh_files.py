"""Holds other files in every millisecond, as a loader does, and checks what they contain.

Usage: fresh_files.py PREFIX. It prints a number for every 20 batches.
"""

import ctypes
import itertools
import os
import sys
import time
from pathlib import Path

libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
held = []
for batch in itertools.count():
    name, text = f"{sys.argv[1]}-{batch}", b"%8d" % batch
    # Mapped without a descriptor, which Python's mmap would keep.
    fd = os.open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)  # the run that was killed left its last ones
    os.ftruncate(fd, 4096)
    at = ctypes.c_void_p(libc.mmap(None, 4096, 3, 1, fd, 0))
    os.close(fd)
    ctypes.memmove(at, text, 8)
    with Path(f"{name}-read").open("wb") as file:
        file.write(text)
        held.append((name, text, at, os.open(file.name, os.O_RDONLY)))
    for *_, mapping, _ in held:  # a copy from after the pause has counted too far
        ctypes.c_long.from_address(mapping.value + 8).value += 1
    if len(held) > 2:
        name, text, at, fd = held.pop(0)
        assert ctypes.string_at(at, 8) == os.read(fd, 8) == text
        assert ctypes.c_long.from_address(at.value + 8).value == 3
        libc.munmap(at, 4096)
        os.close(fd)
        for path in name, f"{name}-read":
            Path(path).unlink(missing_ok=True)  # closed at the snapshot, and deleted since
    if batch % 20 == 0:
        print(f"{batch // 20}\n", end="", flush=True)
    time.sleep(0.001)
