"""Puts a job's temporary folders back as they were at its snapshot, on a node where the job has run on.

What the job has made or changed there since is moved into a hidden folder, and :mod:`.restore` then recreates
the stored files. Call everything with the credentials of the job's owner.

Invariant: nothing is moved that somebody else may have written, unless a person has asked for that.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import chain, count
from pathlib import Path
from posixpath import basename, dirname

from cw_snapshot.snapshot.files.container.resume_terms import ResumeTerms
from cw_snapshot.snapshot.files.databases import SQLITE_COMPANIONS
from cw_snapshot.snapshot.files.records import FileRecord, is_within
from cw_snapshot.snapshot.files.restore.other_users import user_of
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision, FilePolicy
from cw_snapshot.snapshot.files.temporary import left_files
from cw_snapshot.snapshot.files.temporary.listing import FolderReader, ListedEntry
from cw_snapshot.snapshot.files.temporary.locations import SHARED_MEMORY
from cw_snapshot.snapshot.kernel.access.credentials import as_ourselves
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import lstat_path, open_path
from cw_snapshot.snapshot.reasons import with_advice

MOST_NAMES = 100_000
_UNIQUE_NAME = re.compile(r"\d{3}|^tmp\w{6}|[-_.]\w{6,12}$")
"""Matches the names that mkdtemp(3) and its kin make, and those with a pid, a date or a job's number."""


