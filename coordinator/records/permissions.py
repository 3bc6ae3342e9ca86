"""Keeping other users out of the state directory: its records name pids that root kills and files that root
opens."""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.trusted_paths import (
    UntrustedPathError,
    check_parents,
    other_writers,
    warn_once,
)
from cw_snapshot.snapshot.kernel.access.trusted_paths import is_foreign

# A test compares these two sets with the names that the source puts into a state directory. Any other name
# suggests that the folder has other uses.
_OUR_ENTRIES = frozenset(
    {"jobs", "trees", "cluster-jobs", "operations", "policy", "drills", "standbys", "known-repositories"}
    | {"epochs.json", "machine.json", "audit.jsonl", "lost+found", "running", "large-logs", "spares", "logs"}
    | {"operations-index.json", "operations-unpublished", "uses-cluster-store", "last-read", "fences.json"}
    | {"agent-cache.json", "caches-in-use", "gpu-verdicts", "leases", "mirror", "moves", "probes.json"}
    | {"recoveries", "same-step", "slurm-rules", "slurm-rules.new", "self-check", "unchanged"}
    | {"gpu-drivers", "gpu-features", "removed-jobs", "slurm-gangs", "slurm-hooks", "arrivals"}
)
_AMBIGUOUS_ENTRIES = frozenset(
    {"agent.log", "cache", "network", "node-states", "outcomes", "runs", "saves", "slurm", "takes"}
)
"""Names of ours that a project's folder may have too, or that a site's scripts write to. They count as ours
only if nobody else can write them, and the state directory has no other uses.
"""
_PUBLIC_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm", "/run/lock")
_ACCESS_FOR_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH


def secure_state_dir(path: Path) -> None:
    """Remove other users' access to the state directory. Do nothing if it does not exist yet.

    :raises UntrustedPathError: it is another user's, holds another user's records, or can't be restricted.
    """
    try:
        fd = os.open(check_parents(path), os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError as error:
        log_dropped(error)
        return
    try:
        dir_stat = os.fstat(fd)
        # A folder's owner can always give itself access again, so a change of mode would not help.
        if is_foreign(dir_stat) and dir_stat.st_uid != _our_uid_in(fd):
            raise UntrustedPathError(path=path, why=f"this state directory belongs to uid {dir_stat.st_uid}")
        if dir_stat.st_mode & _ACCESS_FOR_OTHERS:
            _restrict_access(path, fd, dir_stat)
    finally:
        os.close(fd)


def _our_uid_in(folder: int) -> int | None:
    """Return the uid that owns files we create in a folder: a file server may map root to another
    (exports(5)).
    """
    with dropping(OSError), tempfile.TemporaryFile(dir=f"/proc/self/fd/{folder}") as probe:
        return os.fstat(probe.fileno()).st_uid
    return None


def _restrict_access(path: Path, fd: int, dir_stat: os.stat_result) -> None:
    """Set mode 0700 on a state directory that others can access, and on our folders in it.

    A directory that has other uses keeps its own mode, and is refused if others can write to it.
    """
    mode = stat.S_IMODE(dir_stat.st_mode)
    names = set(os.listdir(fd))

    # The setting may name /tmp or a project's folder. Restricting that would lock its users out.
    has_other_uses = _is_public(path, mode) or not all(_is_ours(path / name) for name in names)
    our_names = _OUR_ENTRIES if has_other_uses else _OUR_ENTRIES | _AMBIGUOUS_ENTRIES
    if has_other_uses and mode & _WRITABLE_BY_OTHERS:
        why = f"others can write it (mode {mode:04o}), and a state directory needs a folder of its own"
        raise UntrustedPathError(path=path, why=why)

    # This raises if another user has planted a file, before any mode is changed.
    open_folders = list(_accessible_folders(path, names & our_names, dir_stat.st_uid))
    if not has_other_uses:
        with dropping(OSError):  # a read-only file system, or one without modes
            os.fchmod(fd, 0o700)
    if os.fstat(fd).st_mode & _WRITABLE_BY_OTHERS:
        raise UntrustedPathError(
            path=path, why=f"others can write it, and its mode {mode:04o} can't be changed"
        )

    # Check everything again: somebody may have added a file between the first check and the chmod.
    try:
        if open_folders or mode & _WRITABLE_BY_OTHERS:
            for folder in _accessible_folders(path, set(os.listdir(fd)) & our_names, dir_stat.st_uid):
                with dropping(OSError):
                    folder.chmod(0o700)
    except UntrustedPathError:
        os.fchmod(fd, mode)  # so that the next command also checks and refuses
        raise
    if mode & _WRITABLE_BY_OTHERS:
        warn_once(f"others could write the state directory {path} (mode {mode:04o}); it is now 0700")


def _is_public(path: Path, mode: int) -> bool:
    # The sticky bit marks a public folder, except on a volume of our own: a new tmpfs has mode 1777.
    real_path = path.resolve()
    is_own_volume = real_path.is_mount() and str(real_path) not in _PUBLIC_FOLDERS
    return bool(mode & stat.S_ISVTX) and not is_own_volume


def _is_ours(entry: Path) -> bool:
    if entry.name in _AMBIGUOUS_ENTRIES:
        with dropping(OSError):
            return not other_writers(entry.lstat())
    # The pattern matches the temporary files of `write_json`.
    return entry.name in _OUR_ENTRIES or fnmatchcase(entry.name, ".*.json.*.tmp")


def _accessible_folders(folder: Path, names: set[str], owner: int) -> Iterator[Path]:
    """Yield the folders that other users can access, among the entries `names` of `folder` and below them.
    Each is yielded before it is listed, so that the caller can restrict it first.

    :raises UntrustedPathError: a file or folder there belongs to another user.
    """
    for name in sorted(names):
        path = folder / name
        with dropping(FileNotFoundError):  # other commands work here too
            entry_stat = path.lstat()
            is_other_users = is_foreign(entry_stat) and entry_stat.st_uid != owner
            # A job's log rightly belongs to the job's user. A link or FIFO of that name is no log.
            is_job_log = name == "output.log" and stat.S_ISREG(entry_stat.st_mode)
            if is_other_users and not is_job_log:
                raise UntrustedPathError(
                    path=path, why=f"uid {entry_stat.st_uid} put it in the state directory"
                )
            if stat.S_ISDIR(entry_stat.st_mode) and entry_stat.st_mode & _ACCESS_FOR_OTHERS:
                yield path
                yield from _accessible_folders(path, set(os.listdir(path)), owner)
