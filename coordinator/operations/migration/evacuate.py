"""Moves a job off nodes that are still alive: migrates it to spares, or else takes it, stops it and restores
it on them.

The second way is called a *restart*. It is used only with `--or-restart`, after the live migration has been
refused. A job in containers can't be restarted from here, and needs no spares: it migrates into containers
that wait already, or into new pods.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, cast

from cw_snapshot.coordinator.cluster.interrupted_migration import current_record
from cw_snapshot.coordinator.cluster.loss.node_survey import survey_nodes
from cw_snapshot.coordinator.cluster.spares import NodeReplacement, NoSpareError, require_no_other_job
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.connections import LateOutsideConnectionError
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.operations.failures import MigrationAbortedError
from cw_snapshot.coordinator.operations.gpu_targets import require_domains_kept
from cw_snapshot.coordinator.operations.migration.containers import job_to_migrate
from cw_snapshot.coordinator.operations.migration.migrate import migrate
from cw_snapshot.coordinator.operations.migration.plan import MigrationReport, MigrationRequest
from cw_snapshot.coordinator.operations.migration.pods import migrate_pods
from cw_snapshot.coordinator.operations.requests import RestoreRequest, TakeRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.operations.take import take
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.kubernetes.pods import namespace_of
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.coordinator.schedulers.scheduler import NoSparesError
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.format.commit import SnapshotRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.migration import MigratedTreeJson

_RESTART_WOULD_FAIL = (
    "busy",
    "container-stays",
    "restore-refused",
    "placement",
    "gpus-differ",
    "gpu-driver-too-old",
    "rdma-devices-differ",
    "rdma-ports-missing",
    "gpu-verdict-missing",
    "nvlink-domain-split",
)
"""The error codes of a refused migration after which the fallback, stopping the job and restoring it on the
spares, would fail too.
"""
_NO_RESTART = "--or-restart can't restart containers: only their scheduler can, after `take --stop`"
_NOT_LIVE = "with --or-restart, GPUs migrate live only if you add --live-gpu"


class NotRestartedError(CwError):
    """Job {job} was stopped with the snapshot {snapshot}, and could not be restored.

    Fix: resolve the cause, then `cw-snapshot recover {job}`.
    """

    code = "not-restarted"
    exit_code = ExitCode.HARMED


@dataclass(frozen=True, slots=True)
class EvacuationOptions:
    """The options of `migrate` besides the migration itself: for getting its destinations, for stopping and
    restoring the job if it is refused, and for draining the source nodes.
    """

    or_restart: bool
    gpu: bool
    """The job uses GPUs. They migrate live only if the request's own `gpu` is set too."""
    drain: str | None
    """The reason with which the source nodes are drained; None to leave them in service."""
    plan_only: bool = False
    if_idle: bool = False
    """Refuse named nodes that run another job."""


def evacuate(
    request: MigrationRequest, options: EvacuationOptions, executor: ClusterExecutor, progress: ProgressSink
) -> MigrationReport:
    """Get spare nodes and migrate the job to them. If that is refused and `options.or_restart` is set, take
    the job, stop it and restore it there.

    :raises CwError: with the exit codes of :func:`migrate`.
    """
    jobs = executor.store.cluster
    notes: list[str] = []
    jobs.require_store(request.job)
    job, has_one_container = job_to_migrate(request, executor)
    if not has_one_container and jobs.open_migration(job.id):
        job = current_record(jobs, job, executor.cluster)
    request.check(job)
    request, options = _with_gpus_of(job, request, options)

    if job.in_containers:
        try:
            if namespace_of(job.owner):  # a Kubernetes namespace owns the job, so it runs in pods
                return migrate_pods(
                    request, job, executor, progress, drain=options.drain, plan_only=options.plan_only
                )
            return _into_standbys(request, options, executor, progress)
        except CwError as error:
            refused = error.exit_code is ExitCode.REFUSED and error.code != "busy"
            if options.or_restart and refused:
                error.evidence.append(_NO_RESTART)
                if options.gpu and not request.gpu:
                    error.evidence.append(_NOT_LIVE)
            raise

    with _destinations(request, options, job, executor, notes) as spares:
        try:
            request_to_spares = replace(request, destinations=list(spares.values()))
            report = migrate(request_to_spares, executor, progress, plan_only=options.plan_only)
        except CwError as error:
            if not (options.or_restart and _restart_may_help(error)):
                raise
            notes += [f"not moved alive: {line}" for line in error.evidence or [error.message]]
            _check_before_stop(job, options, spares, executor)
            with jobs.restart_lock(job.id):
                take_request = TakeRequest(
                    job.id, stop=True, force=request.force, gpu=options.gpu, restart=True
                )
                report = _restart(take_request, spares, executor, progress)
    report.notes += notes
    return report


def _restart_may_help(error: CwError) -> bool:
    """Return whether a take and a restore may move a job whose migration has failed with this error."""
    if error.code in _RESTART_WOULD_FAIL:
        return False
    # This abort counts as a refusal. The preflight can miss a transfer to the outside: if its reader keeps
    # up, the connection looks idle until the job is stopped.
    if error.code == LateOutsideConnectionError.code:
        return True
    return error.exit_code is ExitCode.REFUSED


