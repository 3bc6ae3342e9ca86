"""The format of a slot: a file in memory that holds one version of a rank's state. Agents read it too.

    0              the stamp, or zeros
    STAMP_BYTES    the stamp again and the body's checksum, which the node adds (node/mirror/checksums.py)
    BODY_OFFSET    the entries of a file of tensors (`TrainingState.save`), without checksums
    the end        their offsets, as `rescue.read_offsets` reads them

Invariant: a slot with a stamp is whole. A writer clears the stamp first, and writes the new stamp last.
"""

from __future__ import annotations

import os
import struct
from typing import NamedTuple

_MAGIC = b"cw-slot1"
_STAMP = struct.Struct("<8sqqq")
STAMP_BYTES = _STAMP.size
NO_STAMP = bytes(STAMP_BYTES)
BODY_OFFSET = 4096


class VersionStamp(NamedTuple):
    """Says which version a slot holds."""

    rank: int
    step: int
    token: int
    """A random number that is also in the rank's record of that step. No other run of the step has it."""

    def pack(self) -> bytes:
        return _STAMP.pack(_MAGIC, *self)


def parse_stamp(data: bytes) -> VersionStamp | None:
    """Return the stamp that these bytes are, or None."""
    if len(data) != STAMP_BYTES or not data.startswith(_MAGIC):
        return None
    _magic, rank, step, token = _STAMP.unpack(data)
    return VersionStamp(rank, step, token)


def read_stamp(descriptor: int) -> VersionStamp | None:
    """Return the stamp of an open slot, or None if the slot is not whole."""
    return parse_stamp(os.pread(descriptor, STAMP_BYTES, 0))
