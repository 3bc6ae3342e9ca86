"""A job that changes its memory on request and reports every byte of it.

Each line appended to the file `requests` names a function below, whose result is printed.
"""

import ctypes
import fcntl
import hashlib
import mmap
import os
import signal
import socket
import threading
import time
from pathlib import Path

PAGE, MIB = 4096, 1 << 20
MADV_WIPEONFORK = 18
regions: dict[str, mmap.mmap] = {}
children: list[tuple[int, socket.socket]] = []
interruptions: list[int] = []


def region(name: str, size: int, fd: int = -1, flags: int = mmap.MAP_PRIVATE) -> mmap.mmap:
    made = regions[name] = mmap.mmap(fd, size, flags)
    made[:] = os.urandom(size)
    return made


def own_digest() -> bytes:
    return b",".join(f"{n}={hashlib.sha256(r).hexdigest()[:8]}".encode() for n, r in regions.items())


def fork() -> None:
    ours, theirs = socket.socketpair()
    if pid := os.fork():
        children.append((pid, ours))
        return
    regions["unforked"], _unmapped = regions["wiped"], regions["unforked"]
    regions["ballast"][:PAGE] = os.urandom(PAGE)
    while theirs.recv(1):
        theirs.send(own_digest())


def digest() -> bytes:
    return b" ".join([own_digest(), *(child.recv(PAGE) for _, child in children if child.send(b"?"))])


def change() -> None:
    pid, _ = children.pop(0)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    fork()
    for one in regions.values():
        for at in range(3 * PAGE, len(one), 97 * PAGE):
            one[at : at + 8] = os.urandom(8)
    regions["ballast"][PAGE : 2 * PAGE] = bytes(PAGE)
    regions["ballast"].madvise(mmap.MADV_DONTNEED, MIB, MIB)
    regions["file"].madvise(mmap.MADV_DONTNEED, 8 * PAGE, 8 * PAGE)
    regions["grown"].resize(len(regions["grown"]) + MIB)
    regions["replaced"].close()
    regions["replaced"] = mmap.mmap(-1, MIB, mmap.MAP_PRIVATE)
    region("new", MIB)
    written.write(b"changed\n")


def talk() -> object:
    """Use the old TCP connection and a new unix one."""
    near.send(b"tcp")
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(door.getsockname())
        door.accept()[0].close()
    return far.recv(3), door.getsockname(), Path("door").stat().st_mode, interruptions


def lock() -> None:
    fcntl.flock(written, fcntl.LOCK_EX)


def wait_forever() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    libc = ctypes.CDLL(None)
    interruptions.append(libc.epoll_wait(libc.epoll_create1(0), ctypes.create_string_buffer(16), 1, -1))


region("ballast", 32 * MIB)
region("zeros", 32 * MIB)[:] = bytes(32 * MIB)
region("grown", MIB)
region("replaced", MIB)
region("shared", 3 * MIB, flags=mmap.MAP_SHARED)
region("unforked", MIB).madvise(mmap.MADV_DONTFORK)
region("wiped", MIB).madvise(MADV_WIPEONFORK)
Path("data").write_bytes(os.urandom(MIB))
region("file", MIB, os.open("data", os.O_RDONLY))[:PAGE] = bytes(PAGE)
Path("board").write_bytes(bytes(8 * PAGE))
region("board", 8 * PAGE, os.open("board", os.O_RDWR), mmap.MAP_SHARED)
written = os.fdopen(os.open("written", os.O_WRONLY | os.O_CREAT, 0o600), "wb", 0)
server = socket.create_server(("127.0.0.1", 0))
near, far = socket.create_connection(server.getsockname()), server.accept()[0]
door = socket.socket(socket.AF_UNIX)
door.bind(str(Path("door").absolute()))
Path("door").chmod(0o640)
door.listen()
fork()
fork()
threading.Thread(target=wait_forever).start()
done = 0
while True:
    for request in Path("requests").read_text().splitlines()[done:]:
        os.write(1, f"{globals()[request]()}\n".encode())
        done += 1
    time.sleep(0.02)
