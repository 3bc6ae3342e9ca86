"""The checksum of a version: of a rank's state after one step, which the mirror keeps in a file (a slot).

A slot begins with the stamp that names its version, a copy of that stamp, and the checksum of its body. All
are sent to the other node. The mirror's process computes the checksum, so it costs the rank's step nothing.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import xxhash

from cw_snapshot.same_step.slot import BODY_OFFSET, STAMP_BYTES, VersionStamp, read_stamp

_READ_BYTES = 1 << 20
_BLOCK_BYTES = 512  # the unit of st_blocks
_STAMP_COPY_OFFSET = STAMP_BYTES
_CHECKSUM_OFFSET = 2 * STAMP_BYTES


def add_checksum(slot: int, content: memoryview, stamp: VersionStamp) -> None:
    """Write a version's checksum, unless it has one: computing it again would hide damage since then."""
    # The copy of the stamp tells this version's checksum from that of the slot's previous version.
    if os.pread(slot, STAMP_BYTES, _STAMP_COPY_OFFSET) != stamp.pack():
        os.pwrite(slot, xxhash.xxh3_128_digest(content[BODY_OFFSET:]), _CHECKSUM_OFFSET)
        os.pwrite(slot, stamp.pack(), _STAMP_COPY_OFFSET)


def is_damaged(path: Path, stamp: VersionStamp) -> bool:
    """Return whether a version differs from its checksum. It has none before it is first sent, or if an
    older release has sent it.
    """
    # Not mapped: the job can truncate the file, which would end the agent with SIGBUS.
    with path.open("rb", buffering=0) as file:
        head = file.read(BODY_OFFSET)
        if not head.startswith(stamp.pack(), _STAMP_COPY_OFFSET):
            return False
        # Read no more than is allocated, or the job could keep us busy with a hole of terabytes.
        allocated = os.fstat(file.fileno()).st_blocks * _BLOCK_BYTES
        checksum = xxhash.xxh3_128()
        buffer = memoryview(bytearray(_READ_BYTES))
        for _ in range(0, allocated, _READ_BYTES):
            checksum.update(buffer[: file.readinto(buffer)])
        if file.read(1):  # the file has a hole, but slots are allocated whole
            return True
        return not head.startswith(checksum.digest(), _CHECKSUM_OFFSET)


def require_undamaged(versions: Sequence[Path]) -> None:
    """Check the versions side by side.

    :raises OSError: one of them differs from its checksum.
    """

    def check(path: Path) -> None:
        with path.open("rb") as file:
            stamp = read_stamp(file.fileno())
        if stamp is None or is_damaged(path, stamp):
            raise OSError(f"the rescue's file {path.name} differs from its checksum")

    with ThreadPoolExecutor(len(versions) or 1) as threads:
        list(threads.map(check, versions))
