"""A FUSE mount that stands in for a network file system: it is empty, and slow to say so.

The structures are those of linux/fuse.h.
"""

from __future__ import annotations

import errno
import os
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_LOOKUP, _INIT, _INTERRUPT = 1, 26, 36
_PARALLEL_DIROPS = 1 << 18
_IN_HEADER = struct.Struct("=IIQ24x")
_OUT_HEADER = struct.Struct("=IiQ")


@contextmanager
def slow_mount(folder: Path, *, seconds: float, cancels: bool) -> Iterator[Path]:
    """Mount it on a new folder.

    :param seconds: how long each look-up takes.
    :param cancels: a signal to the caller ends its request with EINTR, as with JuiceFS and gcsfuse.
    """
    folder.mkdir()
    if not Path("/dev/fuse").exists():
        os.mknod("/dev/fuse", 0o20600, os.makedev(10, 229))
    with Path("/dev/fuse").open("r+b", buffering=0) as device:
        fd = device.fileno()
        options = f"fd={fd},rootmode=40000,user_id=0,group_id=0"
        subprocess.run(
            ["mount", "-i", "-t", "fuse", "-o", options, "slow", folder], pass_fds=[fd], check=True
        )
        # A process of its own, since a fork of pytest must not keep the device open.
        command = [sys.executable, __file__, str(fd), str(seconds), "cancels" if cancels else "finishes"]
        server = subprocess.Popen(command, pass_fds=[fd])
    try:
        yield folder
    finally:
        server.kill()
        server.wait()
        subprocess.run(["umount", "--lazy", folder], check=True)


def _serve(device: int, seconds: float, *, cancels: bool) -> None:
    def reply(request: int, error: int, body: bytes = b"") -> None:
        with suppress(FileNotFoundError):  # the request has had its answer already
            os.write(device, _OUT_HEADER.pack(_OUT_HEADER.size + len(body), -error, request) + body)

    while message := os.read(device, 1 << 17):
        _, operation, request = _IN_HEADER.unpack_from(message)
        if operation == _INIT:
            reply(request, 0, struct.pack("=4I48x", 7, 26, 0, _PARALLEL_DIROPS))
        elif operation == _LOOKUP:
            threading.Timer(seconds, reply, (request, errno.ENOENT)).start()
        elif operation != _INTERRUPT:
            reply(request, errno.ENOSYS)
        elif cancels:
            reply(*struct.unpack_from("=Q", message, _IN_HEADER.size), errno.EINTR)


if __name__ == "__main__":
    _serve(int(sys.argv[1]), float(sys.argv[2]), cancels=sys.argv[3] == "cancels")
