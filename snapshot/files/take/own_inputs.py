"""Chooses the files that a job only reads, but may delete before a restore needs them.

A loader with a bounded cache deletes each shard that it has read, and a trainer rotates away the checkpoint
from which it has resumed. Such a file would make every earlier snapshot worthless, so a take stores it.

A migration sends none. It would end the source, where the files that the job has closed still are.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from cw_snapshot.snapshot.files.records import OLD_COPY, FileRecord, is_volatile, primary_records
from cw_snapshot.snapshot.files.take import copy_selection
from cw_snapshot.snapshot.files.take.required_paths import PathKind, RequiredPath, birth_time, lost_entries
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

FOLDERS_KEY = "input_folders"
"""The key in a tree's metadata for the folders that a restore may recreate for these files."""
TAKE_BYTES = 512 << 20
"""How much of these files a take stores for each tree. It reads them into memory after the pause."""
_CHECKPOINT_FOLDER = re.compile(r"(checkpoint|ckpt|epoch|(global_)?step|iter)[-_=]?\d+", re.IGNORECASE)
_CHECKPOINT_FILE = re.compile(r"checkpoint|ckpt|(epoch|step|iter)[-_=]?\d", re.IGNORECASE)


def is_checkpoint_file(path: str) -> bool:
    """Return whether a file or its folder is named like a checkpoint."""
    file = PurePosixPath(path)
    return bool(_CHECKPOINT_FILE.search(file.name) or _CHECKPOINT_FOLDER.match(file.parent.name))


@dataclass(frozen=True, slots=True)
class OwnInputs:
    """The rule for one tree.

    :param uid: of the job's user. No other user's file is stored (P8).
    :param began: when the job started, in seconds since 1970.
    :param budget: in bytes.
    """

    uid: int
    began: float
    budget: int = 0

    def includes(self, record: FileRecord) -> bool:
        """Return whether the job has made or fetched this file, or it is named like a checkpoint."""
        is_input = record.ino and not (record.writable or record.build_id or is_volatile(record.path))
        if not is_input or record.uid != self.uid or record.mode & (stat.S_ISUID | stat.S_ISGID):
            return False
        if OLD_COPY.fullmatch(record.path):  # a restore has made it, and it is stored as a library
            return False
        return record.ctime_ns / 1e9 >= self.began or is_checkpoint_file(record.path)

    def to_copy(self, records: Iterable[FileRecord]) -> list[FileRecord]:
        """Choose among a job's files within the budget, the newest first."""
        wanted = [one for one in primary_records(records) if not one.carried and self.includes(one)]
        return copy_selection.within_budget(sorted(wanted, key=lambda one: -one.ctime_ns), self.budget)

    def folders(self, records: Sequence[FileRecord], root: Root) -> list[RequiredPath]:
        """Return the folders of the stored inputs that a restore may recreate: a checkpoint's own, and those
        that the job has made and that hold nothing else. With only one shard of a folder, a job might go on
        without an error. And any other missing folder means that a file system is not mounted.
        """
        stored = [PurePosixPath(one.path) for one in records if one.carried and self.includes(one)]
        kept = {str(path) for file in stored for path in (file, *file.parents)}
        parents = {file.parent for file in stored}
        found = {
            place.path: place for parent in parents for place in self._recreatable_folders(parent, root, kept)
        }
        return sorted(found.values(), key=lambda place: place.path)

    def _recreatable_folders(
        self, parent: PurePosixPath, root: Root, stored_paths: Collection[str]
    ) -> Iterator[RequiredPath]:
        for path in (parent, *parent.parents[:-1]):
            try:
                with open_path(str(path), root) as folder:
                    now, is_new = folder.stat, (birth_time(folder) or 0) >= self.began
                    is_whole = is_new and not any(lost_entries(folder.path, str(path), stored_paths))
            except OSError:
                return
            is_checkpoint = path == parent and _CHECKPOINT_FOLDER.match(path.name)
            if now.st_uid != self.uid or not (is_whole or is_checkpoint):
                return
            yield RequiredPath(
                str(path), PathKind.ABOVE, stat.S_IMODE(now.st_mode), self.uid, now.st_gid, True
            )
