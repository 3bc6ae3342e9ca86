"""The functions of the API. Each runs its command in a process of its own (`_child.py`).

An operation handles signals, changes limits and priorities, and is what `abort` and its guard send signals
to. None of that may happen to the caller, whose threads would also make the job's pause longer.
"""

from __future__ import annotations

import logging
import os
import pickle
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import fields
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, TypeVar, Unpack, cast

from cw_snapshot._types import Job, Options, Snapshot
from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.storage.errors import SnapshotNotFoundError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.operations.reports import RestoreReport, TakeReport

_Row = TypeVar("_Row", Job, Snapshot)
_log = logging.getLogger("cw_snapshot")
_log.addHandler(logging.NullHandler())  # or logging prints warnings in a program that has not configured it
_LAST_LINES = 10


class NoResultError(CwError):
    """The process {pid} that ran `{command}` {how} without a result.

    Fix: `cw-snapshot status` shows how far it got, and `cw-snapshot ps` whether the job runs.
    """

    code = "no-result"


def take(
    job: str | Job | None = None,
    *,
    pid: int | None = None,
    name: str | None = None,
    stop: bool = False,
    gpu: bool = False,
    collapse: bool = False,
    force: bool = False,
    **settings: Unpack[Options],
) -> TakeReport:
    """Take a snapshot of a running job, like `cw-snapshot take`. Returns when it is durable.

    :param pid: take the tree below this process, which cw-snapshot did not start; `job` then names it.
    :param name: a name for the snapshot.
    :param stop: kill the job once its snapshot is durable.
    :param gpu: the job may use NVIDIA GPUs.
    :param collapse: first collapse small pages into huge pages, for a shorter pause.
    :param force: override preflight refusals.
    :raises CwError: its `exit_code` says what became of the job.
    """
    words = _flags(stop=stop, gpu=gpu, collapse=collapse, force=force) + _values(pid=pid, name=name)
    return cast("TakeReport", _call("take", words, _id(job), settings))


def restore(
    snapshot: str | Snapshot,
    *,
    nodes: Sequence[str] | None = None,
    files: Literal["rewind", "keep"] | None = None,
    redirect_to: str | os.PathLike[str] | None = None,
    assume_dead: Sequence[str] = (),
    **settings: Unpack[Options],
) -> RestoreReport:
    """Resume a job from a snapshot, like `cw-snapshot restore`. Returns when the job runs.

    :param snapshot: an id or a unique prefix of one, a name, or `latest:JOB`.
    :param nodes: restore on these nodes of the cluster; None for this machine.
    :param files: what to do with writable files that have changed; None refuses the restore.
    :param redirect_to: instead of `files`, give the job copies in this folder.
    :param assume_dead: unreachable nodes on which the job is known not to run.
    :raises CwError: the restore was refused or has failed.
    """
    if isinstance(nodes, str) or isinstance(assume_dead, str):
        raise TypeError("nodes and assume_dead take lists of names, not a string")
    if files and redirect_to is not None:
        raise UsageError(what="give either files or redirect_to")
    words = _values(
        nodes=None if nodes is None else ",".join(nodes),
        files=files if redirect_to is None else f"redirect={os.fspath(redirect_to)}",
    )
    words += [f"--assume-dead={node}" for node in assume_dead]
    token = snapshot.snapshot if isinstance(snapshot, Snapshot) else snapshot
    return cast("RestoreReport", _call("restore", words, token, settings))


def snapshots(job: str | Job | None = None, **settings: Unpack[Options]) -> list[Snapshot]:
    """List all snapshots or those of one job, oldest first. A snapshot whose commit is damaged is logged and
    left out.

    :raises CwError: the repository can't be read.
    """
    try:
        document = _call("list", [], _id(job), settings)
    except SnapshotNotFoundError:
        return []
    for problem in document["damaged"]:
        _log.warning("%s", problem)
    return [_row(Snapshot, one, "created") for one in document["snapshots"]]


def jobs(*, ended: bool = False, **settings: Unpack[Options]) -> list[Job]:
    """List the jobs of this machine, and those that it started on nodes of a cluster.

    :param ended: include jobs that have ended or are lost.
    :raises CwError: the state directory can't be read.
    """
    document = _call("ps", _flags(all=ended), None, settings)
    return [_row(Job, one, "started") for one in (*document["jobs"], *document["cluster_jobs"])]


def _id(job: str | Job | None) -> str | None:
    return job.id if isinstance(job, Job) else job


def _flags(**flags: bool) -> list[str]:
    return [f"--{name}" for name, given in flags.items() if given]


def _values(**values: object) -> list[str]:
    return [f"--{name}={value}" for name, value in values.items() if value is not None]


def _row(kind: type[_Row], document: Mapping[str, Any], time: str) -> _Row:
    values = {known.name: document[known.name] for known in fields(kind) if known.name in document}
    values[time] = datetime.fromisoformat(values[time])
    return kind(**values)


def _environment(settings: Options) -> dict[str, str]:
    """Return the environment for the child process that runs a command, with the call's settings as
    CW_SNAPSHOT_* variables. On a command line, any user could read them.
    """
    found = {**os.environ, "OPENBLAS_NUM_THREADS": "1"}  # see cli/entry.py
    for name, value in settings.items():
        if name not in Options.__annotations__:
            raise TypeError(f"unexpected keyword argument {name!r}")
        if isinstance(value, timedelta):
            value = f"{value.total_seconds():f}"
        elif isinstance(value, os.PathLike):
            value = os.fspath(value)
        if value is not None:
            found[f"CW_SNAPSHOT_{name.upper()}"] = str(value)
    return found


def _memory_file() -> BinaryIO:
    """Create an anonymous file for the output of the child process that runs a command. Unlike a pipe, it
    never blocks the child.
    """
    return os.fdopen(os.memfd_create("cw-snapshot"), "w+b")


def _call(command: str, options: list[str], argument: str | None, settings: Options) -> Any:
    words = [command, "--json", *options, *([] if argument is None else ["--", argument])]
    with _memory_file() as answer, _memory_file() as messages:
        child = subprocess.Popen(
            [sys.executable, "-I", "-m", "cw_snapshot._child", *words],
            stdin=subprocess.DEVNULL,
            stdout=answer,
            stderr=messages,
            env=_environment(settings),
            start_new_session=True,  # the caller decides what Ctrl-C means
        )
        try:
            status = child.wait()
        except BaseException:  # raised by one of the caller's signal handlers
            child.terminate()
            child.wait()
            raise
        messages.seek(0)
        lines = messages.read().decode(errors="replace").splitlines()
        for line in lines:
            _log.log(logging.WARNING if line.lower().startswith("warning") else logging.INFO, "%s", line)
        answer.seek(0)
        try:
            result = pickle.load(answer)  # noqa: S301 (only our child has this file)
        except (EOFError, pickle.UnpicklingError):
            how = f"died of signal {-status}" if status < 0 else f"exited with status {status}"
            raise NoResultError(
                pid=child.pid, command=command, how=how, evidence=lines[-_LAST_LINES:]
            ) from None
    if isinstance(result, CwError):
        raise result
    return result
