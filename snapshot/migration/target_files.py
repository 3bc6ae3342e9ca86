"""Deciding on a migration's target whether to use, write or refuse each of the tree's files, while the source
still runs and may share the file system.

The rules are those of a restore, with two differences. A file that may be the very one that the source uses
is never changed. And content is hashed only before the pause.

A file that the job writes, and that at the target

- has the source's inode number, is used. The migration is refused if it differs;
- is missing, is created if its content is sent with the skeleton or it is a log, and otherwise refused;
- is another file, opened for appending, is used as it is;
- is another file with other content, is set aside and replaced if its content is sent with the skeleton.
  Otherwise it is refused, unless it is a log.
"""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files import locked_files
from cw_snapshot.snapshot.files.container.arrived_streams import ArrivedStreams
from cw_snapshot.snapshot.files.container.changes_restore import ContainerUnfitError
from cw_snapshot.snapshot.files.contents import FileContents, tmpfs_devices
from cw_snapshot.snapshot.files.records import FileRecord, group_by_path, primary_record
from cw_snapshot.snapshot.files.restore.comparison import decide_all, outputs_of, why_wrong_owner
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision, FilePolicy
from cw_snapshot.snapshot.files.sink import write_pieces
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, lstat_path, open_path
from cw_snapshot.snapshot.migration.batches import BatchDamagedError, FileBatch
from cw_snapshot.snapshot.reasons import cause_of

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_log = logging.getLogger(__name__)


class FilesNotThereError(CwError):
    """{count} file(s) of the job are missing or different on the target node; the job keeps running where it
    was.

    Fix: copy the files that the job only reads to the target, with their timestamps (`rsync -a`). Keep the
    files that the job writes on a file system that both nodes share.
    """

    code = "files-not-there"
    exit_code = ExitCode.ABORTED


def may_be_shared(boot: str, dev: int, ino: int, here: os.stat_result) -> bool:
    """Return whether a file on a migration's target (`here` is its stat) may be the very file that the source
    uses, given the source's boot id and the file's device and inode there.

    The inodes must be equal. Devices are compared only if both sides run on one kernel, because a network
    file system has a different device number on each node. Otherwise any file that is not on a tmpfs may be
    shared.
    """
    if here.st_ino != ino:
        return False
    if boot == procfs.boot_id():
        return here.st_dev == dev
    return here.st_dev not in tmpfs_devices(os.getpid())


def raise_if_refused(decisions: Sequence[FileDecision]) -> None:
    """Raise :class:`FilesNotThereError` if any of the job's files was refused on the migration's target. It
    lists each file's cause, without a restore's advice about snapshots.
    """
    lines = {
        f"{decision.record.path}: {cause_of(decision.why)}"
        for decision in decisions
        if decision.act is FileAction.REFUSE
    }
    if lines:
        raise FilesNotThereError(count=len(lines), evidence=sorted(lines))


