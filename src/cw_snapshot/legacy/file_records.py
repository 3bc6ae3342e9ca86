"""Interprets what older releases have recorded about a job's files."""

from __future__ import annotations

import os
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.kinds import temporary_kind
from cw_snapshot.snapshot.files.records import (
    FileRecord,
    is_volatile,
)
from cw_snapshot.snapshot.files.take import required_paths
from cw_snapshot.snapshot.files.take.mtimes import SECOND
from cw_snapshot.snapshot.files.take.required_paths import PathKind, RequiredPath

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata


def places_of(metadata: TreeMetadata) -> list[RequiredPath]:
    """Derive the paths that criu needs from metadata that names only folders and sockets."""
    by_path = {path: RequiredPath(path, PathKind.FOLDER) for path in metadata["directories"]}
    uid = metadata["processes"][0].get("uid", 0)
    for socket in metadata["sockets"]:
        if not socket["local"].startswith("/"):
            continue
        parent = str(PurePosixPath(required_paths.resolved_socket_path(socket["local"], uid)).parent)
        if socket["kind"] == "unix" and is_volatile(parent):  # whether criu needs it is not known
            by_path.setdefault(parent, RequiredPath(parent, PathKind.ABOVE, uid=uid, made=True))
    return list(by_path.values())


def digest_may_be_late(record: FileRecord, file_stat: os.stat_result) -> bool:
    """Return whether a file's recorded hash may cover bytes that the job wrote after the snapshot. Older
    versions hashed a file with a temporary name whatever its mtime, and trusted mtimes of whole seconds.
    """
    digest_is_exact = record.carried or record.settled or not record.in_place
    if digest_is_exact:
        return False
    if temporary_kind(record):
        return True
    has_whole_second_mtime = record.mtime_ns % SECOND == 0
    return has_whole_second_mtime and file_stat.st_size > record.size
