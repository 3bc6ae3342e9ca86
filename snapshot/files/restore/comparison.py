"""Compares a job's files with the snapshot's records before a restore, and decides about each. Nothing is
changed.

Start at :func:`decide_all`. It inspects each file, classifies it as a log, a database and so on
(:mod:`..kinds`), and lets :mod:`.rules` decide by the `policy`, which is the value of `restore --files`.

A `record` is what the snapshot knows of a file (:class:`FileRecord`). It says whether the job writes at the
file's end (`sequential`) or may overwrite it (`in_place`), whether the snapshot has a copy (`carried`), and
whether every write after the snapshot must show in the mtime (`settled`).
"""

from __future__ import annotations

import math
import os
import stat
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.files import databases, locked_files
from cw_snapshot.snapshot.files.build_ids import build_id
from cw_snapshot.snapshot.files.contents import on_tmpfs
from cw_snapshot.snapshot.files.kinds import HDF5_MAGIC, SQLITE_MAGIC, FileKind, kind_of, temporary_kind
from cw_snapshot.snapshot.files.library_builds import STORED_LIBRARIES
from cw_snapshot.snapshot.files.records import FileRecord, group_by_path, primary_record
from cw_snapshot.snapshot.files.restore.other_users import user_of
from cw_snapshot.snapshot.files.restore.rules import (
    CurrentFile,
    FileAction,
    FileDecision,
    FilePolicy,
    decide,
    is_nccl_memory,
)
from cw_snapshot.snapshot.files.restore.suggestions import with_suggestions
from cw_snapshot.snapshot.files.take import at_rest, whole_digests
from cw_snapshot.snapshot.files.take.file_capture import FULL_DIGEST_BYTES, current_name, digest
from cw_snapshot.snapshot.files.take.mtimes import SECOND
from cw_snapshot.snapshot.files.take.required_paths import birth_time
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, PathHandle, open_path, stat_path
from cw_snapshot.snapshot.reasons import cause_of, with_advice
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
    current = _inspect_path(record, root)
    if record.sequential:
        with suppress(OSError), open_path(Path(record.path).parent, root) as folder:
            folder_created = birth_time(folder)
            if folder_created:
                return replace(current, folder_newer=folder_created > record.mtime_ns / 1e9)
    return current


def _inspect_path(record: FileRecord, root: Root) -> CurrentFile:
    try:
        with open_path(record.path, root) as file:
            return replace(_inspect_existing(record, file), inode=file.stat.st_ino)
    except FileNotFoundError:
        return CurrentFile(
            exists=False, renamed_to=_renamed_to(record, root), folder_gone=folder_gone(record, root)
        )
    except OSError as error:
        return CurrentFile(exists=False, obstacle=f"the file can't be opened: {error.strerror}")


def _inspect_existing(record: FileRecord, file: PathHandle) -> CurrentFile:
    file_stat = file.stat
    if not stat.S_ISREG(file_stat.st_mode):
        return CurrentFile(exists=True, mode=file_stat.st_mode)
    why = why_wrong_owner(record, file_stat)
    if why:
        return CurrentFile(exists=True, obstacle=why)
    head = b""
    if record.writable:
        with suppress(OSError), file.path.open("rb") as content:
            head = content.read(len(SQLITE_MAGIC))
    return CurrentFile(
        exists=True,
        size=file_stat.st_size,
        mode=file_stat.st_mode,
        mtime_ns=file_stat.st_mtime_ns,
        build_id=build_id(file.path) if record.build_id else "",
        same_prefix=same_prefix(record, file),
        sqlite=head == SQLITE_MAGIC,
        hdf5=head.startswith(HDF5_MAGIC),
        ctime=file_stat.st_ctime,
    )


def why_wrong_owner(record: FileRecord, now: os.stat_result) -> str:
    """Return why the file that is now at a recorded path (`now` is its stat) must not be given to the job,
    such as that it belongs to another user; "" if it may be. criu would open it as root, whoever has put it
    there.
    """
    is_owner_recorded = record.ino != 0  # else the take could not inspect the file
    if not is_owner_recorded:
        return ""

    # No user can have forged a file of root's, and none gains access by reading a public one.
    is_roots_public_file = now.st_uid == 0 and now.st_mode & stat.S_IROTH
    if is_roots_public_file and not record.writable:
        return ""

    # The owner must be the same, except that logrotate may replace a log with an empty file of root's.
    is_roots_empty_file = now.st_uid == 0 and now.st_size == 0 and now.st_nlink == 1
    is_rotated_log = record.sequential and is_roots_empty_file
    if now.st_uid != record.uid and not is_rotated_log:
        return f"the file belongs to uid {now.st_uid}, and belonged to uid {record.uid}"

    # If the file was root's, a hard link to any other file of root's would pass the rule above.
    links_to_other_root_file = now.st_uid == 0 and now.st_ino != record.ino and now.st_nlink > 1
    if record.writable and links_to_other_root_file:
        return with_advice(
            "the file is now a hard link to another file of root's",
            "if that is intended, replace the link with a copy",
        )
    return ""


