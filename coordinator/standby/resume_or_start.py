"""Restore a job into the containers that have gathered, or else start it from the beginning there.

In two cases there is no start. One is a rollback, in which containers have outlived their trees
(`caller.stayed`, with --stay). The other is a pod that our webhook has wrapped (`request.run`): only our
driver on its node starts that from the beginning.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.dataplane.cache.agent_cache import AgentCache
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.executor_choice import executor_on
from cw_snapshot.coordinator.operations.reports import RestoreReport
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import REFUSED_AGAIN, OutcomeCause
from cw_snapshot.coordinator.protocol.messages.mirror import mirror_budget
from cw_snapshot.coordinator.protocol.messages.same_step import with_same_step
from cw_snapshot.coordinator.records.jobs import start_findings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.recovery.resume.attempts import ResumeResult
from cw_snapshot.coordinator.recovery.resume.job import Interruption, ResumeOrder, resume_job
from cw_snapshot.coordinator.recovery.resume.other_machines import StartPermission
from cw_snapshot.coordinator.recovery.resume.other_runs import NewRun, history_in_cluster
from cw_snapshot.coordinator.recovery.resume.sources import AllSnapshots
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.coordinator.standby.admission import admit_to_snapshots, findings_of
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.standby.first_start import gets_hook, gpu_choice, start_command, with_its_mirror
from cw_snapshot.coordinator.standby.gathering import GatheredStandbys, uses_spare
from cw_snapshot.coordinator.standby.unchanged.run_notes import RunNotResumedError, restoring, start_anew
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.preflight.job.job_checks import GPU_CODE
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.jobs.standbys import StandbyDecision

_FINAL_CAUSES = (OutcomeCause.OWN_CHECKPOINT, OutcomeCause.FAILED_REPEATING_WORK, *REFUSED_AGAIN)
"""For these, a second try would not resume wrapped pods either."""


class ContainerTaintedError(CwError):
    """Every snapshot of job {job} is damaged. The failed restores may have changed this container's files, so
    the job was not started here.

    Fix: start a new container. The new container runs the job from the beginning.
    """

    code = "container-spent"
    exit_code = ExitCode.ABORTED


class SpareCannotStartError(CwError):
    """Job {job} has lost a container and has no snapshot. A spare can't start a rank from the beginning: the
    spare has another command and other variables than that rank.

    Fix: start all the job's containers again.
    """

    code = "spare-cannot-start"
    exit_code = ExitCode.REFUSED


def resume_or_start(caller: StandbyClient, gathered: GatheredStandbys, *, is_rollback: bool) -> None:
    """Restore the newest snapshot that works, or else start the job's command."""
    job = caller.job
    incarnation = _NextIncarnation(caller, gathered)
    if caller.request.run:
        outcome = _resume_wrapped_pods(caller, gathered, incarnation, is_rollback=is_rollback)
    else:
        bring_back = partial(incarnation.restore, is_rollback=is_rollback)
        outcome = _resume(caller, gathered.silent, bring_back, incarnation.is_other_runs)
    if not outcome.snapshot:
        if is_rollback:
            from cw_snapshot.coordinator.standby.waiting.recovery_steps import NoRollbackError

            raise NoRollbackError(job=job, why=outcome.why)
        if not outcome.failed and uses_spare(caller, gathered.standbys):
            raise SpareCannotStartError(job=job, evidence=[outcome.why])

    # Tell the spares where the job runs. It may end before they have seen it run.
    with dropping(CwError):
        send_decision(caller, gathered.spares, {"nodes": sorted(set(gathered.nodes))})

    if outcome.snapshot:
        caller.report_restore(str(outcome.snapshot))
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the standby may hang up now
        send(caller.connection, f"restored {job} goes on from {outcome.snapshot}: {outcome.why}")
    elif outcome.failed:
        raise ContainerTaintedError(job=job)
    elif caller.alone:
        incarnation.start_alone(outcome.why)
    else:
        incarnation.start_all(outcome.why)


def send_decision(caller: StandbyClient, others: Sequence[Standby], decision: StandbyDecision) -> None:
    if others:
        from cw_snapshot.coordinator.standby import peers  # gRPC is slow to import

        peers.send_decision(caller, others, decision)


