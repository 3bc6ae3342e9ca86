"""Recording an operation while it happens: who, when, what, progress, outcome, and logs when it failed.

Reading the records: :mod:`operation_records`. Format: docs/internals/operations.md.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, cast

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.handler import writes_deferred
from cw_snapshot.coordinator.host.logs.operation_id import process_operation
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import NoStateDirError, make_private_dir, write_json
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.operation_records import (
    PROGRESS,
    RECORD,
    RECOVERABLE,
    RUNNING,
    host,
    is_node_part,
    operations_dir,
)
from cw_snapshot.coordinator.records.operations.expiry import delete_old_records
from cw_snapshot.coordinator.records.operations.progress import ProgressFile
from cw_snapshot.coordinator.records.operations.publisher import published
from cw_snapshot.coordinator.records.requester import identify_requester
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import (
        OperationDetails,
        OperationRecord,
        OperationResultJson,
        RecoverableTakeJson,
    )

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Operation:
    """A take, restore or migration in progress, and the handle through which it updates its record."""

    id: str
    kind: str
    job: str
    folder: Path
    """The folder with the operation's record, and with its logs after a failure."""
    result: dict[str, Any] = field(default_factory=dict)
    unwritten: str = ""
    """The error message if the operation's outcome could not be written to its record; otherwise empty."""
    failure: BaseException | None = None
    """An error that a participant reported to the coordinator instead of raising it, kept for the audit
    trail.
    """
    node: str = field(default_factory=host)
    """The name of this node. Progress is reported under it unless the caller names another node."""
    _progress: ProgressFile = field(init=False)

    def __post_init__(self) -> None:
        self._progress = ProgressFile(self.folder / PROGRESS)

    def phase(self, name: str) -> None:
        """Publish the start of a phase to readers of the record. Fast, and never raises."""
        self._progress.phase(name)

    def progress(self, done: int, total: int, node: str | None = None) -> None:
        """Publish how many bytes of a phase a node has completed."""
        self._progress.done(node or self.node, done, total)

    def recoverable(self, snapshot: str, seconds: float) -> None:
        """Publish that a take has become recoverable. Never raises."""
        with dropping(OSError):
            document: RecoverableTakeJson = {"snapshot": snapshot, "seconds": seconds, "at": now_text()}
            write_json(self.folder / RECOVERABLE, document, durable=False)

    def keep_log(self, log: Path | None, error: BaseException | None) -> None:
        """Copy criu's log from the operation's temporary folder to the folder of its record, and add the
        copy's path to `error`. Do nothing if criu has written no log yet.

        Never raises, because the caller still has to resume the job.
        """
        try:
            if log is None:
                return
            with open_log(log) as source, (self.folder / log.name).open("wb") as target:
                os.fchmod(target.fileno(), 0o600)
                shutil.copyfileobj(source, target)
            evidence = f"criu's log: {self.folder / log.name}"
        except FileNotFoundError:
            return
        except OSError as failure:
            evidence = f"criu's log could not be kept: {failure}"
        if isinstance(error, CwError):
            error.evidence.append(evidence)


def open_log(path: Path) -> BinaryIO:
    """Open a log for reading, without following a link or blocking on a FIFO that its writer may have put
    there.

    :raises OSError: it is not a regular file.
    """
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(errno.EINVAL, "is no plain file", str(path))
    return os.fdopen(fd, "rb")


def new_operation_id(kind: str) -> str:
    """Return the id of a new operation: the time, the kind and a random suffix."""
    return f"{runtime.now():%Y%m%dT%H%M%SZ}-{kind}-{runtime.token_hex(4)}"


@contextmanager
def operation(
    settings: Settings,
    kind: str,
    job: str,
    details: OperationDetails,
    *,
    nodes: Sequence[str] | None = None,
    name: str | None = None,
) -> Iterator[Operation]:
    """A context that records a take, restore or migration in the state directory and the audit trail, from
    its beginning to its outcome. One on `nodes` is also published in the cluster's store.

    :param details: fields for the record that describe the request, such as the command's `options`.
    :param nodes: the nodes that the operation runs on; None for this one.
    :param name: the record's name, if the operation was started elsewhere; None generates a new id.
    """
    name = name or new_operation_id(kind)
    audit_fields = {
        key: details[key] for key in ("owner", "snapshot", "repository", "options") if key in details
    }
    trail = audit.action(settings, kind, id=name, job=job, nodes=nodes or [host()], **audit_fields)
    is_audited = kind not in ("plan", "recover")  # a recovery writes its own audit lines
    with (
        _logged(name, kind, job),
        trail if is_audited else nullcontext(audit_fields) as audit_line,
        _recorded(settings, kind, job, details, nodes, name) as op,
    ):
        try:
            yield op
        finally:
            if op.result.get("snapshot"):
                audit_line["snapshot"] = op.result["snapshot"]
            if op.failure:
                audit_line |= audit.outcome_of(op.failure)


