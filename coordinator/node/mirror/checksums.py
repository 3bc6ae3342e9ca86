"""The checksum of a version, which lies behind its stamp and travels to the holder with it.

The mirror's process computes it, so that it costs the rank's step nothing.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import xxhash

from cw_snapshot.same_step.slot import BODY_OFFSET, STAMP_BYTES, VersionStamp, read_stamp

_READ_BYTES = 1 << 20
_BLOCK_BYTES = 512


def add_checksum(slot: int, content: memoryview, stamp: VersionStamp) -> None:
    """Give a whole slot its checksum. One that it has stays, since the bytes may have changed since then."""
    # The copy of the stamp tells this version's checksum from that of the slot's previous version.
    if os.pread(slot, STAMP_BYTES, STAMP_BYTES) != stamp.pack():
        os.pwrite(slot, xxhash.xxh3_128_digest(content[BODY_OFFSET:]), 2 * STAMP_BYTES)
        os.pwrite(slot, stamp.pack(), STAMP_BYTES)


def is_damaged(path: Path, stamp: VersionStamp) -> bool:
    """Return whether a version differs from its checksum. It has none before it is first sent, or if an
    older release has sent it.
    """
    # Not mapped: the job can truncate the file, which would end the agent with SIGBUS.
    with path.open("rb", buffering=0) as file:
        head = file.read(BODY_OFFSET)
        if not head.startswith(stamp.pack(), STAMP_BYTES):
            return False
        # Nor can the job keep us busy with a hole of terabytes: slots are allocated whole.
        allocated = os.fstat(file.fileno()).st_blocks * _BLOCK_BYTES
        checksum = xxhash.xxh3_128()
        buffer = memoryview(bytearray(_READ_BYTES))
        for _ in range(0, allocated, _READ_BYTES):
            checksum.update(buffer[: file.readinto(buffer)])
        return bool(file.read(1)) or not head.startswith(checksum.digest(), 2 * STAMP_BYTES)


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
