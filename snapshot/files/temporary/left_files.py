"""Remembers which closed files a tree had at its last dump on this node.

When the tree comes back from another node, old versions of its files are still here. A restore may replace
those, but never another job's files. Only this record tells the two apart.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable

from cw_snapshot.snapshot.files.node_memory import NodeFactCache
from cw_snapshot.snapshot.kernel import procfs

_MEMORY = NodeFactCache("left-files", 256)
_VERSION = struct.Struct("=QQq")
"""A file's device, inode and ctime."""


def version_of(file_stat: os.stat_result) -> tuple[int, ...]:
    return file_stat.st_dev, file_stat.st_ino, file_stat.st_ctime_ns


def _name(uid: int, began_ms: int) -> str:
    """Return a tree's key in the cache. It has the network namespace, since a lab's nodes share /dev/shm."""
    return f"{uid}-{began_ms}-{procfs.namespace(os.getpid(), 'net')}"


def remember(uid: int, began_ms: int, files: Iterable[os.stat_result]) -> None:
    """Record the versions of a tree's closed files.

    :param began_ms: when the tree was first started. With `uid`, it identifies the tree.
    """
    _MEMORY.write(
        _name(uid, began_ms), b"".join(_VERSION.pack(*version_of(file_stat)) for file_stat in files)
    )


def versions(uid: int, began_ms: int) -> set[tuple[int, ...]]:
    return set(_VERSION.iter_unpack(_MEMORY.read(_name(uid, began_ms))))
