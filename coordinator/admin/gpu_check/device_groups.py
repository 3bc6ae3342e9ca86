"""Cgroups that forbid some GPUs, as those of Slurm's steps do with `ConstrainDevices`."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import secrets
import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.snapshot.kernel import cgroups

_NVIDIA_MAJOR = 195
"""The major number of /dev/nvidiaN (Linux's Documentation/admin-guide/devices.txt)."""
_SYS_BPF = 280 if platform.machine() == "aarch64" else 321
# These are of linux/bpf.h.
_PROG_LOAD = 5
_PROG_ATTACH = 8
_PROG_TYPE_CGROUP_DEVICE = 15
_CGROUP_DEVICE = 6
_ALLOW_MULTI = 2
_INSTRUCTION = struct.Struct("BBhi")
"""struct bpf_insn: operation, registers, offset, constant."""
_LOAD_ARGUMENTS = struct.Struct("IIQQ")
"""Program type, number of instructions, address of the instructions, address of the licence."""
_ATTACH_ARGUMENTS = struct.Struct("IIII")
"""The cgroup's descriptor, the program's descriptor, attach type, flags."""
_EMPTY_SECONDS = 10
"""How long the helpers of a job that has ended may stay in its cgroup."""
_POLL_SECONDS = 0.1


def own_group() -> Path | None:
    """Return our cgroup for devices; None if we can't make groups in it, as in most containers."""
    folders = cgroups.folders([os.getpid()], "devices")
    return folders[0] if folders and os.access(folders[0], os.W_OK) else None


def forbid(group: Path, minor: int) -> None:
    """Keep the processes of a cgroup of either version from opening /dev/nvidiaMINOR."""
    if (group / "devices.deny").exists():
        (group / "devices.deny").write_text(f"c {_NVIDIA_MAJOR}:{minor} rwm")
        return

    # In cgroup v2 a BPF program decides. Its r1 points to the kind of access, the major and the minor.
    instructions = [
        (0xB7, 0x00, 0, 1),  # r0 = allowed
        (0x61, 0x12, 4, 0),  # r2 = major
        (0x55, 0x02, 3, _NVIDIA_MAJOR),  # if it is another, exit
        (0x61, 0x12, 8, 0),  # r2 = minor
        (0x55, 0x02, 1, minor),  # if it is another, exit
        (0xB7, 0x00, 0, 0),  # r0 = forbidden
        (0x95, 0x00, 0, 0),  # exit
    ]
    code = ctypes.create_string_buffer(b"".join(_INSTRUCTION.pack(*fields) for fields in instructions))
    licence = ctypes.create_string_buffer(b"Apache-2.0")
    addresses = map(ctypes.addressof, (code, licence))
    with ExitStack() as stack:
        program_fd = _bpf(
            _PROG_LOAD, _LOAD_ARGUMENTS.pack(_PROG_TYPE_CGROUP_DEVICE, len(instructions), *addresses)
        )
        stack.callback(os.close, program_fd)
        group_fd = os.open(group, os.O_RDONLY)
        stack.callback(os.close, group_fd)
        _bpf(_PROG_ATTACH, _ATTACH_ARGUMENTS.pack(group_fd, program_fd, _CGROUP_DEVICE, _ALLOW_MULTI))


def _bpf(command: int, arguments: bytes) -> int:
    return check(LIBC.syscall(_SYS_BPF, command, arguments, len(arguments)), "bpf")


@contextmanager
def without_gpus(parent: Path, minors: Iterable[int]) -> Iterator[Path]:
    """Yield a new cgroup that forbids these GPUs. End its processes before the block ends."""
    group = parent / f"cw-gpu-check-{secrets.token_hex(3)}"
    group.mkdir()
    try:
        for minor in minors:
            forbid(group, minor)
        yield group
    finally:
        _remove(group)


def _remove(group: Path) -> None:
    """Remove a cgroup. The kernel answers EBUSY until its last process has ended."""
    deadline = time.monotonic() + _EMPTY_SECONDS
    while True:
        try:
            return group.rmdir()
        except OSError as error:
            if error.errno != errno.EBUSY or time.monotonic() > deadline:
                raise
        time.sleep(_POLL_SECONDS)


def command_in(group: Path) -> list[str]:
    """Return the start of a command line whose rest runs in this cgroup."""
    return ["/bin/sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")]
