"""Hashes every byte of the large files that a job only reads, so that a restore accepts another node's copy.

Only files on a node's own disk are hashed. One on a shared file system keeps its timestamps, and every node
would read it. A file is hashed in blocks. The node remembers their hashes while the file is unchanged, so a
take goes on where the last one ran out of time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from cw_snapshot.snapshot.files.contents import NODE_LOCAL, devices_below
from cw_snapshot.snapshot.files.node_memory import NodeFactCache
from cw_snapshot.snapshot.files.records import FileRecord, primary_records
from cw_snapshot.snapshot.files.take import mtimes
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import PathHandle, open_path

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import MetadataParts

KEY: Final = "whole_digests"
"""The key in a tree's metadata that maps paths to their hashes."""
TIME = timedelta(seconds=20)
"""How long one take may spend on these hashes."""
TIME_WITH_STOP = timedelta(seconds=5)
"""The same for `take --stop`. It is shorter, because the node may be about to be taken away."""
_BLOCK_BYTES = 256 << 20
_READ_BYTES = 1 << 20
_HASH_BYTES = 32
_MEMORY = NodeFactCache("file-digests", 16384)


def of_inputs(records: Iterable[FileRecord], root: Root, limit: timedelta) -> dict[str, str]:
    """Return the hashes, by path, of those large inputs that are known or can be read within `limit`."""
    large = [record for record in primary_records(records) if record.sampled and not record.writable]
    local_devices = devices_below(root, NODE_LOCAL) if large else set()
    deadline = time.monotonic() + limit.total_seconds()
    digests = {}
    for record in sorted(
        (record for record in large if record.dev in local_devices), key=lambda record: record.size
    ):
        with suppress(OSError), open_path(record.path, root) as file:
            is_unchanged = (file.stat.st_size, file.stat.st_mtime_ns) == (record.size, record.mtime_ns)
            if is_unchanged and record.is_same_file(file.stat):
                digests[record.path] = of_file(file, deadline)
    return {path: digest for path, digest in digests.items() if digest}


def attach(records: Iterable[FileRecord], metadata: MetadataParts) -> list[FileRecord]:
    """Return the records with the hashes that a tree's metadata has for them."""
    digests = metadata.get(KEY, {})
    return [
        replace(record, whole_digest=digests[record.path]) if record.path in digests else record
        for record in records
    ]


def of_file(file: PathHandle, deadline: float = float("inf")) -> str:
    """Return the BLAKE3 hash of the hashes of a file's blocks; "" if it has changed, or time has run out.

    :param deadline: no block is begun after this time on the monotonic clock.
    """
    version = _version(file.stat)
    is_settled = mtimes.is_past(file.stat.st_ctime_ns, time.time_ns())
    hashes = _MEMORY.read(version)
    hashed_blocks = len(hashes) // _HASH_BYTES
    for start in range(hashed_blocks * _BLOCK_BYTES, file.stat.st_size, _BLOCK_BYTES):
        if time.monotonic() >= deadline:
            return ""
        hashes += _hash_block(file, start)
        if _version(os.fstat(file.fd)) != version:
            return ""
        if is_settled:  # else the file could still change within the same ctime
            _MEMORY.write(version, hashes)
    return blake3(hashes).hexdigest()


def _version(status: os.stat_result) -> str:
    """Return the cache key of a file's present contents. It has the ctime, which no user can set back."""
    return f"{status.st_dev}-{status.st_ino}-{status.st_size}-{status.st_mtime_ns}-{status.st_ctime_ns}"


def _hash_block(file: PathHandle, start: int) -> bytes:
    hasher = blake3()
    with file.path.open("rb") as content:
        content.seek(start)
        for _ in range(_BLOCK_BYTES // _READ_BYTES):
            hasher.update(content.read(_READ_BYTES))
    return hasher.digest()
