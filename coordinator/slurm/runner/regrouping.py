"""Changes the members of a gang while it runs (`records/slurm/gangs.py`).

With the job's lock, so that no take runs, the Slurm job's record gets the new members. Then the nodes number
their trees again, and the `ClusterJob` gets its next incarnation, whose first take is due at once. Until
`is_settled` says that all this is done, each look of any runner repeats it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each
from cw_snapshot.coordinator.cluster.slurm_steps import ANSWER_TIME, StepSurvey, survey_steps
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.policy.fleet.reasons import MOST_TASKS
from cw_snapshot.coordinator.protocol.lifecycle import opt_out
from cw_snapshot.coordinator.protocol.messages import same_step
from cw_snapshot.coordinator.protocol.messages.mirror import with_mirror
from cw_snapshot.coordinator.protocol.messages.slurm import SLURM_ADOPT, AdoptTasksQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.slurm import gangs
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep


def record_trees(cluster: Cluster, job: ClusterJob, step: str, survey: StepSurvey) -> None:
    """Have the nodes of a surveyed step or gang record its tasks as the trees of this job.

    :raises CwError: a node has failed.
    """
    questions = {
        node: AdoptTasksQuestion(
            job=job.id,
            step=step,
            tasks=tasks,
            owner=job.owner,
            labels=job.labels,
            incarnation=job.incarnation,
        )
        for node, tasks in survey.tasks_by_node().items()
    }
    with cluster.connect(list(questions)) as clients:
        requests = {node: (clients[node], questions[node]) for node in clients}
        answers_of(ask_each(SLURM_ADOPT, requests, 2 * ANSWER_TIME))


def needs_regrouping(record: SlurmJobRecord) -> list[ProtectedStep]:
    steps = [] if record.saves else record.on_nodes
    return [step for step in steps if gangs.has_lost_members(step) or not (step.is_settled or step.absence)]


@dataclass(frozen=True, slots=True)
class GangChanger:
    documents: SlurmDocuments
    jobs: ClusterJobStore
    cluster: Cluster
    nodes: Sequence[str]
    """Those of the Slurm job."""

    def regroup(
        self, record: SlurmJobRecord, step: ProtectedStep, new: Sequence[ProtectedStep] = ()
    ) -> SlurmJobRecord | None:
        """Let these steps join another, and its finished members leave. Return the record, or None if some
        of their tasks have ended, or they are too many.

        :raises BusyError: a take runs.
        :raises CwError: a node or the cluster's store is away.
        """
        with self.jobs.lock(step.id):
            job = self.jobs.find(step.id)
            gang = gangs.regrouped(record, step, new) if new or gangs.has_lost_members(step) else step
            name = f"{record.number}.{gang.step}"
            survey = survey_steps(self.cluster, {name: (record.uid, self.nodes)})[name]
            if job is None or not _all_run(survey):
                return None
            if gang is not step:
                gang = replace(gang, first_incarnation=max(job.incarnation, step.first_incarnation) + 1)
                gang = replace(gang, regrouped_at=runtime.time(), is_settled=False)
                gang.layout = survey.layout if any(single.layout for single in gang.singles) else ""
                record = self.documents.change(record, partial(gangs.note_regrouping, gang=gang))
            if record.running_step(gang.step) is None:  # a save has begun
                return None
            job = replace(
                job,
                incarnation=gang.first_incarnation,
                nodes=survey.nodes,
                first_nodes=[],
                labels=_labels_of_gang(job.labels, survey),
                stopped=False,
                should_run=True,
            )
            record_trees(self.cluster, job, gang.step, survey)
            self.jobs.save(job)

        def settle(stored: SlurmJobRecord) -> None:
            for other in stored.on_nodes:
                other.is_settled |= (other.id, other.step) == (gang.id, gang.step)

        return self.documents.change(record, settle)


def _all_run(survey: StepSurvey) -> bool:
    have_ended = any(
        task["is_saved"] or task["state"] not in ("started", "restored") for task in survey.tasks
    )
    return survey.is_complete and not have_ended and len(survey.tasks) <= MOST_TASKS


def _labels_of_gang(labels: Mapping[str, str], survey: StepSurvey) -> dict[str, str]:
    """A replay would bring a trainer ahead of its servers, so a gang has none."""
    declined = {feature for task in survey.tasks for feature in task["declined"]}
    kept = {name: value for name, value in labels.items() if name != same_step.LABEL}
    return with_mirror(kept, 0) | opt_out.as_labels(declined)
