"""Finds the steps of Slurm's jobs, from the reports of their agents."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.slurm_steps import StepSurvey, survey_steps
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep
from cw_snapshot.coordinator.records.slurm.step_reports import ReportedSteps
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

UNKNOWN_STEP = "unknown"
"""Stands for whatever runs on the nodes that have no recent report."""
_NOTICED_WITHIN = 900
"""So many seconds after a node is back, Slurm has ended the jobs that it has lost."""


@dataclass(frozen=True, slots=True)
class MissingSteps:
    """What is known about those recorded steps of a job that none of its nodes has."""

    ids: Collection[str] = ()
    ended_ids: Collection[str] = ()
    """Those that the batch script has seen end. Both may have members of a gang whose others run on."""
    has_new_agent: bool = False
    """Whether one of the job's agents has just started, so that its node may have rebooted."""

    def enter_into(self, record: SlurmJobRecord) -> None:
        for step in record.current:
            if step.id in self.ended_ids:
                record.end_step(step.id, "finished")
            elif step.id in self.ids and step.absence != "lost":
                # At the first look, the script may just have exited, and Slurm be about to hear of that.
                step.absence = "lost" if step.absence == "missing" and self.has_new_agent else "missing"
            for member in step.members:
                if member.id in self.ended_ids:
                    member.state = "finished"
                if member.id in (*self.ids, *self.ended_ids):
                    step.absence = step.absence or "ending"


NONE_MISSING = MissingSteps()


def steps_of_fleet(store: ClusterStore, cluster: Cluster, records: Iterable[SlurmJobRecord]) -> ReportedSteps:
    """Return the steps of all jobs. A step of these `records` is missing only if its agents say so."""
    steps = ReportedSteps.read(store, runtime.time())
    attempts = [(record, node_lists.parse(record.nodes)) for record in records if not record.is_over]

    # A step may have been restored before its nodes have reported it, and the store may have lost a report.
    missing = {
        f"{record.number}.{number}": (record.uid, nodes)
        for record, nodes in attempts
        for step in record.on_nodes
        for number in step.numbers
        if number != BATCH and number not in steps.of_job(record.number, nodes)
    }
    surveys = survey_steps(cluster, missing) if missing else {}
    for name, survey in surveys.items():
        number, _, step = name.partition(".")
        steps.add(int(number), step, [*survey.nodes, *survey.silent])
    return steps


def _gone(record: SlurmJobRecord, present: Collection[str]) -> list[ProtectedStep]:
    """Return the steps and gangs that are missing as a whole, and the missing members of the other gangs."""
    remaining = [step for step in record.on_nodes if not {*present, BATCH}.isdisjoint(step.numbers)]
    gone = [step for step in record.current if step not in remaining]
    return gone + [member for step in remaining for member in step.members if member.step not in present]


def missing_steps(
    cluster: Cluster, records: Iterable[SlurmJobRecord], steps: ReportedSteps
) -> dict[int, MissingSteps]:
    """Return the recorded steps that `steps_of_fleet` has not found, by job. Ask who has seen them end."""
    affected = {}
    for record in records:
        if record.is_over or not record.current:
            continue
        nodes = node_lists.parse(record.nodes)
        gone = _gone(record, steps.of_job(record.number, nodes))
        if gone:
            affected[f"{record.number}.{BATCH}"] = (record, nodes, gone)
    questions = {name: (record.uid, nodes) for name, (record, nodes, _) in affected.items()}
    scripts = survey_steps(cluster, questions) if questions else {}

    missing = {}
    for name, (record, nodes, gone) in affected.items():
        has_new_agent = steps.has_new_agent(nodes, max(record.started, runtime.time() - _NOTICED_WITHIN))
        has_gone_on = _has_gone_on(scripts[name], has_new_agent=has_new_agent)
        present = steps.of_job(record.number, nodes)
        members = [member for step in record.current for member in step.members]
        ended_ids = [step.id for step in gone if has_gone_on or _has_later_step(record, step, present)]
        ended_ids += [step.id for step in gone if step in members and step.absence == "ending"]
        missing[record.number] = MissingSteps([step.id for step in gone], ended_ids, has_new_agent)
    return missing


def _has_gone_on(script: StepSurvey, *, has_new_agent: bool) -> bool:
    """Return whether the batch script lives on after the end of a missing step."""
    states = {task["state"] for task in script.tasks}
    # Its srun may still wait for a node that has rebooted. Any reason may hide `between-steps`.
    if has_new_agent:
        return states == {"started"} and script.reason is None
    # A script without a wrapper has only a reason.
    return states <= {"started", "restored"} and bool(states or script.reason)


def _has_later_step(record: SlurmJobRecord, step: ProtectedStep, present: Iterable[str]) -> bool:
    """Return whether the script has started another step since. One that is known has run beside this one."""
    known = {number for other in record.current for number in other.numbers}
    known |= {number for number, reason in record.reasons.items() if reason.code != "no-agent"}
    numbers = [int(number) for number in present if number.isdecimal() and number not in known]
    return step.step.isdecimal() and any(number > int(step.step) for number in numbers)


def steps_of_job(store: ClusterStore, job: SqueueJob) -> dict[str, list[str]]:
    """Return the nodes of each step of one job, as they were a few seconds ago, and of `UNKNOWN_STEP`."""
    steps = ReportedSteps.read(store, runtime.time(), job.nodes)
    steps.add(job.number, UNKNOWN_STEP, steps.unreported(job.nodes))
    return steps.of_job(job.number, job.nodes)