def _digest_may_be_late(record: FileRecord, file_stat: os.stat_result) -> bool:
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


def same_prefix(record: FileRecord, file: PathHandle) -> bool | None:
    """Return whether a regular file still begins with the bytes that it had at the snapshot; None if that is
    unknown.

    The recorded digest is "weak" if it covers only samples, or may include later writes. Then a match is no
    proof, and only an unchanged mtime, or the separate hash of every byte (`whole_digest`), gives True.
    """
    file_stat = file.stat
    if not record.digest or file_stat.st_size < record.size:
        return None
    digest_is_weak = record.sampled or _digest_may_be_late(record, file_stat)
    same_mtime_and_size = file_stat.st_mtime_ns == record.mtime_ns and file_stat.st_size == record.size
    proven_by_mtime = record.mtime_is_reliable and same_mtime_and_size
    # A streamed file may be too large to hash at every check.
    is_costly = record.carried.startswith(at_rest.PREFIX) and record.size > FULL_DIGEST_BYTES
    if proven_by_mtime and (digest_is_weak or is_costly):
        return True
    if digest(file.path, record.size, sampled=record.sampled) != record.digest:
        return False
    if record.whole_digest and file_stat.st_size == record.size:
        return whole_digests.of_file(file) == record.whole_digest
    return None if digest_is_weak else True  # a weak digest can only prove a difference


def _renamed_to(record: FileRecord, root: Root) -> str:
    """Return the new path of a written file that has been renamed since the snapshot, or ""."""
    if not record.writable or not record.digest:
        return ""
    name = current_name(record, root)
    if name:
        with suppress(OSError), open_path(name, root) as file:
            may_be_jobs = stat.S_ISREG(file.stat.st_mode) and not why_wrong_owner(record, file.stat)
            # Inode numbers are reused, so the contents must match too.
            if may_be_jobs and same_prefix(record, file):
                return name
    return ""


def folder_gone(record: FileRecord, root: Root) -> bool:
    """Return whether the folder of a job's file is missing unexpectedly, as when a volume is not mounted. A
    temporary folder, or one on a tmpfs, does not count, since those vanish routinely.
    """
    path = record.path
    nearest = next((folder for folder in Path(path).parents if _exists(folder, root)), ROOT)
    folder_exists = nearest == Path(path).parent
    if folder_exists:
        return False
    vanishes_routinely = record.volatile or on_tmpfs(nearest, root)
    return not vanishes_routinely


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
    is_harmless: Callable[[str], bool] = lambda _: True,
    ended_at: float = math.inf,
) -> list[FileDecision]:
    """Decide what a restore does with each of the job's files. A file that is open several times has several
    records: all get the same decision, and the one that determined it comes first.

    :param redirect_to: folder of the copies that the job gets with FilePolicy.REDIRECT.
    :param own_log: path of the log that `run` gave the job.
    :param outputs: where the root process's stdout and stderr go.
    :param locked: the files that the job had locked, if the snapshot says so.
    :param job_runs: whoever uses a file now may be the job itself.
    :param is_harmless: says whether a file may differ from the snapshot without changing the job's result.
    :param ended_at: a time by which the job had ended, in seconds since 1970.
    """
    groups = group_by_path(records)
    inspected = []
    for record in map(primary_record, groups.values()):
        current = inspect_file(record, root)
        kind = kind_of(
            record, paths=groups, outputs=outputs, sqlite=current.sqlite, hdf5=current.hdf5, locked=locked
        )
        if record.path == own_log and record.append:
            kind = FileKind.OWN_LOG
        current = _with_other_users(record.path, current, kind, root)
        if job_runs:
            current = replace(current, in_use=False)
        if record.writable:
            current = replace(current, may_repeat=is_harmless(record.path))
        inspected.append((record, current, kind))

    def decisions_under(choice: FilePolicy) -> list[FileDecision]:
        return [
            _decide_one(record, current, choice, kind, redirect_to, root)
            for record, current, kind in inspected
        ]

    decisions = decisions_under(policy)
    if policy is FilePolicy.CHECK:
        why_shared = partial(_why_shared, groups, root, ended_at, job_runs=job_runs)
        decisions = [
            _without_others_work(decision, current, kind, why_shared)
            for decision, (_, current, kind) in zip(decisions, inspected, strict=True)
        ]
    if any(decision.act is FileAction.REFUSE for decision in decisions):
        # Try every policy, so that a refusal can suggest one that would work.
        outcomes = {choice: decisions_under(choice.for_open_files) for choice in FilePolicy}
        decisions = with_suggestions(policy, outcomes | {policy: decisions}, [kind for *_, kind in inspected])

    all_decisions = []
    for decision, group in zip(decisions, groups.values(), strict=True):
        all_decisions.append(decision)
        all_decisions += [
            replace(decision, record=other) for other in group if other.id != decision.record.id
        ]
    return all_decisions


