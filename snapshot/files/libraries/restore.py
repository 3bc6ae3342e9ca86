"""Gives a restored job the snapshot's copy of each library or small input that its node has in
another version.

The copies go into the incarnation's folder in the state directory, which only root can enter. So the job gets
its mappings back, but no user can open the copies. The node's own libraries are never touched.

A "small input" is a small read-only file, such as a launch script (:mod:`.small_inputs`). The decision to use
a copy is `FileAction.OLD_COPY`. A copy's path is `.../old-libraries/N/ORIGINAL_PATH`, which the pattern
`OLD_COPY` matches. So a record with such a path means that the job has used a copy since an earlier restore.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.container.changes_format import SET_ID
from cw_snapshot.snapshot.files.libraries import small_inputs
from cw_snapshot.snapshot.files.libraries.selection import DRIVER_FIX, is_driver
from cw_snapshot.snapshot.files.libraries.take import copies_of
from cw_snapshot.snapshot.files.records import OLD_COPIES, OLD_COPY, FileRecord
from cw_snapshot.snapshot.files.restore.comparison import folder_gone, inspect_file, redirected_path
from cw_snapshot.snapshot.files.restore.file_changes import ImageEdit, WriteStoredFile, create, edit_images
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision, FilePolicy, decide
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.reasons import cause_of, with_advice

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_Version = tuple[str, int, str, int, int]


def _version(record: FileRecord) -> _Version:
    """Return a key for one version of a library: its path, size, build-id, inode and mtime. In a migration,
    the file at a path may change between the pre-copy and the pause.
    """
    return record.path, record.size, record.build_id, record.ino, record.mtime_ns


def original_path(record: FileRecord) -> str:
    """Return the path from which the job first loaded a file, even if it has used a copy since an earlier
    restore.
    """
    match = OLD_COPY.fullmatch(record.path)
    return match["origin"] if match else record.path


def lacks_folder(record: FileRecord, root: Root = ROOT) -> bool:
    """Return whether a library's whole folder is missing on this node, so that its package is not installed
    or not mounted. A copy of the library would not help: the job would soon need the package's other files.
    """
    return original_path(record) == record.path and folder_gone(record, root)


class LibraryCopies:
    """Gives a job the snapshot's copies of the libraries that this node has in another version, in one
    restore or migration. Call the methods in the order they are defined.

    :param own: the incarnation's folder in the state directory, which gets the copies; for `restore --plan`
        it need not exist.
    """

    def __init__(self, own: Path) -> None:
        self._folder = own.resolve() / OLD_COPIES
        self._streams: dict[_Version, str] = {}
        """The name under which the snapshot stores each copy."""
        self._decisions: dict[_Version, tuple[FileAction, str]] = {}
        self._copy_paths: dict[_Version, Path] = {}
        self._has_written = False
        self._input_paths: set[str] = set()
        self._job_start = 0.0

    def add_metadata(self, metadata: TreeMetadata, records: Sequence[FileRecord]) -> None:
        """Remember which libraries the snapshot has copies of, according to a tree's metadata. A migration
        calls this more than once, and the copies of earlier calls stay available.
        """
        copies = copies_of(metadata)
        self._input_paths.update(metadata.get(small_inputs.KEY, ()))
        self._job_start = metadata.get("began", 0)
        self._streams |= {
            _version(record): copies[record.path] for record in records if record.path in copies
        }

    def substitute_copies(self, decisions: Sequence[FileDecision]) -> list[FileDecision]:
        """Return a restore's decisions about the job's files, using the snapshot's copy of a library wherever
        that avoids a refusal. No file is changed.
        """
        return [self._substitute(decision) for decision in decisions]

    def _substitute(self, decision: FileDecision) -> FileDecision:
        record = decision.record
        refused = decision.act is FileAction.REFUSE
        if refused and is_driver(record.path):
            return replace(decision, why=with_advice(decision.why, DRIVER_FIX))
        version = _version(record)
        if record.writable or version not in self._streams:
            return decision
        # A copy from an earlier restore belongs to that incarnation, so this one gets its own.
        already_uses_copy = original_path(record) != record.path
        if not refused and not already_uses_copy:
            return decision
        if version not in self._decisions:  # a migration compares contents only before its pause
            self._decisions[version] = self._decide(record)
        return FileDecision(record, *self._decisions[version])

    def _decide(self, record: FileRecord) -> tuple[FileAction, str]:
        """Choose between the snapshot's copy and a refusal. The reason says how the node's file differs."""
        # Compare with the node's file at the original path, as if the snapshot had no copy (`carried`).
        original = replace(record, path=original_path(record), carried="")
        current = inspect_file(original)
        why = cause_of(decide(original, current, FilePolicy.REFUSE).why)
        if record.path in self._input_paths:
            already_uses_copy = original.path != record.path
            if already_uses_copy or small_inputs.copy_will_do(record, current, self._job_start):
                return FileAction.OLD_COPY, why
            return FileAction.REFUSE, why
        if lacks_folder(record):
            return FileAction.REFUSE, why
        nearest = next(folder for folder in self._folder.parents if folder.exists())
        if os.statvfs(nearest).f_flag & os.ST_NOEXEC:
            fix = "mount that file system with exec, or choose another state directory"
            return (
                FileAction.REFUSE,
                f"the job needs the snapshot's copy of this library, but {nearest} is mounted noexec: {fix}",
            )
        return FileAction.OLD_COPY, why

    def write_copies(
        self, decisions: Sequence[FileDecision], write_stored: WriteStoredFile, images: Path
    ) -> None:
        """Write the snapshot's copies of the libraries that the job needs into the incarnation's folder,
        unless they are there already, and point criu's images at them.
        """
        edits = {}
        for decision in decisions:
            if decision.act is not FileAction.OLD_COPY:
                continue
            record = decision.record
            version = _version(record)
            if version not in self._copy_paths:
                self._has_written = True
                self._folder.mkdir(mode=stat.S_IRWXU, exist_ok=True)
                copy = replace(
                    record,
                    path=original_path(record),
                    mode=record.mode & ~SET_ID,
                    carried=self._streams[version],
                )
                # Numbered: a job's older and newer processes may have two builds from one path.
                path = redirected_path(copy, self._folder / str(len(self._copy_paths)))
                create(ROOT, path, copy, partial(write_stored, copy))
                self._copy_paths[version] = path
            # A copy has no set-id bits, so criu must not compare its mode if the original had any.
            edits[record.id] = ImageEdit(
                name=str(self._copy_paths[version]), any_size=bool(record.mode & SET_ID)
            )
        edit_images(images, edits)

    def remove(self) -> None:
        """Delete the library copies that this restore has written, because the job will not run."""
        if self._has_written:
            shutil.rmtree(self._folder, ignore_errors=True)


def missed_updates(decisions: Sequence[FileDecision]) -> list[str]:
    """Return a note for the user that lists the libraries for which the restored job uses the snapshot's
    copy, and so misses this node's updates. The list is empty if there are none.
    """
    # A decision has no reason (`why`) if the node's file equals the copy, so that nothing is missed.
    paths = sorted(
        {
            original_path(decision.record)
            for decision in decisions
            if decision.act is FileAction.OLD_COPY and decision.why
        }
    )
    what = (
        "until it is restarted, the job runs on the snapshot's copies of these files, which have changed "
        "or are gone"
    )
    return [f"{what}: {', '.join(paths)}"] if paths else []
