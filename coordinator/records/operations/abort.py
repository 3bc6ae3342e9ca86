"""Aborting a running operation, or waiting for its end. An abort signals the command that leads the
operation, and that command resumes the job.

An operation of this machine is given as the folder of its record, and its command is signalled through a
pidfd. Another machine's is a `RemoteOperation`: we put a request into the cluster's store, which the command
polls. Such a command shows that it lives by a hold in the store; without it, its `standing` is `died`.

A recovery aborts a job's takes and migrations with SIGRTMIN+1. The first signal acts as SIGTERM does, but
names the recovery in the error. Later signals, after 0.3, 0.8 and 1.8 s, also interrupt the cleanup, which
may be waiting for the dead node. SIGKILL follows 3 s after the last. A command that is stopped or has no
handler for it gets SIGTERM, and SIGKILL after 0.3 s.
"""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.signals import recovery_signals
from cw_snapshot.coordinator.records.liveness import process_alive
from cw_snapshot.coordinator.records.operation_records import (
    DIED,
    ELSEWHERE,
    RUNNING,
    OperationNotFoundError,
    is_node_part,
    operations_by_age,
    read_progress,
    read_record,
    status_of,
)
from cw_snapshot.coordinator.records.operations.lookup import RemoteOperation
from cw_snapshot.coordinator.records.operations.shared import SharedOperations
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.errors import CwError, ExitCode

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import ListedOperation, OperationRecord

_POLL = timedelta(milliseconds=200)
_STORE_POLL = timedelta(milliseconds=500)
_SILENCE = timedelta(seconds=15)
"""How long the cluster's store may be wrong about a command. This covers the time until a dead command's hold
expires, plus the time until a living command notices a request or gets its hold back.
"""
_EXIT_TIMEOUT = timedelta(seconds=5)
"""How long to wait for a coordinator's process to exit after its operation has ended. There is a limit
because a program that uses our Python API keeps running afterwards.
"""


class OperationEndedError(CwError):
    """Operation {operation} has ended already: {outcome}.

    Fix: there is nothing to abort; `cw-snapshot status --all` lists all operations.
    """

    code = "operation-ended"
    exit_code = ExitCode.REFUSED


class AbortedTooLateError(CwError):
    """It is too late to abort operation {operation}: it has succeeded.

    Fix: you can undo it: `cw-snapshot rm` deletes a snapshot, `cw-snapshot stop` ends a job.
    """

    code = "aborted-too-late"
    exit_code = ExitCode.REFUSED


class OperationElsewhereError(CwError):
    """Operation {operation} started on {host} and is visible only there.

    Fix: run this command on {host}.
    """

    code = "operation-elsewhere"
    exit_code = ExitCode.REFUSED


class OperationPartError(CwError):
    """{operation} is one node's part of operation {whole}, which another process coordinates.

    Fix: repeat your command with the operation id {whole}, on the machine where that operation was started.
    """

    code = "operation-part"
    exit_code = ExitCode.REFUSED


class OperationDiedError(CwError):
    """The command of operation {operation} died without recording an outcome{phase}. {state}

    Fix: `cw-snapshot doctor` shows leftovers on this machine, and `doctor --fix` cleans them up. An agent
    does the same when it starts.
    """

    code = "operation-died"
    exit_code = ExitCode.ABORTED


class OperationSilentError(CwError):
    """Operation {operation} has stopped reporting{phase}. The cw-snapshot process that leads it on {host} is
    dead, suspended, or cut off from the cluster store.

    Fix: `cw-snapshot ps` shows whether the job runs. `cw-snapshot status` on {host} shows the outcome, if
    there is one.
    """

    code = "operation-silent"
    exit_code = ExitCode.ABORTED


_JOB_STATE_AFTER_DEATH = {
    "take": "The job is resumed automatically. The take has made no snapshot, unless `list` shows one.",
    "restore": (
        "The restored processes are killed automatically, unless the whole job had resumed: check `ps`."
    ),
    "migrate": "The job resumes on the old nodes or on the new nodes: `ps` shows which.",
}


def describe_outcome(record: OperationRecord) -> str:
    """Return the outcome of a finished operation, as readable text."""
    if record["outcome"] == "ok":
        return "it succeeded"
    return f"{record['outcome']}, exit code {record.get('exit_code', '?')}"