class _NextIncarnation:
    """The three ways in which the job can begin to run in the gathered containers."""

    def __init__(self, caller: StandbyClient, gathered: GatheredStandbys) -> None:
        self._caller = caller
        self._gathered = gathered
        self._old_record = caller.records.cluster.find(caller.job)
        self._findings = findings_of(caller, gathered.standbys)
        self._least_number = gathered.unused_incarnation
        if caller.request.stay and not self._least_number:
            from cw_snapshot.coordinator.standby.waiting.stay import unused_incarnation

            self._least_number = unused_incarnation(caller, list(gathered.silent))

        settings = caller.settings
        self._permission = None
        if settings.cluster is None:
            repository = _open_admitted(caller)
            self._permission = StartPermission.check(
                settings, caller.records, repository, caller.job, caller.environment
            )
        in_cluster = partial(history_in_cluster, settings, caller.records, caller.job, gathered.silent)
        self._run = NewRun(
            caller.request.command,
            caller.environment,
            self._permission.history if self._permission else in_cluster,
        )

    def is_other_runs(self, commit: Commit) -> bool:
        """Return whether a snapshot belongs to another run that has used this job id."""
        caller = self._caller
        # A spare's command differs from the job's anyway. An earlier tree has settled the run.
        return not (caller.request.spare or caller.stayed) and self._run.is_other_runs(commit)

    def _claimed(self) -> AbstractContextManager[None]:
        return self._permission.claimed(self._caller.container.owner) if self._permission else nullcontext()

    def restore(self, request: RestoreRequest, repository: Repository, *, is_rollback: bool) -> RestoreReport:
        caller = self._caller
        gathered = self._gathered
        old_nodes = self._old_record.nodes if self._old_record else []  # they may have left the cluster
        starts = (request.restarted_at, *(standby.started_at for standby in gathered.standbys))
        request = replace(
            request,
            restarted_at=min(filter(None, starts), default=None),
            may_overlap=True,
            assume_dead=[*gathered.silent, *old_nodes],
            into=[standby.target for standby in gathered.standbys],
            # A restore makes the other findings itself, but can't know that a standby lacks --gpu.
            findings=[finding for finding in self._findings if finding.code == GPU_CODE],
            least_incarnation=self._least_number,
        )
        executor = executor_on(None if caller.alone else gathered.nodes, caller.records, caller.settings)
        replay = None
        if is_rollback:
            from cw_snapshot.coordinator.standby.waiting.stay import prepare_replay

            replay = prepare_replay(caller, request.read_commit(repository), gathered.nodes)
            # A replay can skip a step that saved a checkpoint only if those files are still there.
            request = replace(request, keeps_checkpoints=replay is not None)

        if caller.alone:
            with _leased_start(caller, _single_container(caller), gathered.silent), self._claimed():
                report = restore(request, executor, repository, NoProgress())
        else:  # a restore on nodes gets the lease itself
            request = replace(request, lease=caller.request.lease)
            report = restore(request, executor, repository, NoProgress())
        if replay:
            caller.afterwards = partial(replay.lead, report.redone_seconds)
        for line in merge_lines(report.notes):
            caller.log(f"note: {line}")
        caller.warn(report.start_findings)
        return report

    def start_alone(self, why: str) -> None:
        """Start a job of one container. `why` says why it is not restored."""
        caller = self._caller
        with _leased_start(caller, _single_container(caller), self._gathered.silent), self._claimed():
            start_command(caller, why, 0, gpu_choice(caller, self._gathered.nodes), hook=False)

    def start_all(self, why: str) -> None:
        """Start a job of several containers: record it, tell the others, and start tree 0."""
        caller = self._caller
        jobs = caller.records.cluster
        standbys = self._gathered.standbys
        incarnation = max(self._old_record.incarnation + 1 if self._old_record else 0, self._least_number)
        first_target = standbys[0].target
        findings = start_findings.to_record(caller.job, self._findings, strict=caller.settings.strict_start)
        hook = gets_hook(caller, standbys)
        gpu = gpu_choice(caller, self._gathered.nodes)
        record = ClusterJob(
            caller.job,
            incarnation,
            self._gathered.nodes,
            jobs.recordable(caller.request.command, self._gathered.nodes),
            now_text(),
            labels=with_same_step(first_target.labels | gpu, on=hook),
            ends=first_target.ends,
            owner=first_target.owner,
            start_findings=findings,
            kind="containers",
            should_run=True,
        )
        with jobs.lock(caller.job), _leased_start(caller, record, self._gathered.silent):
            mirror = 0
            if hook:
                record = with_its_mirror(caller, standbys, record)
                mirror = mirror_budget(record.labels)
            jobs.save(record)
            decision: StandbyDecision = {
                "why": why,
                "incarnation": incarnation,
                "same_step": hook,
                "mirror": mirror,
                "gpu": gpu,
            }
            send_decision(caller, standbys[1:], decision)
            start_command(caller, why, incarnation, gpu, hook=hook, mirror=mirror)


