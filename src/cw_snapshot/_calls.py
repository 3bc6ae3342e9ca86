"""The functions of the API. Each runs its command in a process of its own (`_child.py`).

An operation handles signals, changes limits and priorities, and is what `abort` and its guard send signals
to. None of that may happen to the caller, whose threads would also make the job's pause longer.
"""

from __future__ import annotations

import logging
import os
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import fields
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, TypeVar, Unpack, cast

from cw_snapshot._system.build import CALLER_VERSION, this_build
from cw_snapshot._system.launcher import NULL, HelperMode, HelperProcess, python_module
from cw_snapshot._system.severity_label import level_of_line
from cw_snapshot._types import Job, Options, Snapshot
from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.storage.errors import SnapshotNotFoundError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.operations.reports import RestoreReport, TakeReport

_Row = TypeVar("_Row", Job, Snapshot)
_log = logging.getLogger("cw_snapshot")
_log.addHandler(logging.NullHandler())  # or logging prints warnings in a program that has not configured it
_LAST_LINES = 10
_VERSION = this_build().version
"""Read at the import, since an upgrade may replace the files while the caller runs."""


class NoResultError(CwError):
    """The process {pid} that ran `{command}` {how} without a result.

    Fix: `cw-snapshot status` shows how far the operation got, and `cw-snapshot ps` whether the job runs.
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
    """Take a snapshot of a running job, like `cw-snapshot take`. Returns a `TakeReport` when it is
    durable.

    :param pid: take the tree below this process, which cw-snapshot did not start; `job` then names it.
    :param name: a name for the snapshot.
    :param stop: kill the job once its snapshot is durable.
    :param gpu: the job may use NVIDIA GPUs.
    :param collapse: first collapse small pages into huge pages, for a shorter pause.
    :param force: override preflight refusals.
    :raises CwError: its `exit_code` says what became of the job.
    """
    words = _flags(stop=stop, gpu=gpu, collapse=collapse, force=force) + _values(pid=pid, name=name)
    return cast("TakeReport", _call("take", words, _job_id(job), settings))


def restore(
    snapshot: str | Snapshot,
    *,
    nodes: Sequence[str] | None = None,
    files: Literal["rewind", "set-aside", "keep"] | None = None,
    redirect_to: str | os.PathLike[str] | None = None,
    assume_dead: Sequence[str] = (),
    **settings: Unpack[Options],
) -> RestoreReport:
    """Resume a job from a snapshot, like `cw-snapshot restore`. Returns a `RestoreReport` when the job runs.

    :param snapshot: an id or a unique prefix of one, a name, or a job (`JOB` or `latest:JOB`).
    :param nodes: restore on these nodes of the cluster; None for this machine.
    :param files: overrides the check of the files that have changed since the snapshot, as `--files` does.
    :param redirect_to: instead of `files`, give the job copies in this folder.
    :param assume_dead: unreachable nodes on which the job is known not to run.
    :raises CwError: the restore was refused or has failed.
    """
    _refuse_strings(nodes=nodes)
    if files and redirect_to is not None:
        raise UsageError(what="give either files or redirect_to")
    words = _values(
        nodes=_joined(nodes),
        files=files if redirect_to is None else f"redirect={os.fspath(redirect_to)}",
    )
    words += _assumed_dead(assume_dead)
    token = snapshot.snapshot if isinstance(snapshot, Snapshot) else snapshot
    return cast("RestoreReport", _call("restore", words, token, settings))


def snapshots(job: str | Job | None = None, **settings: Unpack[Options]) -> list[Snapshot]:
    """List each `Snapshot`, or those of one job, oldest first. One whose commit is damaged is logged and
    left out.

    :raises CwError: the repository can't be read.
    """
    try:
        document = _call("list", [], _job_id(job), settings)
    except SnapshotNotFoundError:
        return []
    for problem in document["damaged"]:
        _log.warning("%s", problem)
    return [_parse_row(Snapshot, row, "created") for row in document["snapshots"]]


def jobs(*, ended: bool = False, **settings: Unpack[Options]) -> list[Job]:
    """List each `Job` of this machine, and those that it started on nodes of a cluster.

    :param ended: include jobs that have ended or are lost.
    :raises CwError: the state directory can't be read.
    """
    document = _call("ps", _flags(all=ended), None, settings)
    return [_parse_row(Job, row, "started") for row in (*document["jobs"], *document["cluster_jobs"])]


def run(
    command: Sequence[str],
    *,
    job_id: str | None = None,
    nodes: Sequence[str] | None = None,
    nproc_per_node: int | None = None,
    labels: Mapping[str, str] | None = None,
    user: str | None = None,
    gpu: bool = False,
    same_step: bool = False,
    mirror: str | int | None = None,
    between_steps: bool = False,
    keep_communicators: bool = False,
    **settings: Unpack[Options],
) -> dict[str, Any]:
    """Start a job in the caller's folder and environment, like `cw-snapshot run`. Returns the document `run`
    when the job runs.

    :param nodes: start on these nodes of the cluster; None for this machine.
    :param mirror: the most memory for the job's mirror on each node: "auto", bytes, or a size such as "60G".
    :raises CwError: the job was refused, or could not start.
    """
    _refuse_strings(command=command, nodes=nodes)
    words = _flags(
        gpu=gpu, same_step=same_step, between_steps=between_steps, keep_communicators=keep_communicators
    )
    words += _values(job_id=job_id, nodes=_joined(nodes), nproc_per_node=nproc_per_node, user=user)
    words += _values(mirror=mirror)
    words += [f"--label={name}={value}" for name, value in (labels or {}).items()]
    return dict(_call("run", [*words, "--", *command], None, settings))


def stop(job: str | Job, *, assume_dead: Sequence[str] = (), **settings: Unpack[Options]) -> dict[str, Any]:
    """Stop a job, like `cw-snapshot stop`. Returns the document `stop` when the job has ended.

    :param assume_dead: unreachable nodes on which the job is known not to run.
    :raises CwError: the job is unknown, or may still run.
    """
    return dict(_call("stop", _assumed_dead(assume_dead), _job_id(job), settings))


def migrate(
    job: str | Job,
    *,
    sources: Sequence[str],
    destinations: Sequence[str] | None = None,
    gpu: bool = False,
    force: bool = False,
    plan: bool = False,
    **settings: Unpack[Options],
) -> dict[str, Any]:
    """Migrate a job's ranks off the nodes `sources`, like `cw-snapshot migrate`. Returns the document
    `migrate`.

    :param destinations: a node for each source; None to use spares.
    :param plan: only report what would happen.
    :raises CwError: its `exit_code` says what became of the job.
    """
    _refuse_strings(sources=sources, destinations=destinations)
    words = _flags(gpu=gpu, force=force, plan=plan)
    words += _values(**{"from": _joined(sources), "to": _joined(destinations)})
    return dict(_call("migrate", words, _job_id(job), settings))


def recover(
    job: str | Job,
    *,
    spares: Sequence[str] | None = None,
    assume_dead: Sequence[str] = (),
    plan: bool = False,
    **settings: Unpack[Options],
) -> dict[str, Any]:
    """Bring a job back after a node has died, like `cw-snapshot recover`. Returns the document `recover`.

    :param spares: the nodes that replace the lost nodes; None for the cluster's spares.
    :param assume_dead: unreachable nodes on which the job is known not to run.
    :param plan: only report what would happen.
    :raises CwError: the recovery was refused or has failed.
    """
    _refuse_strings(spares=spares)
    words = _flags(plan=plan) + _values(spares=_joined(spares)) + _assumed_dead(assume_dead)
    return dict(_call("recover", words, _job_id(job), settings))


def drain(nodes: Sequence[str], *, reason: str | None = None, **settings: Unpack[Options]) -> dict[str, Any]:
    """Take nodes out of service, like `cw-snapshot cluster drain`. Returns the document `cluster-drain` at
    once. The nodes' jobs stay, unless their policy has `migrate: {on: [drain]}`.

    :raises CwError: a node is unknown, or the drain could not be recorded.
    """
    _refuse_strings(nodes=nodes)
    return dict(_call("cluster drain", _values(reason=reason), _joined(nodes), settings))


def cluster_status(**settings: Unpack[Options]) -> dict[str, Any]:
    """Return the document `cluster-status`: nodes, free spares, each job's work at risk, and the outages.
    Its list `unread` names what could not be checked.

    :raises CwError: the state directory can't be read.
    """
    return dict(_call("cluster status", [], None, settings))


def _refuse_strings(**lists: Sequence[str] | None) -> None:
    """Raise `TypeError` for a string, which would otherwise be taken as a list of its letters."""
    for name, value in lists.items():
        if isinstance(value, str):
            raise TypeError(f"{name} takes a list, not a string")


def _joined(nodes: Sequence[str] | None) -> str | None:
    return None if nodes is None else ",".join(nodes)


def _assumed_dead(nodes: Sequence[str]) -> list[str]:
    _refuse_strings(assume_dead=nodes)
    return [f"--assume-dead={node}" for node in nodes]


def _job_id(job: str | Job | None) -> str | None:
    return job.id if isinstance(job, Job) else job


def _option(name: str) -> str:
    return "--" + name.replace("_", "-")


def _flags(**flags: bool) -> list[str]:
    return [_option(name) for name, is_set in flags.items() if is_set]


def _values(**values: object) -> list[str]:
    return [f"{_option(name)}={value}" for name, value in values.items() if value is not None]


def _parse_row(row_type: type[_Row], document: Mapping[str, Any], time_field: str) -> _Row:
    """Build a `Job` or `Snapshot` from its JSON. Keys that the type has no field for are ignored."""
    values = {field.name: document[field.name] for field in fields(row_type) if field.name in document}
    values[time_field] = datetime.fromisoformat(values[time_field])
    return row_type(**values)


def _environment(settings: Options) -> dict[str, str]:
    """Return the environment for the child process that runs a command, with the call's settings as
    CW_SNAPSHOT_* variables. On a command line, any user could read them.
    """
    environment = {**os.environ, CALLER_VERSION: _VERSION}
    if "OPENBLAS_NUM_THREADS" not in environment:  # as in cli/entry.py, so that no job inherits the limit
        environment |= {"OPENBLAS_NUM_THREADS": "1", "CW_SNAPSHOT_OWN_OPENBLAS": "1"}
    for name, value in settings.items():
        if name not in Options.__annotations__:
            raise TypeError(f"unexpected keyword argument {name!r}")
        if isinstance(value, timedelta):
            value = f"{value.total_seconds():f}"
        elif isinstance(value, os.PathLike):
            value = os.fspath(value)
        if value is not None:
            environment[f"CW_SNAPSHOT_{name.upper()}"] = str(value)
    return environment


def _memory_file() -> BinaryIO:
    """Create an anonymous file for the output of the child process that runs a command. Unlike a pipe, it
    never blocks the child.
    """
    return os.fdopen(os.memfd_create("cw-snapshot"), "w+b")


def _call(command: str, options: list[str], argument: str | None, settings: Options) -> Any:
    """Run a command in a child process, and log its stderr. Return its result, or raise its error."""
    words = [*command.split(), "--json", *options]
    if argument is not None:
        words += ["--", argument]

    with _memory_file() as answer, _memory_file() as messages:
        child = HelperProcess(
            command,
            python_module("cw_snapshot._child", *words),
            HelperMode.SESSION,  # the caller decides what Ctrl-C means
            stdio=(NULL, answer, messages),
            env=_environment(settings),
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
            _log.log(level_of_line(line), "%s", line)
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