def _with_gpus_of(
    job: ClusterJob, request: MigrationRequest, options: EvacuationOptions
) -> tuple[MigrationRequest, EvacuationOptions]:
    """Return the options for a job that uses GPUs by its record, or by the user's word."""
    if not (options.gpu or choice.uses_gpus(job.labels)):
        return request, options
    # With --or-restart the job is in a snapshot before it leaves its GPUs. A live migration can't offer that.
    if not options.or_restart:
        request = replace(request, gpu=True)
    return request, replace(options, gpu=True)


def _check_before_stop(
    job: ClusterJob, options: EvacuationOptions, spares: dict[str, str], executor: ClusterExecutor
) -> None:
    """Refuse spares that would split a GPU job's NVLink domain, while the job still runs.

    Only the take tells whether the job uses multi-node NVLink. We assume so, since NCCL does by default.
    """
    if options.gpu:
        nodes = [spares.get(node, node) for node in job.nodes]
        require_domains_kept(job.nodes, nodes, executor.cluster, executor.settings)


def _into_standbys(
    request: MigrationRequest, options: EvacuationOptions, executor: ClusterExecutor, progress: ProgressSink
) -> MigrationReport:
    """Migrate a job in containers. Its destinations have been scheduled already, so no scheduler is asked,
    and only new containers could restart it.
    """
    for node in request.destinations:
        executor.cluster.address(node)  # raises for an unknown node
    if options.if_idle and request.destinations:
        require_no_other_job(request.job, executor.cluster, request.destinations)
    report = migrate(request, executor, progress, plan_only=options.plan_only)
    for node in request.sources:
        if options.drain is not None and not options.plan_only:
            Membership.of(executor.settings).drain(node, options.drain)
    return report


@contextmanager
def _destinations(
    request: MigrationRequest,
    options: EvacuationOptions,
    job: ClusterJob,
    executor: ClusterExecutor,
    notes: list[str],
) -> Iterator[dict[str, str]]:
    """Hold a destination for each source, and yield them by source. The scheduler is asked unless the user
    has named the nodes and wants nothing but a live migration.
    """
    sources = request.sources
    named_nodes = request.destinations
    only_migrates = not (options.or_restart or options.drain)
    for node in named_nodes:
        executor.cluster.address(node)  # raises for an unknown node
    replacement = NodeReplacement(
        job,
        executor.store.cluster,
        executor.cluster,
        executor.settings,
        notes,
        plan_only=options.plan_only,
        if_idle=options.if_idle,
    )
    # A hold on a spare can expire. The migration calls this check, which raises if that has happened.
    executor.check_holds = replacement.check_holds
    with ExitStack() as holds:
        if named_nodes and only_migrates:
            holds.enter_context(replacement.hold_named(sources, named_nodes))
            spares = dict(zip(sources, named_nodes, strict=True))
        else:
            survey = survey_nodes(job.id, executor.cluster, named_nodes or executor.cluster.nodes)
            try:
                spares = holds.enter_context(replacement.acquire(sources, named_nodes, survey, options.drain))
            except NoSparesError as error:
                if only_migrates:  # a plain migration has its own error code, and codes never change
                    raise NoSpareError(job=job.id, evidence=error.evidence) from error
                raise
        yield spares


def _restart(
    take_request: TakeRequest, spares: dict[str, str], executor: ClusterExecutor, progress: ProgressSink
) -> MigrationReport:
    """Take and stop the job, and restore it on the spares. If that fails, restore it on its old nodes."""
    jobs = executor.store.cluster
    job = executor.job(take_request.job)
    repository = open_repository(executor.settings)

    def executor_on(nodes: list[str]) -> ClusterExecutor:
        return ClusterExecutor(executor.store, executor.settings, nodes, executor.cluster)

    on_spares = executor_on([spares.get(node, node) for node in job.nodes])
    on_spares.check_holds = executor.check_holds
    executor.check_holds()
    started_at = runtime.monotonic()
    jobs.update(job, leaving=list(spares))  # should we die after the take, `recover` knows that it must go on
    try:
        take_report = take(take_request, executor_on(job.nodes), repository, progress)
    except CwError as error:
        if error.exit_code is ExitCode.HARMED:
            raise
        jobs.update(job, leaving=[])
        raise MigrationAbortedError(cause=error.message, fix=error.fix, evidence=error.evidence) from error

    request = RestoreRequest(SnapshotRef(job.id, take_report.snapshot), replaces=job)
    try:
        restore_report = restore(request, on_spares, repository, progress)
    except CwError as error:
        evidence = [error.message, *error.evidence]
        try:
            restore(request, executor_on(job.nodes), repository, progress)
        except CwError as second_error:
            evidence += [f"on its old nodes: {second_error.message}", *second_error.evidence]
            raise NotRestartedError(
                job=job.id, snapshot=take_report.snapshot, evidence=evidence
            ) from second_error
        cause = "the job could not be restored on the spares, and was restored on its old nodes"
        raise MigrationAbortedError(cause=cause, fix=error.fix, evidence=evidence) from error
    return MigrationReport(
        job.id,
        # A restart measures none of the optional figures.
        trees=[cast("MigratedTreeJson", tree) for tree in restore_report.trees if tree["from"] != tree["to"]],
        findings=take_report.findings,
        notes=[*take_report.notes, *restore_report.notes],
        pause_seconds=round(runtime.monotonic() - started_at, 3),
        snapshot=take_report.snapshot,
        communicators=take_report.communicators,
    )
