"""Sets aside the checkpoints that a job wrote after its snapshot, and puts them back. All is done with the
credentials of the job's user.

A "private folder" is named `.cw-set-aside-JOB`, and belongs to that user. Checkpoints are moved into one. A
"journal" is a private folder that records the moves (:mod:`.journal`).

A restore's steps are:

1. :meth:`CheckpointMoves.put_back` undoes those moves of earlier restores that don't fit this snapshot.
2. :meth:`CheckpointMoves.set_aside` records its moves, starts a process that undoes them if the restore dies,
   and renames the checkpoints.
3. :meth:`CheckpointMoves.finish` makes the moves final if the job runs, and else undoes them.

While the job runs, and at its end, :meth:`CheckpointMoves.put_back_claimed` undoes them (:mod:`.rotation`).

Invariant: a folder is moved only after a record of that is durable in a journal, and nothing is deleted or
replaced. Journals lie in folders that the job's command line leads to, and not in a state directory: the job
may next start on any node, while this one is dead.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict
from posixpath import basename, dirname, join

from cw_snapshot._system.launcher import NULL, PIPE, HelperMode, HelperProcess, bare_python
from cw_snapshot.snapshot.files.change_notes import FileChangeNote
from cw_snapshot.snapshot.files.later import folders, journal, undo
from cw_snapshot.snapshot.files.later.journal import MoveRecord
from cw_snapshot.snapshot.files.later.undo import PendingMove
from cw_snapshot.snapshot.files.restore.backups import mount_of
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, call_as
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists, lstat_path, open_path, resolve, stat_path
from cw_snapshot.snapshot.kernel.mounts import parse_mounts

MOST_MOVES = 100
_AS_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


def real_folder(path: str, root: Root) -> str:
    """Return the path of a folder without symbolic links; "" if there is no such folder."""
    with suppress(OSError, ValueError):
        real = resolve(path, root)
        if stat.S_ISDIR(stat_path(real, root).st_mode):
            return real
    return ""


def writable_mounts(root: Root) -> list[str]:
    """Return the mount points at which a container can write; none for a job that sees the node's files."""
    if not isinstance(root, ContainerRoot) or root.is_nodes:
        return []
    points = (mount.point for mount in parse_mounts(root.mountinfo) if not mount.read_only)
    return [point for point in points if not point.startswith(("/proc", "/sys", "/dev"))]


