"""Chooses the files that a job only reads, but may delete before a restore needs them.

A loader with a bounded cache deletes each shard that it has read, and a trainer rotates away the checkpoint
from which it has resumed. Such a file would make every earlier snapshot worthless, so a take stores it.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath

from cw_snapshot.snapshot.files.records import FileRecord, is_volatile, primary_records
from cw_snapshot.snapshot.files.take import copy_selection
from cw_snapshot.snapshot.files.take.required_paths import PathKind, RequiredPath, birth_time
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

FOLDERS_KEY = "input_folders"
"""The key in a tree's metadata for the folders that a restore may recreate for these files."""
TAKE_BYTES = 512 << 20
"""How much of these files a take stores for each tree. It reads them into memory after the pause."""
MIGRATION_BYTES = 64 << 20
"""The same for a migration, which may have to send them in its pause."""
_CHECKPOINT_FOLDER = re.compile(r"(checkpoint|ckpt|epoch|(global_)?step|iter)[-_=]?\d+", re.IGNORECASE)
_CHECKPOINT_FILE = re.compile(r"checkpoint|ckpt|(epoch|step|iter)[-_=]?\d", re.IGNORECASE)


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
        path = PurePosixPath(record.path)
        is_checkpoint = _CHECKPOINT_FILE.search(path.name) or _CHECKPOINT_FOLDER.match(path.parent.name)
        return record.ctime_ns / 1e9 >= self.began or bool(is_checkpoint)

    def to_copy(self, records: Iterable[FileRecord]) -> list[FileRecord]:
        """Choose among a job's files within the budget, the newest first."""
        wanted = [one for one in primary_records(records) if not one.carried and self.includes(one)]
        return copy_selection.within_budget(sorted(wanted, key=lambda one: -one.ctime_ns), self.budget)

    def folders(self, records: Iterable[FileRecord], root: Root) -> list[RequiredPath]:
        """Return the folders of the stored inputs that may go with them: those that the job has made, and a
        checkpoint's own. Any other missing folder means that a file system is not mounted.
        """
        parents = {PurePosixPath(one.path).parent for one in records if one.carried and self.includes(one)}
        found = {place.path: place for parent in parents for place in self._removable(parent, root)}
        return sorted(found.values(), key=lambda place: place.path)

    def _removable(self, parent: PurePosixPath, root: Root) -> Iterator[RequiredPath]:
        for path in (parent, *parent.parents[:-1]):
            mode, gid = 0o700, 0
            try:
                with open_path(str(path), root) as folder:
                    mode, gid = stat.S_IMODE(folder.stat.st_mode), folder.stat.st_gid
                    is_new = (birth_time(folder) or 0) >= self.began
                    is_checkpoint = path == parent and _CHECKPOINT_FOLDER.match(path.name)
                    is_own = folder.stat.st_uid == self.uid and bool(is_new or is_checkpoint)
            except OSError as error:
                is_own = isinstance(error, FileNotFoundError)  # the job has just removed it
            if not is_own:
                return
            yield RequiredPath(str(path), PathKind.ABOVE, mode, self.uid, gid, made=True)