def _open_admitted(caller: StandbyClient) -> Repository:
    repository = open_repository(caller.settings)
    admit_to_snapshots(caller, repository)
    return repository


def _resume(
    caller: StandbyClient,
    silent: Sequence[str],
    bring_back: Callable[[RestoreRequest, Repository], RestoreReport],
    is_left_out: Callable[[Commit], bool],
    interruption: Interruption | None = None,
) -> ResumeResult:
    """Restore the newest snapshot that works, from the caches or else from the store."""
    settings = caller.settings
    has_cached_save = interruption is not None and interruption.last_end.is_cached
    source = AllSnapshots(
        settings,
        partial(_open_admitted, caller),
        caller.container.owner,
        caller.log,
        is_left_out,
        asks_caches=not caller.alone or has_cached_save or AgentCache.find(settings.state_dir) is not None,
        silent=silent,
    )
    is_recovery = not caller.alone and caller.records.cluster.is_restarting(caller.job)
    order = ResumeOrder(caller.job, source, caller.request.files, None, interruption, is_recovery)
    return resume_job(order, bring_back, settings)


def _resume_wrapped_pods(
    caller: StandbyClient, gathered: GatheredStandbys, incarnation: _NextIncarnation, *, is_rollback: bool
) -> ResumeResult:
    """As :func:`_resume`, for wrapped pods. Only their driver starts them from the beginning."""
    tried = set[str]()

    def bring_back(request: RestoreRequest, repository: Repository) -> RestoreReport:
        tried.add(request.snapshot.snapshot)
        # Pods stay after a save too, but then no step is lost that a replay could regain.
        has_lost_steps = is_rollback and not interruption.last_end.is_saved
        return incarnation.restore(request, repository, is_rollback=has_lost_steps)

    def is_left_out(commit: Commit) -> bool:
        inherited = interruption.inherited
        if inherited and inherited.leaves_out(commit.snapshot, commit.created.timestamp()):
            return True
        return commit.snapshot == interruption.failed_snapshot

    with restoring(caller, gathered.standbys) as interruption:
        outcome = _resume(caller, gathered.silent, bring_back, is_left_out, interruption)
        # What speaks against an older snapshot is not final: the newest may only have lost a container.
        if outcome.objection and outcome.objection.cause in _FINAL_CAUSES and len(tried) <= 1:
            start_anew(caller, outcome.objection)
        if not outcome.snapshot:
            raise RunNotResumedError(job=caller.job, why=outcome.why)
        return outcome


def _leased_start(
    caller: StandbyClient, job: ClusterJob, silent: Sequence[str]
) -> AbstractContextManager[None]:
    if caller.settings.cluster is None:
        return nullcontext()
    from cw_snapshot.coordinator.standby import container_lease  # gRPC is slow to import

    return container_lease.leased_start(caller, job, silent)


def _single_container(caller: StandbyClient) -> ClusterJob:
    """Describe a job of one container for its lease. Such a job has no record in the cluster's store."""
    return ClusterJob(
        caller.job, incarnation=0, nodes=[caller.node], command=caller.request.command, started=now_text()
    )