@contextmanager
def _open_command(folder: Path) -> Iterator[int | None]:
    """Yield a pidfd of the process that coordinates an operation, or None if the operation has ended.

    :raises OperationElsewhereError, OperationPartError, OperationDiedError: that process is on another
        machine, the folder is only a participant's record, or the process died without recording an outcome.
    """
    record = read_record(folder)
    if is_node_part(folder.name):
        raise OperationPartError(operation=folder.name, whole=folder.name.partition(".")[0])
    pidfd = _open_pidfd(record)
    if pidfd is None:
        _final_record(folder)  # raises unless the operation has an outcome
        yield None
        return
    try:
        yield pidfd
    finally:
        os.close(pidfd)


def _open_pidfd(record: OperationRecord) -> int | None:
    """Open a pidfd of an operation's command. Return None unless the operation runs here."""
    if status_of(record) != RUNNING:
        return None
    command = record["command"]
    try:
        pidfd = os.pidfd_open(command["pid"])
    except ProcessLookupError as error:
        log_dropped(error)
        return None
    # Open the pidfd before checking, so that it refers to the process we check.
    if process_alive(**command):
        return pidfd
    os.close(pidfd)
    return None


def _final_record(folder: Path) -> OperationRecord:
    """Return the record of an operation that has ended.

    :raises OperationElsewhereError, OperationDiedError: it has no outcome, and its command is not here.
    """
    record = read_record(folder)
    status = status_of(record)
    if status == ELSEWHERE:
        raise OperationElsewhereError(operation=folder.name, host=record["who"]["host"])
    if status in (DIED, RUNNING, "unknown"):
        phase = read_progress(folder).get("phase")
        raise OperationDiedError(
            operation=folder.name,
            phase=f", in phase {phase}" if phase else "",
            state=_JOB_STATE_AFTER_DEATH.get(str(record.get("kind")), ""),
            evidence=[f"pid {record.get('command', {}).get('pid', '?')}"],
        )
    return record


def abort(operation: Path | RemoteOperation) -> OperationRecord:
    """Send SIGTERM to the command of an operation, wait until the operation has ended, and return its record.

    :raises OperationEndedError, AbortedTooLateError: there is nothing to abort any more.
    :raises OperationElsewhereError, OperationPartError, OperationDiedError: its command can't be reached.
    :raises OperationSilentError, ClusterStoreUnreachableError: the same, for another machine's.
    """
    record = _abort_here(operation) if isinstance(operation, Path) else _abort_remote(operation)
    if record["outcome"] == "ok":
        raise AbortedTooLateError(operation=operation.name)
    return record


def _abort_remote(operation: RemoteOperation) -> OperationRecord:
    record = _read_remote(operation)
    if record["outcome"] != RUNNING:
        raise OperationEndedError(operation=operation.name, outcome=describe_outcome(record))
    operation.shared.request_abort(operation.name)  # a command that was only stopped finds it later
    return _wait_remote(operation)


def _read_remote(operation: RemoteOperation) -> ListedOperation:
    record = operation.shared.find(operation.name)
    if record is None:
        raise OperationNotFoundError(wanted=operation.name, more=" any more")
    return record


def _wait_remote(operation: RemoteOperation) -> OperationRecord:
    """Poll the store until another machine's operation has ended. A short outage of the store is waited out.

    The command's hold may expire in an outage, so that it seems dead. Therefore `died` counts only once the
    store has been back for `_SILENCE`.
    """
    answered_at = runtime.monotonic()
    believe_death_after = 0.0
    while True:
        try:
            record = _read_remote(operation)
            answered_at = runtime.monotonic()
        except ClusterStoreUnreachableError:
            if runtime.monotonic() > answered_at + _SILENCE.total_seconds():
                raise
            believe_death_after = runtime.monotonic() + _SILENCE.total_seconds()
        else:
            if record["outcome"] != RUNNING:
                return record
            if record["standing"] == DIED and answered_at > believe_death_after:
                phase = f"; it was last seen in phase {record['phase']}" if record["phase"] else ""
                raise OperationSilentError(operation=operation.name, host=record["who"]["host"], phase=phase)
        runtime.sleep(_STORE_POLL.total_seconds())


def _abort_here(folder: Path) -> OperationRecord:
    with _open_command(folder) as pidfd:
        if pidfd is None:
            raise OperationEndedError(operation=folder.name, outcome=describe_outcome(read_record(folder)))
        with dropping(ProcessLookupError):  # it is already exiting
            signal.pidfd_send_signal(pidfd, signal.SIGTERM)
        _wait_for_exit(folder, pidfd)
    return _final_record(folder)