class TargetFiles:
    """Compares a migrating tree's files with those on this node, and writes the ones that were sent along.

    :param own_log: the path of the job's log on this node.
    :param root: the folder that the tree will see as `/`.
    """

    def __init__(self, own_log: str, root: Root = ROOT) -> None:
        self._own_log = own_log if root == ROOT else ""
        self._root = root
        self._checked: dict[object, FileDecision] = {}
        self.carried: dict[str, FileContents] = {}
        """The file contents that the source has sent, which the caller adds. The key is a record's field
        `carried`, which is empty for a file that was not sent.
        """
        self.arrived: ArrivedStreams | None = None
        """For a tree in a container, the files at rest that the source has sent. The caller sets it."""

    def receive(self, piece: FileBatch) -> None:
        """Write a piece of a container's files at rest. Raises :class:`ContainerUnfitError`."""
        if self.arrived is None:
            raise BatchDamagedError(why="it has files of a container, and the job runs in none")
        try:
            self.arrived.write(piece.stream, piece.path, piece.size, piece.offset, piece.content)
        except OSError as error:
            # The source learns only that the link has closed.
            _log.error("%s can't be written into the new container: %s", piece.path, error.strerror)
            raise ContainerUnfitError(evidence=[f"{piece.path}: {error.strerror}"]) from error

    def decide(
        self, records: Sequence[FileRecord], metadata: TreeMetadata, *, running: bool
    ) -> list[FileDecision]:
        """Decide for each of the migrating job's files whether to use this node's copy, write it or refuse.
        Nothing is changed.

        :param running: the job has run on the source since `records` were made.
        """
        decisions = []
        for group in group_by_path(records).values():
            primary = primary_record(group)
            if primary.writable:
                decision = self._decide_written(primary, metadata, running)
            else:
                # Reuse the decision from before the pause if neither node's file has changed since.
                key = (
                    primary.path,
                    primary.size,
                    primary.mode,
                    primary.mtime_ns,
                    primary.build_id,
                    primary.digest,
                    primary.carried,
                    _version(primary.path, self._root),
                )
                if key not in self._checked:
                    self._checked[key] = self._decide_like_restore(primary, metadata)
                decision = self._checked[key]
            others = [record for record in group if record.id != primary.id]
            decisions += [replace(decision, record=record) for record in (primary, *others)]
        return decisions

    def _decide_like_restore(self, record: FileRecord, metadata: TreeMetadata) -> FileDecision:
        outputs = outputs_of(metadata["stdio"])
        locked = metadata.get(locked_files.KEY)
        (decision,) = decide_all(
            [record],
            FilePolicy.REWIND,
            own_log=self._own_log,
            outputs=outputs,
            root=self._root,
            locked=locked,
        )
        return decision

    def _decide_written(self, record: FileRecord, metadata: TreeMetadata, running: bool) -> FileDecision:
        """Decide about a file that the job has open for writing, by the rules in the module's docstring.

        The action APPEND means to use the file as it is now, whatever its size. USE means that it is
        unchanged, REWRITE replaces it, and REWIND would truncate it.
        """
        replaceable = False
        with suppress(OSError), open_path(record.path, self._root) as file:
            if stat.S_ISREG(file.stat.st_mode) and not why_wrong_owner(record, file.stat):
                # Get fresh attributes: opening makes NFS ask its server (nfs(5), close-to-open). The server
                # has the job's writes, because the source's stat(2) has flushed them.
                os.close(os.open(file.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC))
                status = os.fstat(file.fd)
                shared = may_be_shared(metadata["boot"], record.dev, record.ino, status)
                # The source's own file is used as it is. It can't be compared while the job writes to it,
                # and need not be if both sides run on one kernel.
                use_unchecked = shared and (running or metadata["boot"] == procfs.boot_id())
                if use_unchecked:
                    return FileDecision(record, FileAction.APPEND, inode=status.st_ino)
                if not record.append and self._has_same_content(record, file.path, status, shared=shared):
                    return FileDecision(record, FileAction.USE, inode=status.st_ino)
                needs_lock_here = not shared and record.path in metadata.get(locked_files.KEY, ())
                if needs_lock_here and locked_files.is_locked(record.path, self._root):
                    return FileDecision(
                        record,
                        FileAction.REFUSE,
                        "the file differs, and a process on the target has locked it",
                    )
                replaceable = bool(record.carried) and not shared

        decision = self._decide_like_restore(record, metadata)
        # This node has a file of its own there, such as one that the tree left when it was here before.
        if replaceable and decision.act is not FileAction.APPEND:
            return replace(decision, act=FileAction.REWRITE, unproven=False)
        # No other file is changed, since the source may still be using it.
        would_change = decision.act in (FileAction.REWIND, FileAction.REWRITE)
        differs_from_sent = decision.act is FileAction.USE and record.carried
        if would_change or differs_from_sent:
            return replace(
                decision,
                act=FileAction.REFUSE,
                why="the file's content differs from what the job has written",
            )
        return decision

    def _has_same_content(
        self, record: FileRecord, path: Path, status: os.stat_result, *, shared: bool
    ) -> bool:
        """Return whether this node's file at `path` is known to hold what the job has written."""
        if (status.st_size, status.st_mode) != (record.size, record.mode):
            return False
        if record.carried:
            return self.carried[record.carried].is_prefix_of(path)
        return shared and status.st_mtime_ns == record.mtime_ns

    def write_file(self, record: FileRecord, fd: int) -> None:
        """Write the content that the source has sent for a file to `fd`."""
        content = self.carried[record.carried]
        os.ftruncate(fd, content.size)
        write_pieces(fd, content.parts)


def _version(path: str, root: Root) -> object:
    """Return a value that changes when the file at `path` is changed or replaced."""
    try:
        status = lstat_path(path, root)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns
