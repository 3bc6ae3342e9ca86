"""Which of Slurm's running jobs are protected, for the cluster's status and metrics. Pure.

Each protected step of a Slurm job (one `srun`, or the batch script `BATCH`) is a job of ours. The Slurm job's
record has the reasons against its other steps. `fleet/reasons.py` explains each reason's code.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from cw_snapshot.coordinator.policy.fleet.reasons import (
    CHANGING_COMMAND,
    OBSERVED,
    OF_SIDE_STEPS,
    SLURM_TEXTS,
    STEPS_TALK,
)
from cw_snapshot.coordinator.policy.fleet.view import FleetJob, FleetView, WaitingJob
from cw_snapshot.coordinator.protocol.lifecycle.gpu_drivers import DriverRecord, stopped_kinds
from cw_snapshot.coordinator.protocol.lifecycle.protection import NoticeTerms, ProtectionFacts, TakeStatus
from cw_snapshot.coordinator.records.owners import ROOT, of_uid
from cw_snapshot.coordinator.records.protection_switch import SWITCHED_OFF
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument, rule_for
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH


@dataclass(frozen=True, slots=True)
class JobSnapshotStatus:
    """One of our running jobs, with the Slurm job that its label names."""

    takes: TakeStatus
    slurm_job: str
    owner: str
    has_policy: bool = True
    nodes: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class SlurmFacts:
    """What Slurm and the cluster's store say about the running jobs."""

    queue: Sequence[SqueueJob]
    fleet: FleetDocument
    """The rules by which the policies select Slurm's jobs."""
    records: Mapping[int, SlurmJobRecord] = field(default_factory=dict)
    terms: Mapping[int, NoticeTerms] = field(default_factory=dict)
    """By job number, for the jobs that Slurm may preempt."""
    node_faults: Mapping[str, UnprotectedReason] = field(default_factory=dict)
    stopped_drivers: Sequence[DriverRecord] = ()
    waiting: Sequence[WaitingJob] = ()
    drains: Mapping[str, str] = field(default_factory=dict)
    """The nodes that Slurm drains, each with the reason."""


def view_of(
    slurm: SlurmFacts,
    taken: Iterable[JobSnapshotStatus],
    now: float,
    silent: Set[str] = frozenset(),
    *,
    has_runner: bool = True,
) -> FleetView:
    """Return Slurm's running jobs, each protected or with the reason why it is not.

    :param taken: our own running jobs. A Slurm job has one for each protected step.
    :param silent: the nodes whose agents are known not to answer.
    """
    statuses_by_slurm_job: dict[str, list[JobSnapshotStatus]] = {}
    for status in taken:
        statuses_by_slurm_job.setdefault(status.slurm_job, []).append(status)
    jobs = []
    for job in sorted((job for job in slurm.queue if job.runs), key=lambda job: job.number):
        record = slurm.records.get(job.number)
        if record is None or (record.uid, record.attempt) != (job.uid, job.attempt):
            record = SlurmJobRecord(job.number, job.uid)
        # A user can name any Slurm job in a label, so the owners must match too, unless one is root.
        statuses = [
            status
            for status in statuses_by_slurm_job.get(job.name, ())
            if job.uid == 0 or status.owner in (of_uid(job.uid), ROOT)
        ]
        facts = replace(_facts_of(job, record, statuses, slurm, silent), has_runner=has_runner)
        causes = [record.why_anew, *(start.why for start in record.starts.values())]
        why_anew = "; ".join(cause for cause in causes if cause)
        fleet_job = FleetJob(
            job.name, job.user, job.hostlist, job.gpus, started_anew=why_anew, owner=of_uid(job.uid)
        )
        fleet_job = replace(fleet_job, unknown=tuple(record.unknown)).judged(facts, SLURM_TEXTS, now)
        if fleet_job.code == "no-agent" and facts.silent_nodes:
            advice = _dead_node_advice(facts.silent_nodes, slurm.fleet.slurmd_timeout)
            fleet_job = replace(fleet_job, fix=f"{fleet_job.fix}. {advice}")
        jobs.append(fleet_job)
    return FleetView(jobs, list(slurm.waiting))


def observed_steps(record: SlurmJobRecord) -> list[str]:
    """Return the numbers of the steps that would be adopted if their job were not only observed."""
    return [step for step, reason in record.reasons.items() if reason.code == OBSERVED]


def _dead_node_advice(hostlist: str, slurmd_timeout: int | None) -> str:
    """Without proof we set no node down: only its agent may be silent, and Slurm would kill its jobs."""
    seconds = "" if slurmd_timeout is None else f" ({slurmd_timeout} s)"
    cost = f"the job idles for SlurmdTimeout{seconds} before Slurm requeues it"
    if slurmd_timeout == 0:
        cost = "Slurm does not notice that, since SlurmdTimeout is 0"
    command = f"scontrol update NodeName={shlex.quote(hostlist)} State=DOWN Reason=off"
    return f"If the node is dead, {cost}. Once you know that it is off, type as root: {command}"


