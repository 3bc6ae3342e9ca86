"""The state directory: atomically replaced JSON documents, and locks released when their holder exits."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from cw_snapshot._system.json_types import fits
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

T = TypeVar("T", bound="DataclassInstance")
_LOCK_TRIES = 200
_POLL_SECONDS = 0.01
_TYPES: dict[str, object] = {
    "str": str,
    "int": int | bool,
    "list[str]": list[str],
    "list": list[Any],
    "dict[str, str]": dict[str, str],
    "dict": dict[str, Any],
    "float | None": float | int | bool | None,
}
"""The type that a record's field must have, by the text of its annotation. Other fields are not checked."""


class BusyError(CwError):
    """Another operation on job {job} is under way.

    Fix: `cw-snapshot status` shows its progress; `cw-snapshot wait latest:{job}` waits for a take or restore,
    `cw-snapshot abort latest:{job}` aborts it.
    """

    code = "busy"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB

    def __init__(self, *, job: str, holder: str = "", evidence: Sequence[str] = ()) -> None:
        """:param holder: who has the lock or the hold, in that process's own words; "" if unknown."""
        super().__init__(job=job, evidence=[holder, *evidence] if holder else evidence)
        self.holder = holder


class NotPermittedError(CwError):
    """cw-snapshot must run as root for this; the snapshots of a job are as secret as its memory.

    Fix: run it as root, or ask an administrator. The owners of Slurm jobs need no root for `take`, `list`,
    `show`, `pin`, `rm` and `cluster status` on the machines that are set up for it: docs/guides/users.md.
    """

    code = "not-permitted"
    exit_code = ExitCode.NOT_PERMITTED


class NoStateDirError(CwError):
    """The state directory {path} can't be used: {why}.

    Fix: if it is full, `cw-snapshot rm-job JOB` deletes the logs of an ended job. Otherwise root must free
    space, repair the directory, or choose another with --state-dir or CW_SNAPSHOT_STATE_DIR.
    """

    code = "no-state-dir"
    exit_code = ExitCode.USAGE


class StateDamagedError(CwError):
    """{path} can't be read: {why}.

    Fix: rename the damaged file. If that file was the record of a running job, you can still take the job
    with `take --pid`.
    """

    code = "state-damaged"
    exit_code = ExitCode.INTEGRITY
    blames = Blame.NODE


def make_private_dir(folder: Path) -> Path:
    """Create a folder that only root can access, and return it."""
    try:
        for parent in reversed(folder.parents):
            if not parent.exists():
                parent.mkdir(mode=0o755, exist_ok=True)  # `parents=True` would leave it to the umask
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise NoStateDirError(path=folder, why=error.strerror) from error
    return folder


def require_root(hint: str = "") -> None:
    """Raise `NotPermittedError` for any other user, with `hint` as its evidence."""
    if os.geteuid() != 0:
        raise NotPermittedError(evidence=[hint] if hint else [])


def write_json(path: Path, document: Any, *, durable: bool = True) -> None:
    """Replace a JSON file atomically. With `durable`, the new content also survives a crash."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        with os.fdopen(fd, "w") as file:
            file.write(json.dumps(document))  # `indent` takes five times as long, which a large job feels
            file.write("\n")
            file.flush()
            if durable:
                os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException as error:
        with dropping(OSError):
            temporary.unlink()
        if isinstance(error, OSError) and error.filename is None:
            error.filename = str(path)  # write(2) and fsync(2) know only a descriptor
        raise
    if durable:
        sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Sync a folder, so that its entries survive a crash."""
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def read_json(path: Path) -> Any:
    """Return the content of a JSON file, or None if the file does not exist."""
    try:
        return json.loads(path.read_text())
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise StateDamagedError(path=path, why=str(error)) from error


def read_record(path: Path, form: type[T]) -> T | None:
    """Load a JSON file into a dataclass; None if the file does not exist. Extra fields, which other versions
    of cw-snapshot may write, are ignored.

    :raises StateDamagedError: a field is missing.
    """
    return parse_record(read_json(path), form, path)


def parse_record(document: Any, form: type[T], path: object) -> T | None:
    """As :func:`read_record`, for a document that was read from `path`."""
    if document is None:
        return None
    try:
        return form(**{field.name: document[field.name] for field in fields(form) if field.name in document})
    except TypeError as error:
        raise StateDamagedError(path=path, why=str(error)) from error


