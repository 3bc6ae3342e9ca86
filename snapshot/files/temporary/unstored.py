"""Records the temporary files and folders that a snapshot lacks, and checks whether they are still there.

The take has not seen all that is in such a folder. So a restore goes by the ctimes, which every write, and
every new or removed name, advances.
"""

from __future__ import annotations

import stat
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.take.required_paths import TEMPORARY_KEY, closed_files_of
from cw_snapshot.snapshot.files.temporary.listing import FolderReader, ListedEntry, is_cache
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import lstat_path

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata, UnstoredJson

_MOST_NAMES = 200_000
_NANOSECONDS_PER_MS = 1_000_000


def to_json(lost: Iterable[str], listed: Mapping[str, ListedEntry]) -> list[UnstoredJson]:
    """Return the records of the outermost entries that are not stored whole.

    :param listed: the entries as they were in the pause. One that is not among them is never found again.
    """
    return [{"path": path, "ino": listed[path].stat.st_ino if path in listed else 0} for path in sorted(lost)]


def missing(metadata: TreeMetadata, access: OwnerAccess) -> list[str]:
    """Return a line for each such entry that is not here as it was in the pause."""
    records = metadata.get(TEMPORARY_KEY, {}).get("unstored", [])
    if not records:
        return []
    recorded = {file["path"] for file in (*metadata["files"], *closed_files_of(metadata))}
    paused_ns = (metadata.get("stopped_ms", 0) + 1) * _NANOSECONDS_PER_MS
    reader = FolderReader(access.root, _MOST_NAMES)
    lines = []
    for record in records:
        why = access.call(partial(_why_not_there, record, access.root, reader, recorded, paused_ns))
        if why:
            lines.append(f"the snapshot lacks temporary files of the job [{record['path']}: {why}]")
    return lines


def _why_not_there(
    record: UnstoredJson, root: Root, reader: FolderReader, recorded: Collection[str], paused_ns: int
) -> str:
    """:param recorded: the files that the restore compares by their own records."""
    try:
        top = ListedEntry(record["path"], lstat_path(record["path"], root), record["path"])
    except OSError:
        return "it is not on this node"
    if top.stat.st_ino != record["ino"]:
        return "this node has another one of that name"
    for entry in _with_contents(top, reader):
        if entry.stat.st_ctime_ns >= paused_ns and entry.path not in recorded:
            return f"{'it' if entry is top else entry.path} has changed since"
    return "not all in it could be checked" if reader.unfinished else ""


def _with_contents(top: ListedEntry, reader: FolderReader) -> Iterator[ListedEntry]:
    pending = [top]
    while pending:
        entry = pending.pop()
        yield entry
        if stat.S_ISDIR(entry.stat.st_mode):
            pending += (child for child in reader.entries(entry.path) if not is_cache(child.path, top.path))
