"""Foretells what a restore would find after a node's death, from what a tree has changed lately. No I/O.

A job is assumed to go on as it has since its previous take. The result is in the form that :mod:`.rule`
decides on, so the forecast and the restore follow one rule.
"""

from __future__ import annotations

import heapq
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import filterfalse
from posixpath import dirname
from typing import TYPE_CHECKING, TypedDict

from cw_snapshot.snapshot.files.changes import footprint, listing
from cw_snapshot.snapshot.files.changes.footprint import UNKNOWN_TIME, RecordedEntry
from cw_snapshot.snapshot.files.changes.rule import FileChange, TreeFileChanges, no_changes
from cw_snapshot.snapshot.files.later.entries import STOPPED_KEY
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.take.mtimes import SECOND

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import FootprintJson, TreeMetadata

_MOST_SHARED = 8192
"""How many changes the tree reports that lists the shared folders. It sees the open files of all others."""
_MOST_OWN = 256
"""How many paths of any other kind a tree reports."""


class TreeForecast(TypedDict):
    """What one tree has changed lately. Its paths are valid UTF-8."""

    files: TreeFileChanges
    unlisted: list[str]
    """As the footprint's `unfinished`."""
    database: str
    """A file of an open database that it has written; empty if there is none."""
    age: float
    """The seconds since its start or restore."""
    previous_age: float
    """The same at its previous take; 0 if it has had none since."""


@dataclass(frozen=True, slots=True)
class TakenWrites:
    """What a take knows of a tree's writes, beyond the metadata."""

    started: float
    """When the tree was started or restored, in seconds since 1970."""
    written: Mapping[str, RecordedEntry]
    """As `TakenFootprint.written`."""
    held: Collection[FileRecord] = ()
    """The files that it has open for writing."""
    outputs: Collection[str] = ()
    """Where its stdout and stderr go."""
    databases: Collection[str] = ()
    locked: Collection[str] = ()
    is_stored: Callable[[str], bool] = lambda _: False
    """Says whether a new container would get a path from the snapshot."""
    only_local: bool = False
    """As in `FootprintScope`."""


def forecast(take: TakenWrites, metadata: TreeMetadata, previous: TreeMetadata | None) -> TreeForecast:
    """:param metadata: the tree's, with a footprint.
    :param previous: that of the tree in the job's previous snapshot.
    """
    recorded = metadata[footprint.KEY]
    age = metadata[STOPPED_KEY] / 1000 - take.started
    # Between a restored job's snapshot and its restore, others have written too.
    previous_age = max(0, previous.get(STOPPED_KEY, 0) / 1000 - take.started) if previous else 0
    # Jobs write their settings once, at their start. So a first take goes by the second half of their life.
    since_ns = int((take.started + (previous_age or age / 2)) * SECOND)
    changes = _closed_changes(take, since_ns, recorded, previous if previous_age else None)

    lasting = [record for record in take.held if not record.volatile and not take.is_stored(record.path)]
    in_use = [record.path for record in lasting if record.mtime_ns >= since_ns]
    harmless = footprint.harmless_files(recorded)
    results = (path for path in in_use if path not in take.outputs and not harmless.has_file(path))
    return {
        "files": {
            **no_changes(),
            "changes": changes,
            "handled": dict.fromkeys(_shown_paths(record.path for record in lasting)[:_MOST_OWN], 0),
            "put_back": _shown_paths(results)[:_MOST_OWN],
            "places": _shown_paths([*recorded["places"], *recorded["perhaps"]]),
            "named": _shown_paths(recorded["named"]),
            "lock": _shown(next(filterfalse(harmless.has_file, take.locked), "")),
            "volumes": recorded.get("volumes", {}),
        },
        "unlisted": _shown_paths(recorded["unfinished"]),
        "database": _shown(min(set(in_use) & set(take.databases), default="")),
        "age": round(age, 3),
        "previous_age": round(previous_age, 3),
    }


def _closed_changes(
    take: TakenWrites, since_ns: int, recorded: FootprintJson, previous: TreeMetadata | None
) -> list[FileChange]:
    earlier = previous.get(footprint.KEY) if previous else None
    changed = _rewritten(take.written, since_ns, recorded, earlier)
    if previous and earlier:
        were_open = {file["path"] for file in previous["files"]}
        changed += (change for change in _removed(recorded, earlier) if change[0] not in were_open)
    held = {record.path for record in take.held}
    changes = [_change(path, what) for path, what in changed if path not in held and not take.is_stored(path)]
    return changes[: _MOST_OWN if take.only_local else _MOST_SHARED]


def _rewritten(
    written: Mapping[str, RecordedEntry],
    since_ns: int,
    recorded: FootprintJson,
    earlier: FootprintJson | None,
) -> list[tuple[str, str]]:
    """Return the files that were written since a time, the newest first, each with a text for that."""
    old_digests = earlier["digests"] if earlier else {}

    def has_old_bytes(path: str) -> bool:
        is_whole = written[path].size <= listing.WHOLE_DIGEST_BYTES
        return is_whole and path in old_digests and old_digests[path] == recorded["digests"].get(path)

    def recency(path: str) -> tuple[bool, int]:
        return written[path].mtime_ns == UNKNOWN_TIME, written[path].mtime_ns

    paths = (path for path, entry in written.items() if entry.was_written_since(since_ns))
    newest = heapq.nlargest(_MOST_SHARED, (path for path in paths if not has_old_bytes(path)), key=recency)
    return [(path, "it was written and closed") for path in newest]


def _removed(recorded: FootprintJson, earlier: FootprintJson) -> Iterator[tuple[str, str]]:
    """Yield the changes that leave no time of their own: deletions, and those among a data set's names."""
    old_folders = {folder["path"]: folder for folder in earlier["folders"] if "only" not in folder}
    for folder in recorded["folders"]:
        path = folder["path"]
        old = old_folders.get(path)
        if old is None or "only" in folder:
            continue
        if old.get("data_sets", {}) != folder.get("data_sets", {}):
            yield f"{path}/*", "files were made or deleted"
        elif old["entries"] != folder["entries"]:
            entries = footprint.unpack(folder["entries"])
            for name, entry in footprint.unpack(old["entries"]).items():
                # What has changed right after the previous pause was counted then.
                if name not in entries and entry.size >= 0 and entry.mtime_ns != UNKNOWN_TIME:
                    yield f"{path}/{name}", "it was deleted"


def _change(path: str, what: str) -> FileChange:
    path = _shown(path)
    return {"path": path, "what": what, "folder": dirname(path), "inode": 0, "in_queue": False}


def _shown(path: str) -> str:
    """Return a path that messages can carry, and that can't control an administrator's terminal."""
    if path.isprintable():
        return path
    text = os.fsencode(path).decode(errors="replace")
    return "".join(character if character.isprintable() else "?" for character in text)


def _shown_paths(paths: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(map(_shown, paths)))