def read_typed(path: Path, form: type[T]) -> T | None:
    """Load a JSON file into a dataclass, and check the types of its fields; None if the file does not exist.

    Use it for records that are listed together: a wrong type must fail the loading of that one record, not
    the code that later goes through the list.
    """
    return parse_typed(read_json(path), form, path)


def parse_typed(document: Any, form: type[T], path: object) -> T | None:
    """As :func:`read_typed`, for a document that was read from `path`."""
    record = parse_record(document, form, path)
    if not record:
        return record
    for field in fields(form):
        annotation = str(field.type)
        declared = _TYPES.get(annotation) or _TYPES.get(annotation.partition("[")[0])
        if declared and not fits(getattr(record, field.name), declared):
            raise StateDamagedError(path=path, why=f"its field {field.name} is not of type {annotation}")
    return record


@contextmanager
def flocked(path: Path, how: int, flags: int = os.O_RDONLY | os.O_DIRECTORY) -> Iterator[None]:
    """Hold a flock(2) on a folder, or on a file that is opened with `flags`.

    :raises BlockingIOError: `how` includes LOCK_NB, and another process holds a conflicting lock.
    """
    fd = os.open(path, flags, 0o600)
    try:
        fcntl.flock(fd, how)
        yield
    finally:
        os.close(fd)


def lock_holder(fd: int) -> list[str]:
    """Return one line for an error message, with the pid and command line of the process that holds a file's
    flock(2), from proc_locks(5). Return [] if the holder is unknown.
    """
    file_stat = os.fstat(fd)
    file_id = f"{os.major(file_stat.st_dev):02x}:{os.minor(file_stat.st_dev):02x}:{file_stat.st_ino}"
    with dropping(OSError):
        for line in Path("/proc/locks").read_text().splitlines():
            # A line is "1: FLOCK ADVISORY WRITE PID MAJOR:MINOR:INODE 0 EOF". A waiter's line also has an
            # arrow.
            _, kind, _, _, pid, locked_file_id, *_ = line.replace("-> ", "").split()
            if kind == "FLOCK" and locked_file_id == file_id:
                words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
                command, is_our_cli, arguments = " ".join(words).strip().partition(" -m cw_snapshot.cli ")
                return [f"pid {pid}: cw-snapshot {arguments}" if is_our_cli else f"pid {pid}: {command}"]
    return []


def _lock(fd: int) -> None:
    """Take an exclusive flock(2), or raise BlockingIOError if another process has one.

    Waits only for shared locks, which `lock_is_held` takes for an instant.
    """
    for _ in range(_LOCK_TRIES):
        with dropping(BlockingIOError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        # This raises if the other lock is exclusive. If it succeeds, there are only shared locks: try again.
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(fd, fcntl.LOCK_UN)
        runtime.sleep(_POLL_SECONDS)
    raise BlockingIOError


def check_lock_path(lock: Path) -> Path:
    """Return the file that a check of a running job keeps locked, given the path of that job's lock."""
    return lock.with_name(f".{lock.name}.check")


def _wait_for_check(lock: Path) -> None:
    """Wait until no check of the job is under way. The caller has just taken the job's `lock`.

    A check examines a running job for what would make a take fail (docs/internals/hazards.md). It has a
    lock file of its own, and gives up as soon as it sees the job's lock held. If the check hangs, this
    function returns after about two seconds anyway.
    """
    for _ in range(_LOCK_TRIES):
        try:
            with flocked(check_lock_path(lock), fcntl.LOCK_SH | fcntl.LOCK_NB, os.O_RDWR):
                return
        except BlockingIOError:
            runtime.sleep(_POLL_SECONDS)
        except OSError as error:  # the job was never checked
            log_dropped(error)
            return


@contextmanager
def job_lock(path: Path, job: str) -> Iterator[None]:
    """Hold a job's lock; fails immediately if it is already held."""
    make_private_dir(path.parent)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            _lock(fd)
        except BlockingIOError as error:
            raise BusyError(job=job, holder="".join(lock_holder(fd))) from error
        # `rm-job` has deleted the file since we opened it. The next command will lock a new file, so our
        # lock would not exclude that command.
        if not os.fstat(fd).st_nlink:
            raise BusyError(job=job)
        _wait_for_check(path)
        yield
    finally:
        os.close(fd)