class TemporaryRollback:
    """:param own: the job's outermost temporary files and folders.
    :param uids: the users of its processes.
    :param left_behind: the versions of the closed files that the job had at its last dump on this node.
    """

    def __init__(
        self,
        root: Root,
        own: Sequence[str],
        uids: Collection[int | None],
        left_behind: Collection[tuple[int, ...]],
        policy: FilePolicy,
        terms: ResumeTerms,
    ) -> None:
        self._root = root
        self._own = set(own)
        self._uids = uids
        self._left_behind = left_behind
        self._policy = policy
        self._terms = terms
        self._moves: dict[str, int] = {}
        """The inode of each entry that is to be moved away."""

    def covers(self, path: str) -> bool:
        """Return whether the rollback decides about a stored file that is not as it was."""
        is_kept = self._policy in (FilePolicy.KEEP, FilePolicy.REDIRECT)
        return bool(self._top_of(path)) and not is_kept and self._terms.may_be_result(path)

    def is_later(self, now: os.stat_result) -> bool:
        """Return whether an entry has been changed in any way since the snapshot."""
        return now.st_ctime > self._terms.snapshot_at

    def decide_changed(
        self, record: FileRecord, now: os.stat_result, *, is_doubtful: bool = False
    ) -> FileDecision | None:
        """Decide to replace a stored file that has changed, or refuse. None leaves another program's file.

        :param is_doubtful: the take was not sure that the file was the job's.
        """
        if is_doubtful or now.st_uid != record.uid or not self.is_later(now):
            refusal = self._refusal(
                record, "the temporary file is not as it was, and may be another program's"
            )
            return refusal if self._policy is FilePolicy.CHECK else None
        if now.st_ctime > self._terms.ended_at and self._policy is FilePolicy.REWIND:
            return None
        why = self._why_not_jobs(ListedEntry(record.path, now))
        if why:
            return self._refusal(record, f"the temporary file has changed{why}")
        self._moves[record.path] = now.st_ino
        return FileDecision(record, FileAction.CREATE, "it has changed", inode=now.st_ino)

    def decide_later_entries(self, known: Collection[str]) -> list[FileDecision]:
        """Plan to move away what the job's folders did not hold at the snapshot. Return the refusals.

        :param known: all paths that the snapshot has a record of.
        """
        reader = FolderReader(self._root, MOST_NAMES)
        refused = {}
        for entry in self._later_entries(reader, known):
            # A folder with a plain name, such as /tmp/cache, may serve the user's other jobs too.
            names = dirname(entry.path).removeprefix(dirname(self._top_of(entry.path))).split("/")
            why = self._why_not_jobs(entry)
            if not why and self._policy is FilePolicy.CHECK and not any(map(_UNIQUE_NAME.search, names)):
                why = ", in a folder that other jobs may use"
            if why:
                refused[entry.path] = f"it was made after the snapshot{why}"
            else:
                self._moves[entry.path] = entry.stat.st_ino
        for entry in self._later_journals(known):
            why = self._why_not_jobs(entry)
            if why:
                refused[entry.path] = f"it was made after the snapshot{why}"
            else:
                self._moves[entry.path] = entry.stat.st_ino
        if self._policy is FilePolicy.CHECK:
            refused |= dict.fromkeys(reader.unfinished, "the folder could not be searched to its end")
        return [self._refusal(FileRecord(0, path, 0, 0, 0, 0), why) for path, why in refused.items()]

    def _later_entries(self, reader: FolderReader, known: Collection[str]) -> Iterator[ListedEntry]:
        pending = [path for path in self._own if self.covers(f"{path}/file") and not self._is_link(path)]
        while pending:
            for entry in reader.entries(pending.pop()):
                is_folder = stat.S_ISDIR(entry.stat.st_mode)
                is_covered = self.covers(f"{entry.path}/file" if is_folder else entry.path)
                if not is_covered or entry.stat.st_uid not in self._uids:
                    continue
                if entry.path in known or stat.S_ISSOCK(entry.stat.st_mode):
                    pending += [entry.path] * is_folder
                    continue
                # A scheduler makes its own files in a new step's TMPDIR, so those from after the end stay.
                is_from_lost_work = self._terms.snapshot_at < entry.stat.st_ctime <= self._terms.ended_at
                # The job has deleted such a file since, on another node.
                is_outdated = left_files.version_of(entry.stat) in self._left_behind
                if is_from_lost_work or is_outdated:
                    yield entry
                elif is_folder and entry.stat.st_ctime <= self._terms.snapshot_at:
                    pending.append(entry.path)

    def _is_link(self, path: str) -> bool:
        with suppress(OSError):
            return stat.S_ISLNK(lstat_path(path, self._root).st_mode)
        return False

    def _later_journals(self, known: Collection[str]) -> Iterator[ListedEntry]:
        """Yield what SQLite has left beside a database that lies directly in a shared folder, such as /tmp.
        It would replay that into the database.
        """
        databases = (path for path in self._own if path in known and self.covers(path))
        for path in (database + suffix for database in databases for suffix in SQLITE_COMPANIONS):
            if path in known or self._top_of(path):
                continue
            with suppress(OSError):  # there is none
                now = lstat_path(path, self._root)
                if now.st_uid in self._uids and self.is_later(now):
                    yield ListedEntry(path, now)

    def _why_not_jobs(self, entry: ListedEntry) -> str:
        """Return a clause that says why an entry may not be moved; "" if it may."""
        if self._policy is FilePolicy.REFUSE:
            return ", and `--files refuse` changes nothing"
        terms = self._terms
        if self._policy is FilePolicy.CHECK and terms.ended_at < entry.stat.st_ctime < terms.servers_since:
            return " after the job's end"
        if terms.is_occupied or not stat.S_ISREG(entry.stat.st_mode):
            return ""
        with as_ourselves():
            user = user_of(entry.path, self._root)
        return user and f", and {user} is using it"

    def _refusal(self, record: FileRecord, why: str) -> FileDecision:
        is_default = self._policy is FilePolicy.CHECK
        return FileDecision(
            record, FileAction.REFUSE, with_advice(why, "use another node"), rules_out_older=is_default
        )

    def _top_of(self, path: str) -> str:
        top = ""
        while path:
            top = path if path in self._own else top
            path = path.rpartition("/")[0]
        return top

    def move_away(self, tag: str) -> list[str]:
        """Carry out the planned moves, and return the folders that have got something.

        :param tag: goes into the names of those folders.
        """
        stores = set()
        for path, inode in self._moves.items():
            # Another tree of the job may share the folder, and have been first.
            with suppress(FileNotFoundError), open_path(dirname(path), self._root) as folder:
                source = folder.path / basename(path)
                if source.lstat().st_ino != inode:
                    continue
                if is_within(path, SHARED_MEMORY):  # a copy would stay in the node's memory for ever
                    remove = shutil.rmtree if stat.S_ISDIR(source.lstat().st_mode) else os.unlink
                    remove(source)
                    continue
                store, inner_path = self._store_for(path, tag)
                with open_path(dirname(f"{store}/{inner_path}"), self._root, make=0o700) as target:
                    source.rename(target.path / _unused_name(target.path, basename(path)))
                stores.add(store)
        return sorted(stores)

    def _store_for(self, path: str, tag: str) -> tuple[str, str]:
        """Return the hidden folder for an entry, and its path there. It is outside the job's own folder,
        unless that is a TMPDIR whose parent is closed to the user, or is another file system.
        """
        top = self._top_of(path) or path
        with open_path(dirname(top), self._root) as parent, open_path(dirname(path), self._root) as folder:
            fits = parent.stat.st_dev == folder.stat.st_dev and os.access(
                parent.path, os.W_OK, effective_ids=True
            )
        base = dirname(top) if fits or path == top else top
        return f"{base}/.cw-later-{tag}", path.removeprefix(f"{base}/")


def _unused_name(folder: Path, name: str) -> str:
    """A second restore of one snapshot moves entries of the same names."""
    candidates = chain([name], (f"{name}.{number}" for number in count(2)))
    return next(candidate for candidate in candidates if not os.path.lexists(folder / candidate))
