"""Compares a job's files with the snapshot's records before a restore, and decides about each. Nothing is
changed.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.files import databases, locked_files
from cw_snapshot.snapshot.files.build_ids import build_id
from cw_snapshot.snapshot.files.contents import on_tmpfs
from cw_snapshot.snapshot.files.kinds import HDF5_MAGIC, SQLITE_MAGIC, FileKind, kind_of, temporary_kind
from cw_snapshot.snapshot.files.library_builds import STORED_LIBRARIES
from cw_snapshot.snapshot.files.records import FileRecord, group_by_path, primary_record
from cw_snapshot.snapshot.files.restore.rules import CurrentFile, FileAction, FileDecision, FilePolicy, decide
from cw_snapshot.snapshot.files.restore.suggestions import with_suggestions
from cw_snapshot.snapshot.files.take import whole_digests
from cw_snapshot.snapshot.files.take.file_capture import current_name, digest
from cw_snapshot.snapshot.files.take.mtimes import SECOND
from cw_snapshot.snapshot.files.take.required_paths import birth_time
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, PathHandle, open_path, stat_path
from cw_snapshot.snapshot.runtimes.injected_files import is_driver_file

_RUNTIME_FILES = ("/etc/hosts", "/etc/hostname", "/etc/resolv.conf")


class FilesDifferError(CwError):
    """{count} file(s) of the job are not what they were at the snapshot; nothing was started.

    Fix: follow the advice that is listed for each file, or put the file back as it was. Programs, libraries
    and files that the job only reads must be unchanged. docs/guides/files.md explains the choices for files
    that the job writes.
    """

    code = "files-differ"
    exit_code = ExitCode.REFUSED
    blames = Blame.FILES


def inspect_file(record: FileRecord, root: Root = ROOT) -> CurrentFile:
    """Return the present state of the file at a record's path, for comparison with what the snapshot has
    recorded.

    :param root: our path to the job's file system root.
    """
    now = _inspect_path(record, root)
    if record.sequential:
        with suppress(OSError), open_path(Path(record.path).parent, root) as folder:
            made = birth_time(folder)
            if made:
                return replace(now, folder_newer=made > record.mtime_ns / 1e9)
    return now


def _inspect_path(record: FileRecord, root: Root) -> CurrentFile:
    try:
        with open_path(record.path, root) as file:
            return replace(_inspect_existing(record, file), inode=file.stat.st_ino)
    except FileNotFoundError:
        return CurrentFile(False, renamed_to=_renamed_to(record, root), folder_gone=folder_gone(record, root))
    except OSError as error:
        return CurrentFile(False, obstacle=f"the file can't be opened: {error.strerror}")


def _inspect_existing(record: FileRecord, file: PathHandle) -> CurrentFile:
    now = file.stat
    if not stat.S_ISREG(now.st_mode):
        return CurrentFile(True, mode=now.st_mode)
    why = why_wrong_owner(record, now)
    if why:
        return CurrentFile(True, obstacle=why)
    head = b""
    if record.writable:
        with suppress(OSError), file.path.open("rb") as content:
            head = content.read(len(SQLITE_MAGIC))
    built = build_id(file.path) if record.build_id else ""
    found = CurrentFile(True, now.st_size, now.st_mode, now.st_mtime_ns, built, same_prefix(record, file))
    return replace(found, sqlite=head == SQLITE_MAGIC, hdf5=head.startswith(HDF5_MAGIC))


def why_wrong_owner(record: FileRecord, now: os.stat_result) -> str:
    """Return why the file that is now at a recorded path (`now` is its stat) must not be given to the job,
    such as that it belongs to another user; "" if it may be. criu would open it as root, whoever has put it
    there.
    """
    if not record.ino:
        return ""  # the take could not inspect it
    if not record.writable and now.st_uid == 0 and now.st_mode & stat.S_IROTH:
        return ""  # root's public copy: no user has forged it, and none gains access
    fresh_log = record.sequential and (now.st_uid, now.st_size, now.st_nlink) == (0, 0, 1)  # by logrotate
    if now.st_uid != record.uid and not fresh_log:
        return f"the file belongs to uid {now.st_uid}, and belonged to uid {record.uid}"
    if record.writable and now.st_uid == 0 and now.st_ino != record.ino and now.st_nlink > 1:
        return (
            "the file is now a hard link to another file of root's; if that is intended, replace the link "
            "with a copy"
        )
    return ""


def same_prefix(record: FileRecord, file: PathHandle) -> bool | None:
    """Return whether a regular file still begins with the bytes that it had at the snapshot; None if that is
    unknown.
    """
    now = file.stat
    if not record.digest or now.st_size < record.size:
        return None
    weak = record.sampled or _digest_may_be_late(record, now)
    if weak and record.mtime_is_reliable and (now.st_mtime_ns, now.st_size) == (record.mtime_ns, record.size):
        return True
    if digest(file.path, record.size, sampled=record.sampled) != record.digest:
        return False
    if record.whole_digest and now.st_size == record.size:
        return whole_digests.of_file(file) == record.whole_digest
    return None if weak else True  # it can only prove a difference


def _digest_may_be_late(record: FileRecord, now: os.stat_result) -> bool:
    """Return whether a file's recorded hash may cover bytes that the job wrote after the snapshot. Older
    versions hashed a file with a temporary name whatever its mtime, and trusted mtimes of whole seconds.
    """
    if record.carried or record.settled or not record.in_place:
        return False
    return bool(temporary_kind(record)) or (now.st_size > record.size and not record.mtime_ns % SECOND)


def _renamed_to(record: FileRecord, root: Root) -> str:
    if record.writable and record.digest and (name := current_name(record, root)):
        with suppress(OSError), open_path(name, root) as file:
            own = stat.S_ISREG(file.stat.st_mode) and not why_wrong_owner(record, file.stat)
            if own and same_prefix(record, file):  # inode numbers are reused
                return name
    return ""


def folder_gone(record: FileRecord, root: Root) -> bool:
    """Return whether the folder of a job's file is missing unexpectedly, as when a volume is not mounted. A
    temporary folder, or one on a tmpfs, does not count, since those vanish routinely.
    """
    path = record.path
    nearest = next((folder for folder in Path(path).parents if _exists(folder, root)), ROOT)
    return nearest != Path(path).parent and not record.volatile and not on_tmpfs(nearest, root)


def _exists(path: Path, root: Root) -> bool:
    try:
        stat_path(path, root)
    except OSError:
        return False
    return True


def outputs_of(stdio: Mapping[str, str]) -> set[str]:
    """Return the paths to which a process's stdout and stderr go. `stdio` maps "0", "1" and "2" to the
    targets of these links in /proc/PID/fd.
    """
    return {target for fd, target in stdio.items() if fd != "0"}


def decide_all(
    records: Sequence[FileRecord],
    policy: FilePolicy,
    *,
    redirect_to: Path | None = None,
    own_log: str = "",
    outputs: Collection[str] = (),
    root: Root = ROOT,
    locked: Collection[str] | None = None,
    job_runs: bool = False,
) -> list[FileDecision]:
    """Decide what a restore does with each of the job's files. A file that is open several times has several
    records: all get the same decision, and the one that determined it comes first.

    :param redirect_to: folder of the copies that the job gets with FilePolicy.REDIRECT.
    :param own_log: path of the log that `run` gave the job.
    :param outputs: where the root process's stdout and stderr go.
    :param locked: the files that the job had locked, if the snapshot says so.
    :param job_runs: whoever uses a database now may be the job itself.
    """
    groups = group_by_path(records)
    seen = []
    for first in map(primary_record, groups.values()):
        now = inspect_file(first, root)
        kind = kind_of(first, paths=groups, outputs=outputs, sqlite=now.sqlite, hdf5=now.hdf5, locked=locked)
        kind = FileKind.OWN_LOG if first.path == own_log and first.append else kind
        now = _with_other_users(first.path, now, kind, root)
        seen.append((first, replace(now, in_use=False) if job_runs else now, kind))

    def under(choice: FilePolicy) -> list[FileDecision]:
        return [_decide_one(first, now, choice, kind, redirect_to, root) for first, now, kind in seen]

    decisions = under(policy)
    if any(decision.act is FileAction.REFUSE for decision in decisions):
        outcomes = {choice: under(choice.for_open_files) for choice in FilePolicy}
        decisions = with_suggestions(policy, outcomes, [kind for *_, kind in seen])
    return [
        one
        for decision, group in zip(decisions, groups.values(), strict=True)
        for one in (decision, *(replace(decision, record=r) for r in group if r.id != decision.record.id))
    ]


def _with_other_users(path: str, now: CurrentFile, kind: FileKind, root: Root) -> CurrentFile:
    """Return `now`, the present state of a database's file, with a note of whether other processes use the
    database, or have opened it since the snapshot.
    """
    if kind is FileKind.LOCK_TABLE and now.exists and not (now.obstacle or now.other_kind):
        return replace(now, in_use=locked_files.is_locked(path, root))
    replaced = kind is FileKind.DATABASE and not now.exists and databases.is_manifest(path)
    if replaced and _exists(Path(path).with_name("CURRENT"), root):
        why = "the file is gone; its database has been opened since, and no longer fits the job's memory"
        return replace(now, obstacle=f"{why}: restart the job")
    return now


def _decide_one(
    record: FileRecord,
    now: CurrentFile,
    policy: FilePolicy,
    kind: FileKind,
    redirect_to: Path | None,
    root: Root,
) -> FileDecision:
    decision = decide(record, now, policy, kind)
    if isinstance(root, ContainerRoot):
        decision = _in_container(decision, now)
    if (
        decision.act is FileAction.REDIRECT
        and redirect_to
        and (why := _why_unavailable(redirected_path(record, redirect_to), root))
    ):
        return FileDecision(record, FileAction.REFUSE, f"{why}; name another DIR")
    return replace(decision, inode=now.inode)


def _in_container(decision: FileDecision, now: CurrentFile) -> FileDecision:
    record = decision.record
    if record.path in _RUNTIME_FILES and not record.writable and stat.S_ISREG(now.mode):
        return FileDecision(record, FileAction.APPEND, "every container has its own version of this file")
    if record.is_own_binary and decision.creates:  # nothing of a container goes into the state directory
        return FileDecision(
            record, FileAction.REFUSE, "the file is missing in this container, or is another build"
        )
    if decision.act is FileAction.REFUSE and Path(record.path).name in STORED_LIBRARIES:
        fix = (
            "the folder of cw-standby needs this library from the node that ran the job, see "
            "docs/guides/upgrading.md"
        )
        return replace(decision, why=f"{decision.why}; {fix}")
    if decision.act is FileAction.REFUSE and is_driver_file(record.path):
        fix = (
            "the runtime mounts this file from the node: give the container GPUs, on a node with the job's "
            "driver"
        )
        return replace(decision, why=f"{decision.why}; {fix}")
    return decision


def _why_unavailable(target: Path, root: Root) -> str:
    """Return why no file can be created at `target`, or ""."""
    try:
        stat_path(target, root)
    except FileNotFoundError:
        return ""
    except OSError as error:
        return f"{target} can't be made: {error.strerror}"
    return f"{target} exists already"


def redirected_path(record: FileRecord, folder: Path) -> Path:
    """Return the path of a file's copy under `--files redirect`. Bytes that are not UTF-8 are escaped,
    because criu's images can't be given those.
    """
    return folder / os.fsencode(record.path.lstrip("/")).decode(errors="backslashreplace")


def refuse_if_needed(decisions: Sequence[FileDecision]) -> None:
    """Raise :class:`FilesDifferError` with one line for every file that blocks the restore."""
    lines = sorted({f"{d.record.path}: {d.why}" for d in decisions if d.act is FileAction.REFUSE})
    if lines:
        raise FilesDifferError(count=len(lines), evidence=lines)