@contextmanager
def _logged(name: str, kind: str, job: str) -> Iterator[None]:
    """Give the block's log records the operation's id, and log its begin and outcome."""
    # Log writes are deferred, so that they can't lengthen a pause. The exception is a recovery, which pauses
    # nothing itself, and may wait for minutes.
    with process_operation(name), nullcontext() if kind == "recover" else writes_deferred():
        _log.info("%s of job %s begins", kind, job)
        try:
            yield
        except BaseException as error:
            _log.info("%s of job %s has failed: %s: %s", kind, job, type(error).__name__, error)
            log_unexpected(error)
            raise
        _log.info("%s of job %s has ended", kind, job)


@contextmanager
def _recorded(
    settings: Settings,
    kind: str,
    job: str,
    details: OperationDetails,
    nodes: Sequence[str] | None,
    name: str,
) -> Iterator[Operation]:
    """Write an operation's record before the block, and its outcome afterwards."""
    folder = make_private_dir(operations_dir(settings.state_dir) / name)
    op = Operation(name, kind, job, folder)
    record: OperationRecord = {
        "schema": "cw-snapshot/operation/1",
        "id": name,
        "kind": kind,
        "job": job,
        "nodes": [op.node] if nodes is None else list(nodes),
        "who": identify_requester() | {"host": host()},  # the host on which the pid below is valid
        "begun": now_text(),
        "outcome": RUNNING,
        "command": {
            "pid": os.getpid(),
            "starttime": procfs.read_stat(os.getpid()).starttime,
            "boot": procfs.boot_id(),
            "space": procfs.own_pid_namespace(),
        },
        **cast("OperationRecord", details),
    }

    # Delete first: on a full disk, that may make room for the new record.
    delete_old_records(settings.state_dir, settings.keep_operations, settings.keep_operations_for)
    try:
        write_json(folder / RECORD, record)
    except OSError as error:
        shutil.rmtree(folder, ignore_errors=True)
        raise NoStateDirError(path=settings.state_dir, why=error.strerror) from error
    is_published = nodes is not None and not is_node_part(name)
    with (
        published(settings, name, lambda: op._progress.phase_name) if is_published else nullcontext(),
        _outcome_recorded(op, record),
    ):
        yield op


@contextmanager
def _outcome_recorded(op: Operation, record: OperationRecord) -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        record["outcome"] = error.code if isinstance(error, CwError) else type(error).__name__
        record["exit_code"] = _exit_code(error)
        record["message"] = error.message if isinstance(error, CwError) else str(error)
        record["evidence"] = error.evidence if isinstance(error, CwError) else []
        record["fix"] = error.fix if isinstance(error, CwError) else ""
        _write_outcome(op, record)
        if op.unwritten and isinstance(error, CwError):
            error.evidence.append(op.unwritten)
        raise
    record["outcome"] = "ok"
    record["exit_code"] = int(ExitCode.OK)
    _write_outcome(op, record)


def _exit_code(error: BaseException) -> int:
    """Return the exit status with which a command ends after this exception."""
    if isinstance(error, CwError):
        return int(error.exit_code)
    return int(ExitCode.ABORTED if isinstance(error, KeyboardInterrupt) else ExitCode.INTERNAL)


def _write_outcome(op: Operation, record: OperationRecord) -> None:
    """Write an operation's outcome to its record. A write error does not fail the operation: it is only noted
    in `op.unwritten`.
    """
    record["ended"] = now_text()
    record["phase"] = op._progress.phase_name
    record["result"] = cast("OperationResultJson", op.result)
    path = op.folder / RECORD
    try:
        write_json(path, record)
    except OSError as error:
        op.unwritten = f"the outcome could not be recorded in {path}: {error.strerror}"
    op._progress.close(remove=not op.unwritten)