def _facts_of(
    job: SqueueJob,
    record: SlurmJobRecord,
    statuses: Sequence[JobSnapshotStatus],
    slurm: SlurmFacts,
    silent: Set[str],
) -> ProtectionFacts:
    # Check our jobs' nodes, not Slurm's: a healed job has left its dead node, which Slurm still lists.
    nodes = {node for status in statuses for node in status.nodes}
    has_steps = record.running or observed_steps(record)
    if has_steps and not nodes:  # a runner does not list a job whose node is silent
        nodes = set(job.nodes)
    return ProtectionFacts(
        _takes_of(record, statuses),
        objection_to(job, slurm.fleet, record, is_taken=any(status.has_policy for status in statuses)),
        compress(silent & nodes),
        {node: slurm.node_faults[node] for node in nodes if node in slurm.node_faults},
        slurm.terms.get(job.number) if has_steps else None,
        stopped_kinds=stopped_kinds(slurm.stopped_drivers if job.gpus and has_steps else (), of_uid(job.uid)),
    )


def _takes_of(record: SlurmJobRecord, statuses: Sequence[JobSnapshotStatus]) -> list[TakeStatus]:
    takes = {status.takes.job: status.takes for status in statuses}
    for step in record.running:
        # A step that no policy takes yet would be lost, however well the job's others are protected.
        known = takes.get(step.id, TakeStatus(step.id, has_snapshot=False))
        has_snapshot = known.has_snapshot and known.newest_at >= step.regrouped_at
        has_snapshot |= bool(step.requested_snapshot and step.id in takes)
        takes[step.id] = replace(
            known, has_snapshot=has_snapshot, has_handler=step.has_handler, uses_tmp=step.uses_tmp
        )
    return list(takes.values())


def _step_reasons(job: SqueueJob, record: SlurmJobRecord) -> list[UnprotectedReason]:
    step_reasons = [reason for step, reason in record.reasons.items() if step != BATCH]
    step_reasons += [
        UnprotectedReason(CHANGING_COMMAND, step.forecast) for step in record.running if step.forecast
    ]
    if record.running and not job.may_requeue:  # the runner allows that after its first snapshot
        step_reasons.append(UnprotectedReason("too-young" if record.resumes_or_fails else "no-requeue"))
    return step_reasons


def objection_to(
    job: SqueueJob, fleet: FleetDocument, record: SlurmJobRecord, *, is_taken: bool
) -> UnprotectedReason | None:
    """Return what Slurm or the job's record has against protecting it."""
    runs_own_commands = is_taken and not record.running
    if fleet.is_off and not runs_own_commands:
        return UnprotectedReason(SWITCHED_OFF)
    step_reasons = _step_reasons(job, record)
    if observed_steps(record) and not is_taken:
        return by_slurms_facts(job, fleet) or _objection_to_observed(record)
    if not is_taken:
        # The batch script's reason comes last, and counts only if no protected step runs.
        recorded = step_reasons if record.running else [*step_reasons, *record.reasons.values()]
        return by_slurms_facts(job, fleet) or next(iter(recorded), None)
    if not record.running:  # it runs our commands itself, or its steps have just been given up
        return next((reason for reason in step_reasons if reason.code == STEPS_TALK), None)
    # A side step does not count. It may have been started from outside, to look at the job.
    return by_slurms_facts(job, fleet) or next(
        (reason for reason in step_reasons if reason.code not in OF_SIDE_STEPS), None
    )


def _objection_to_observed(record: SlurmJobRecord) -> UnprotectedReason:
    """The same steps count as for a job that is taken. The script has the reason for all steps that talk."""
    for step, reason in record.reasons.items():
        counts = step != BATCH and reason.code not in (*OF_SIDE_STEPS, OBSERVED)
        if counts or reason.code == STEPS_TALK:
            return reason
    return UnprotectedReason(OBSERVED)


def by_slurms_facts(job: SqueueJob, fleet: FleetDocument) -> UnprotectedReason | None:
    """Return why a job is not protected whatever its nodes say."""
    rule = rule_for(fleet.rules, job.partition, job.account, job.user)
    if rule is None:
        return UnprotectedReason("not-selected")
    if not job.is_batch:
        return UnprotectedReason("interactive")
    if not (job.may_requeue or rule.resume_or_fail):
        return UnprotectedReason("no-requeue")
    if "+" in job.name:
        return UnprotectedReason("heterogeneous")
    return UnprotectedReason("slurm-conf", fleet.obstacle) if fleet.obstacle else None