def abort_remote_takes_and_migrations(settings: Settings, job: str, patience: timedelta) -> list[str]:
    """As :func:`abort_takes_and_migrations`, for the commands of other machines that share a store."""
    shared = SharedOperations.of(settings)
    if shared is None:
        return []
    local_names = {folder.name for folder in operations_by_age(settings.state_dir)}
    running = (name for name, record in shared.all().items() if _is_running_take_or_migration(record, job))
    remote = [name for name in running if name not in local_names]
    for name in remote:
        shared.request_abort(name, patience)
    deadline = runtime.monotonic() + (patience + _SILENCE).total_seconds()
    for name in remote:
        while status_of(shared.find(name) or {}) == RUNNING and runtime.monotonic() < deadline:
            runtime.sleep(_STORE_POLL.total_seconds())
    return remote


def _is_running_take_or_migration(record: OperationRecord, job: str) -> bool:
    return record.get("job") == job and record["kind"] in ("take", "migrate") and status_of(record) == RUNNING


def _running_here(state_dir: Path, job: str) -> Iterator[tuple[Path, OperationRecord]]:
    """Yield the folder and record of each take or migration of a job whose command runs on this machine."""
    for folder in operations_by_age(state_dir):
        if is_node_part(folder.name):
            continue
        record = read_record(folder)
        if _is_running_take_or_migration(record, job):
            yield folder, record


def abort_takes_and_migrations(state_dir: Path, job: str, patience: timedelta) -> list[str]:
    """Abort a job's running takes and migrations, and return their ids. After `patience` their cleanup is
    interrupted too, and seconds later they are killed.
    """
    aborted_names = []
    for folder, record in _running_here(state_dir, job):
        aborted_names.append(folder.name)
        with dropping(OperationDiedError, ProcessLookupError), _open_command(folder) as pidfd:
            steps = recovery_signals(record["command"]["pid"], patience.total_seconds())
            if pidfd is not None:
                _signal_until_exit(pidfd, steps)
    return aborted_names


def _signal_until_exit(pidfd: int, steps: Iterable[tuple[int, float]]) -> None:
    """Signal a process until it exits. Each step is a signal, and the seconds to wait after sending it."""
    for signal_number, seconds in steps:
        signal.pidfd_send_signal(pidfd, signal_number)
        exit_poll = select.poll()
        exit_poll.register(pidfd, select.POLLIN)  # a pidfd becomes readable when its process exits
        if exit_poll.poll(seconds * 1e3):
            return


def wait(operation: Path | RemoteOperation) -> OperationRecord:
    """Wait until an operation has ended, and return its record.

    :raises OperationElsewhereError, OperationPartError, OperationDiedError: its command can't be reached.
    :raises OperationSilentError, ClusterStoreUnreachableError: the same, for another machine's.
    """
    if isinstance(operation, RemoteOperation):
        return _wait_remote(operation)
    with _open_command(operation) as pidfd:
        if pidfd is not None:
            _wait_for_exit(operation, pidfd)
    return _final_record(operation)


def _wait_for_exit(folder: Path, pidfd: int) -> None:
    """Wait until the process that coordinates an operation exits. If the process lives on after the
    operation, as a program that uses our Python API does, return a few seconds after the operation has ended.
    """
    exit_poll = select.poll()
    exit_poll.register(pidfd, select.POLLIN)
    ended_at: float | None = None
    while not exit_poll.poll(_POLL.total_seconds() * 1e3):
        if ended_at is None and status_of(read_record(folder)) != RUNNING:
            ended_at = runtime.monotonic()
        if ended_at is not None and runtime.monotonic() > ended_at + _EXIT_TIMEOUT.total_seconds():
            return


def request_abort_of(settings: Settings, job: str, kinds: Collection[str]) -> None:
    """Ask a job's running `take` or `migrate` to abort, and don't wait."""
    # The take of a job on this machine alone, such as a single pod, is not in the cluster's store.
    for folder, record in _running_here(settings.state_dir, job) if "take" in kinds else ():
        with dropping(OperationDiedError, ProcessLookupError), _open_command(folder) as pidfd:
            if pidfd is not None and record["kind"] == "take":
                signal.pidfd_send_signal(pidfd, signal.SIGTERM)
    shared = SharedOperations.of(settings)
    if shared:
        for name, record in shared.all().items():
            if record["kind"] in kinds and _is_running_take_or_migration(record, job):
                shared.request_abort(name)