class CheckpointMoves:
    """The moves of one job's checkpoints.

    :param working, command: where and how the job was started, or is about to be.
    :param who: the credentials of the job's user; None to keep our own.
    """

    def __init__(
        self, job: str, working: Sequence[str], command: Sequence[str], root: Root, who: Credentials | None
    ) -> None:
        self._name = f".cw-set-aside-{job}"
        self._root = root
        self._who = who
        job_folders = folders.of_commands(working, [command])
        self._journal_parents = [
            *job_folders["working"],
            *job_folders["named"],
            *map(dirname, job_folders["named"]),
            *writable_mounts(root),  # a container's working folder may vanish with it
        ]
        """The folders that may have a journal."""
        self._pending: list[PendingMove] = []
        """The moves that are recorded but not final. :meth:`_record` adds to it."""
        self._moved: dict[str, str] = {}
        """The old path of each checkpoint that this object has moved, by its new name."""
        self._opened = ExitStack()
        self._private_folder_fds: dict[str, int] = {}

    def _existing_journal_parents(self) -> list[str]:
        real_paths = (real_folder(folder, self._root) for folder in self._journal_parents)
        return list(dict.fromkeys(path for path in real_paths if path))

    def _open_private_folder(self, parent: str, *, make: bool) -> int:
        """Return a descriptor of the job's private folder in `parent`. One that belongs to another user is
        refused, since its records could be forged.
        """
        if parent not in self._private_folder_fds:
            with open_path(parent, self._root) as handle:
                if make:
                    with suppress(FileExistsError):
                        os.mkdir(self._name, stat.S_IRWXU, dir_fd=handle.fd)
                fd = os.open(self._name, _AS_FOLDER, dir_fd=handle.fd)
            self._opened.callback(os.close, fd)
            if os.fstat(fd).st_uid != os.geteuid():
                raise PermissionError(errno.EACCES, f"{join(parent, self._name)} is another user's")
            self._private_folder_fds[parent] = fd
        return self._private_folder_fds[parent]

    # -- setting aside ------------------------------------------------------------------

    def set_aside(
        self, checkpoints: Iterable[tuple[str, int, float]], is_lasting: Callable[[str], bool]
    ) -> list[str]:
        """Move folders, and return a line about each. Call :meth:`finish` afterwards, also after an error.

        :param checkpoints: the path, inode number and creation time of each.
        :param is_lasting: says whether a folder outlasts the job's node or container.
        """
        lines = []
        records = []

        def record_all() -> None:
            journal_parents = self._existing_journal_parents()
            for path, inode, created in checkpoints:
                try:
                    chosen_parents = self._choose_journal_parents(journal_parents, path, is_lasting)
                    records.append(self._record(path, inode, created, chosen_parents))
                except OSError as error:
                    lines.extend(self._failure_lines(path, error))

        def move_all() -> None:
            for record, move in zip(records, list(self._pending), strict=True):
                try:
                    if os.lstat(move.name, dir_fd=move.origin).st_ino != record["inode"]:
                        raise OSError(errno.ESTALE, "it has been replaced meanwhile")
                    os.rename(move.name, move.new_name, src_dir_fd=move.origin, dst_dir_fd=move.aside)
                    self._moved[move.new_name] = record["origin"]
                    moved = f"set {record['origin']} aside, as {record['aside']}"
                    lines.append(FileChangeNote(f"{moved}, until the job has saved a later one or ends"))
                except OSError as error:
                    lines.extend(self._failure_lines(record["origin"], error))
                    move.undo()
                    self._pending.remove(move)

        call_as(self._who, record_all)
        if records:
            self._start_undoer()
            call_as(self._who, move_all)
        return lines

    def _failure_lines(self, path: str, error: OSError) -> list[str]:
        # If the checkpoint is gone, another tree of the job has moved it, which is no failure.
        return [f"{path} is not set aside: {error.strerror}"] if exists(path, self._root) else []

    def _choose_journal_parents(
        self, journal_parents: Sequence[str], path: str, is_lasting: Callable[[str], bool]
    ) -> list[str]:
        """Choose where to record the move of the checkpoint `path`: in the job's first folder, and in the
        closest one above the checkpoint. A new start of the job may lead to only one of the two.
        """
        device = lstat_path(path, self._root).st_dev
        aside_parent = self._aside_parent(dirname(path))
        enclosing = sorted(
            (folder for folder in journal_parents if folders.covers([folder], aside_parent)), key=len
        )
        closest_above = enclosing[-1:]  # the longest path, if any
        chosen = dict.fromkeys([*journal_parents[:1], *closest_above])
        # A journal must last at least as long as the checkpoint.
        return [
            folder
            for folder in chosen
            if is_lasting(folder) or stat_path(folder, self._root).st_dev == device
        ]

    def _record(self, path: str, inode: int, created: float, journal_parents: Sequence[str]) -> MoveRecord:
        """Durably record the intended move of a checkpoint, and open the folders for it."""
        journal_fds = []
        for folder in journal_parents:
            with suppress(OSError):  # one journal is enough
                journal_fds.append(self._open_private_folder(folder, make=True))
        if not journal_fds:
            why = "that can't be recorded in the job's working folder, nor in a folder that its command names"
            raise OSError(errno.EACCES, why)
        with open_path(dirname(path), self._root) as parent:
            origin_fd = os.dup(parent.fd)
        self._opened.callback(os.close, origin_fd)
        aside_parent = self._aside_parent(dirname(path))
        aside_fd = self._open_private_folder(aside_parent, make=True)
        new_name = f"{basename(path)}.{secrets.token_hex(4)}"
        aside_path = join(aside_parent, self._name, new_name)
        record = MoveRecord(
            origin=path, aside=aside_path, inode=inode, created=created, moved=time.time(), version=1
        )
        record_name = new_name + journal.PENDING
        for journal_fd in journal_fds:
            journal.write_record(journal_fd, record_name, record)
        self._pending.append(
            PendingMove(origin_fd, basename(path), aside_fd, new_name, journal_fds, record_name)
        )
        return record

    def _aside_parent(self, parent: str) -> str:
        """Return where to set aside a checkpoint that lies in `parent`. The folder above is preferred,
        because Hugging Face's accelerate deletes what is in `parent`.
        """
        grandparent = stat_path(dirname(parent), self._root)
        is_users = grandparent.st_uid == os.geteuid() and not grandparent.st_mode & stat.S_ISVTX
        is_same_mount = mount_of(parent, self._root) == mount_of(dirname(parent), self._root)
        return dirname(parent) if is_users and is_same_mount else parent

    def _start_undoer(self) -> None:
        """Start the process that undoes the pending moves if this one dies (:mod:`.undo`)."""
        command = bare_python(undo.__file__)
        fds = [*self._private_folder_fds.values(), *(move.origin for move in self._pending)]
        undoer = HelperProcess("undoer", command, HelperMode.DAEMON, stdio=(PIPE, NULL, NULL), fds=fds)
        self._opened.callback(undoer.end)
        user = asdict(self._who) if self._who else None
        undoer.stdin.write(json.dumps([user, self._pending]).encode())
        undoer.stdin.flush()

    def finish(self, *, job_runs: bool) -> list[str]:
        """Make the moves final, or undo them. Return a line about each checkpoint that is back."""
        lines: list[str] = []

        def conclude() -> None:
            for move in self._pending:
                if not job_runs:
                    move.undo()
                    origin = self._moved.get(move.new_name)
                    if origin and exists(origin, self._root):
                        lines.append(FileChangeNote(f"put {origin} back, since the restore has failed"))
                    continue
                for journal_fd in move.journals:
                    with suppress(OSError):  # the next restore then puts it back, and moves it again
                        os.rename(
                            move.record,
                            move.new_name + journal.FINAL,
                            src_dir_fd=journal_fd,
                            dst_dir_fd=journal_fd,
                        )

        if self._pending:
            call_as(self._who, conclude)
        self._pending = []
        self._close()
        return lines

    def _close(self) -> None:
        """Remove the private folders that are empty, close our descriptors, and end the undoing process."""
        if self._private_folder_fds:
            call_as(self._who, self._remove_empty)
        self._private_folder_fds = {}
        self._opened.close()

    def _remove_empty(self) -> None:
        for parent in self._private_folder_fds:
            with suppress(OSError), open_path(parent, self._root) as handle:
                os.rmdir(self._name, dir_fd=handle.fd)

    # -- putting back -------------------------------------------------------------------

    def put_back(self, taken_at: float | None = None) -> list[str]:
        """Undo earlier moves, and return a line about each.

        :param taken_at: the time of the snapshot that is about to be restored. Then only the checkpoints come
            back that were in place at that time, or were moved by a restore that died. None for a new start:
            all come back.
        """

        def undo_all() -> list[str]:
            lines = []
            # Of two checkpoints with one name, the first move had the one that was saved first.
            for record, journal_fd, name in sorted(self._read_journals(), key=lambda read: read[0]["moved"]):
                was_in_place = taken_at is None or record["created"] < taken_at < record["moved"]
                restore_died = name.endswith(journal.PENDING)
                if was_in_place or restore_died:
                    lines += self._put_back(record, journal_fd, name)
                else:
                    with suppress(OSError):  # this voids the claims of earlier incarnations
                        os.utime(name, dir_fd=journal_fd, follow_symlinks=False)
            return list(dict.fromkeys(lines))

        try:
            return call_as(self._who, undo_all)
        finally:
            self._close()

    def inodes(self, devices: Collection[int] | None) -> list[int]:
        """Return the inode numbers of the checkpoints that are aside now, also by pending moves.

        :param devices: the only file systems that count; None for all.
        """

        def read_all() -> list[int]:
            inodes = set()
            for record, _, _ in self._read_journals():
                with suppress(OSError):  # it is on another node's own disk
                    aside = lstat_path(record["aside"], self._root)
                    if devices is None or aside.st_dev in devices:
                        inodes.add(record["inode"])
            return sorted(inodes)

        return call_as(self._who, read_all)

    def claims(self, inodes: Collection[int]) -> tuple[list[str], dict[str, int]]:
        """Return the folders that have a journal, and a claim on each record of these checkpoints.

        A claim is the record's mtime, by its folder and name. The next restore changes that, so that a late
        process of this incarnation puts nothing into the way of the next.
        """

        def read_all() -> tuple[list[str], dict[str, int]]:
            records = ((fd, name) for record, fd, name in self._read_journals() if record["inode"] in inodes)
            claims = dict(self._claim(journal_fd, name) for journal_fd, name in records)
            return list(self._private_folder_fds), claims

        try:
            return call_as(self._who, read_all)
        finally:
            self._close()

    def _claim(self, journal_fd: int, name: str) -> tuple[str, int]:
        parent = next(parent for parent, fd in self._private_folder_fds.items() if fd == journal_fd)
        return join(parent, name), os.lstat(name, dir_fd=journal_fd).st_mtime_ns

    def put_back_claimed(self, claims: Mapping[str, int], is_due: Callable[[MoveRecord], bool]) -> list[str]:
        """Undo the claimed moves that are due, and return a line about each.

        :param is_due: is called with the user's credentials.
        """

        def undo_due() -> list[str]:
            lines = []
            for record, journal_fd, name in sorted(self._read_journals(), key=lambda read: read[0]["moved"]):
                with suppress(OSError):  # another process has put it back
                    if self._claim(journal_fd, name) not in claims.items() or not is_due(record):
                        continue
                    lines += self._put_back(record, journal_fd, name)
                    # It was on this node when it was claimed. So it is back, or has been deleted since.
                    try:
                        lstat_path(record["aside"], self._root)
                    except FileNotFoundError:
                        os.unlink(name, dir_fd=journal_fd)
            return lines

        try:
            return call_as(self._who, undo_due)
        finally:
            self._close()

    def origins(self) -> dict[str, str]:
        """Return where each checkpoint that is set aside belongs, by its present path."""

        def read_all() -> dict[str, str]:
            return {record["aside"]: record["origin"] for record, _, _ in self._read_journals()}

        try:
            return call_as(self._who, read_all)
        finally:
            self._close()

    def _read_journals(self) -> Iterator[tuple[MoveRecord, int, str]]:
        """Yield each recorded move, with a descriptor of its journal and its file name there."""
        for folder in self._existing_journal_parents():
            with suppress(OSError):  # this folder has no journal
                journal_fd = self._open_private_folder(folder, make=False)
                for record, name in journal.read_records(journal_fd):
                    yield record, journal_fd, name

    def _put_back(self, record: MoveRecord, journal_fd: int, name: str) -> list[str]:
        lines: list[str] = []
        try:
            if exists(record["aside"], self._root):
                aside_fd = self._open_private_folder(dirname(dirname(record["aside"])), make=False)
                with open_path(dirname(record["origin"]), self._root) as origin:
                    # No folder with contents is replaced (rename(2)).
                    aside_name = basename(record["aside"]) + "/"
                    os.rename(
                        aside_name, basename(record["origin"]), src_dir_fd=aside_fd, dst_dir_fd=origin.fd
                    )
                lines.append(FileChangeNote(f"put {record['origin']} back, which a restore had set aside"))
            # The record stays until the checkpoint is seen to be back: it may be on another node's own disk.
            if lstat_path(record["origin"], self._root).st_ino == record["inode"]:
                os.unlink(name, dir_fd=journal_fd)
        except OSError as error:
            if exists(record["aside"], self._root):
                is_saved_again = error.errno in (errno.ENOTEMPTY, errno.EEXIST)
                why = (
                    "that exists again; if that save was cut short, swap the two"
                    if is_saved_again
                    else error.strerror
                )
                lines.append(f"{record['aside']} is not put back as {record['origin']}: {why}")
        return lines
