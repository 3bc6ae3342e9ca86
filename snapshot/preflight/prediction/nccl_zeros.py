"""Estimates the zeros in NCCL's deleted shared memory files, which criu reads but does not copy.

native/criu_cow/dump_fixes/nccl_zeros.c has the rules.
"""

from __future__ import annotations

import os
from pathlib import Path

_BLOCK = bytes(64 << 10)
_SAMPLES = 32
"""How many evenly spaced blocks of a file are read. NCCL's data is one run at the start of the file and a few
bytes at its end, so the estimate errs by at most 1/32 of the file, towards more data.
"""


def zero_bytes(link: Path, file_stat: os.stat_result) -> int:
    """Return how many allocated bytes of a deleted file stay out of criu's image; 0 if the file is not NCCL's
    or can't be read.

    :param link: the file's entry in /proc/PID/fd or /proc/PID/map_files.
    """
    try:
        if not str(link.readlink()).startswith("/dev/shm/nccl-"):
            return 0
        fd = os.open(link, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)  # never wait for a lease
        try:
            offsets = (file_stat.st_size * index // _SAMPLES for index in range(_SAMPLES))
            starts = (offset - offset % len(_BLOCK) for offset in offsets)
            with_data = sum(os.pread(fd, len(_BLOCK), start) != _BLOCK for start in starts)
        finally:
            os.close(fd)
    except OSError:  # closed or unmapped meanwhile
        return 0
    allocated_bytes = 512 * file_stat.st_blocks
    data_bytes = file_stat.st_size * with_data // _SAMPLES
    return max(0, allocated_bytes - data_bytes)