def _why_shared(
    groups: Mapping[str, Sequence[FileRecord]],
    root: Root,
    ended_at: float,
    path: str,
    current: CurrentFile,
    *,
    job_runs: bool,
) -> str:
    """Return why a changed file may hold somebody else's work; "" if nothing speaks for that."""
    if current.ctime > ended_at:
        return "it was changed after the job's end"
    # Each write through such a descriptor leaves its offset at the file's end.
    appenders = [record for record in groups[path] if record.append]
    if appenders and all(0 < record.pos < record.size for record in appenders):
        return "other processes had appended to it too"
    user = "" if job_runs else user_of(path, root)
    return user and f"{user} is using it"


def _without_others_work(
    decision: FileDecision,
    current: CurrentFile,
    kind: FileKind,
    why_shared: Callable[[str, CurrentFile], str],
) -> FileDecision:
    """Amend a decision under the default policy, which undoes nobody else's work (P17)."""
    record = decision.record
    is_state_of_library = kind is FileKind.LOCK_TABLE or is_nccl_memory(record)
    if decision.act in (FileAction.REWIND, FileAction.REWRITE) and not is_state_of_library:
        why = why_shared(record.path, current)
        if why and kind is FileKind.LOG:
            return replace(decision, act=FileAction.KEEP, unproven=False)
        if why:
            decision = replace(decision, act=FileAction.REFUSE, why=f"{cause_of(decision.why)}, and {why}")
    # A checkpoint that was half written is no matter for an older snapshot. A result or a database is.
    has_results = kind in (FileKind.PLAIN, FileKind.DATABASE, FileKind.IDLE_SQLITE) and not current.may_repeat
    is_final = decision.act is FileAction.REFUSE and has_results and current.exists
    return replace(decision, rules_out_older=is_final)


def _with_other_users(path: str, current: CurrentFile, kind: FileKind, root: Root) -> CurrentFile:
    """Return the present state of a database's file, with a note of whether other processes use the database,
    or have opened it since the snapshot.
    """
    is_usable_file = current.exists and not current.obstacle and not current.other_kind
    if kind is FileKind.LOCK_TABLE and is_usable_file:
        return replace(current, in_use=locked_files.is_locked(path, root))
    # LevelDB and RocksDB replace their manifest on opening. `CURRENT` shows that the database still exists.
    replaced = kind is FileKind.DATABASE and not current.exists and databases.is_manifest(path)
    if replaced and _exists(Path(path).with_name("CURRENT"), root):
        advice = "its database has been opened since, and no longer fits the job's memory: restart the job"
        return replace(current, obstacle=with_advice("the file is gone", advice))
    return current


def _decide_one(
    record: FileRecord,
    current: CurrentFile,
    policy: FilePolicy,
    kind: FileKind,
    redirect_to: Path | None,
    root: Root,
) -> FileDecision:
    decision = decide(record, current, policy, kind)
    if isinstance(root, ContainerRoot):
        decision = _in_container(decision, current)
    if decision.act is FileAction.REDIRECT and redirect_to:
        why = _why_unavailable(redirected_path(record, redirect_to), root)
        if why:
            return FileDecision(record, FileAction.REFUSE, with_advice(why, "name another DIR"))
    return replace(decision, inode=current.inode, is_log=kind is FileKind.LOG)


def _in_container(decision: FileDecision, current: CurrentFile) -> FileDecision:
    """Amend a decision for a restore into a container, whose runtime or node supplies some of its files."""
    record = decision.record
    reads_runtime_file = record.path in _RUNTIME_FILES and not record.writable
    if reads_runtime_file and stat.S_ISREG(current.mode):
        # APPEND gives the job the file as it is now, whatever its size.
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
        return replace(decision, why=with_advice(decision.why, fix))
    if decision.act is FileAction.REFUSE and is_driver_file(record.path):
        fix = (
            "the runtime mounts this file from the node: give the container GPUs, on a node with the job's "
            "driver"
        )
        return replace(decision, why=with_advice(decision.why, fix))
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
    lines = sorted(
        {
            f"{decision.record.path}: {decision.why}"
            for decision in decisions
            if decision.act is FileAction.REFUSE
        }
    )
    if lines:
        raise FilesDifferError(count=len(lines), evidence=lines)
