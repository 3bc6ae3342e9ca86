"""What differs between x86_64 and aarch64."""

from __future__ import annotations

import os
from pathlib import Path

ARM = os.uname().machine == "aarch64"

_NUMBERS = {
    "write": (1, 64),
    "writev": (20, 66),
    "sendfile": (40, 71),
    "sendto": (44, 206),
    "recvfrom": (45, 207),
    "sendmsg": (46, 211),
    "recvmsg": (47, 212),
    "wait4": (61, 260),
    "waitid": (247, 95),
    "clone": (56, 220),
    "vfork": (58, 220),  # aarch64 has only clone
    "clone3": (435, 435),
    "fcntl": (72, 25),
    "mbind": (237, 235),
    "set_mempolicy": (238, 237),
    "get_mempolicy": (239, 236),
    "move_pages": (279, 239),
    "ioprio_set": (251, 30),
    "ioprio_get": (252, 31),
    "bpf": (321, 280),
}
"""System call numbers by name, on x86_64 (asm/unistd_64.h) and on aarch64 (asm-generic/unistd.h). Numbers
from 424 up are the same everywhere.
"""


def call_number(name: str) -> int:
    """Return the number of a system call on this machine."""
    on_x86, on_arm = _NUMBERS[name]
    return on_arm if ARM else on_x86


def sve_bits() -> int:
    """Return the length in bits of the Arm SVE vector registers that a new process gets on this machine; 0
    without SVE (Documentation/arch/arm64/sve.rst).
    """
    try:
        return 8 * int(Path("/proc/sys/abi/sve_default_vector_length").read_text())
    except FileNotFoundError:
        return 0
