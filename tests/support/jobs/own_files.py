"""Counts, and checks at every step that its files in the given folders agree with its memory.

Usage: own_files.py FEATURE,... FOLDER...
"""

import ctypes
import itertools
import mmap
import multiprocessing
import os
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path


def steps(folder: Path, features: list[str]) -> Iterator[None]:
    folder.mkdir()
    os.chdir(folder)
    for name in ("closed", "mapped", "deleted"):
        (folder / name).write_bytes(bytes(8))
    os.link("mapped", "twin")
    os.mkfifo("fifo")
    os.open("fifo", os.O_RDWR)
    mapped = mmap.mmap(os.open("mapped", os.O_RDWR), 8)
    output = os.open("output", os.O_WRONLY | os.O_CREAT)
    if "deleted" in features:
        os.open("deleted", os.O_RDWR)
        Path("deleted").unlink()
    if "socket" in features:
        server = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        server.bind(f"{folder}/socket")
    if "watch" in features:
        libc = ctypes.CDLL(None)
        assert libc.inotify_add_watch(libc.inotify_init(), b"closed", 0x400) > 0
    for step in itertools.count():
        assert (folder / "closed").read_bytes() == (folder / "twin").read_bytes() == step.to_bytes(8)
        assert (folder / "output").stat().st_size == step
        mapped[:] = (step + 1).to_bytes(8)
        (folder / "closed").write_bytes(mapped)
        os.write(output, b"x")
        if "socket" in features:
            server.sendto(b"x", f"{folder}/socket")
            server.recv(1)
        yield


if __name__ == "__main__":
    lock = multiprocessing.get_context("fork").Lock() if "deleted" in sys.argv[1] else None
    os.open("/etc/hostname", os.O_RDONLY)
    every = [steps(Path(top, "job"), sys.argv[1].split(",")) for top in sys.argv[2:]]
    for number, _ in enumerate(zip(*every, strict=True)):
        print(number, flush=True)
        time.sleep(0.02)
