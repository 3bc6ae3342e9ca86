"""Finds the steps that have started behind cw-task, and records each as a job that policies take."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each
from cw_snapshot.coordinator.cluster.slurm_steps import ANSWER_TIME, StepSurvey, survey_steps
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.slurm_allocation import UNCHANGED_LABEL
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.policy.fleet import reasons
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.policy.slurm.attempts import AttemptTracker
from cw_snapshot.coordinator.protocol.messages.slurm import SLURM_ADOPT, AdoptTasksQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetRule
from cw_snapshot.coordinator.records.slurm.job_record import ProtectedStep, SlurmJobRecord, step_digests
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_ASK_AGAIN_SECONDS = 20
_MAY_PASS = (
    "piped-output",
    "no-agent",
    "between-steps",
    "tasks-ended",
    "too-many",
    "own-wrapper",
    "container",
    "observed",
)
_LONGEST_CLUSTER_NAME = 20
_JOBS_AT_ONCE = 16


@dataclass(slots=True)
class SelectedJob:
    """A running job that a policy with `unchanged_jobs` selects."""

    job: SqueueJob
    rule: FleetRule
    record: SlurmJobRecord
    steps: Mapping[str, str]
    """The hostlist of each step that srun has started."""
    stopped_steps: set[str] = field(default_factory=set)
    """Those that a take has stopped. Their tasks wait for a requeue."""


class StepAdopter:
    def __init__(
        self,
        documents: SlurmDocuments,
        jobs: ClusterJobStore,
        tracker: AttemptTracker,
        log: Callable[[str], None],
    ) -> None:
        self._documents = documents
        self._jobs = jobs
        self._tracker = tracker
        self._log = log
        self._asked: dict[str, float] = {}
        """When the nodes of each JOB.STEP were last asked, if that was not long ago."""

    def look(self, selected: Sequence[SelectedJob], cluster: Cluster, cluster_name: str) -> None:
        """Ask the nodes of the steps that are new, and update each job's `record`."""
        now = runtime.monotonic()
        self._asked = {name: at for name, at in self._asked.items() if now - at < _ASK_AGAIN_SECONDS}
        active = self._jobs.listed()
        wanted = [(chosen, dict(self._steps_to_ask(chosen, active))) for chosen in selected]
        questions = {
            f"{chosen.job.number}.{step}": (chosen.job.uid, node_lists.parse(hostlist))
            for chosen, steps in wanted
            for step, hostlist in steps.items()
        }
        # Only the script's node sees where a step's output goes.
        questions |= {
            f"{c.job.number}.{BATCH}": (c.job.uid, [c.job.batch_host]) for c, steps in wanted if steps
        }
        surveys = survey_steps(cluster, questions)
        self._asked |= dict.fromkeys(surveys, now)
        prefix = "slurm-" + re.sub(r"[^a-zA-Z0-9-]", "_", cluster_name)[:_LONGEST_CLUSTER_NAME]

        def review_job(chosen: SelectedJob, steps: Mapping[str, str]) -> None:
            of_script = surveys[f"{chosen.job.number}.{BATCH}"].reason
            for step in steps:
                name = f"{chosen.job.number}.{step}"
                if of_script and of_script.code == "piped-output":
                    surveys[name].reason = surveys[name].reason or of_script
                with isolate_job_errors(f"{name} of Slurm", self._log):
                    self._review(chosen, step, surveys[name], cluster, f"{prefix}-{name}")

        with runtime.thread_pool(_JOBS_AT_ONCE) as pool:
            for chosen, steps in (pair for pair in wanted if pair[1]):
                pool.submit(review_job, chosen, steps)

    def _steps_to_ask(self, chosen: SelectedJob, active: set[str]) -> Iterator[tuple[str, str]]:
        record = chosen.record
        running = {step.step: step.id for step in record.running}
        finished = {
            step.step for step in record.steps if (step.attempt, step.state) == (record.attempt, "finished")
        }
        steps = dict(list(chosen.steps.items())[: reasons.MOST_STEPS_AT_ONCE + 1])
        if not running.keys() - {BATCH}:
            steps[BATCH] = chosen.job.batch_host
        for step, hostlist in steps.items():
            reason = record.reasons.get(step)
            is_urgent = chosen.job.preempted and not record.save
            is_due = is_urgent or f"{record.number}.{step}" not in self._asked
            is_settled = reason and not (reason.code in _MAY_PASS and is_due)
            if not (is_settled or step in finished or running.get(step) in active):
                yield step, hostlist

    def _review(
        self, chosen: SelectedJob, step: str, survey: StepSurvey, cluster: Cluster, name: str
    ) -> None:
        if any(known.step == step for known in chosen.record.running):
            if any(task["is_saved"] for task in survey.tasks):
                chosen.stopped_steps.add(step)
            return
        if step != BATCH and survey.tasks:
            self._abandon_script(chosen)
        if any(task["state"] != "started" for task in survey.tasks):  # the restorer records it
            return
        reason = _why_not(chosen, step, survey)
        if reason:
            chosen.record = self._documents.change_if_needed(
                chosen.record, lambda stored: stored.reasons.update({step: reason})
            )
        elif survey.is_complete:
            self._adopt(chosen, step, survey, cluster, self._unused_id(chosen.record, name))

    def _abandon_script(self, chosen: SelectedJob) -> None:
        """A script that starts steps must run from its top after a requeue."""
        for script in (step for step in chosen.record.unfinished if step.step == BATCH):
            self._tracker.stop([script])
            edit = partial(SlurmJobRecord.end_step, job=script.id, state="abandoned")
            chosen.record = self._documents.change(chosen.record, edit)

    def _unused_id(self, record: SlurmJobRecord, name: str) -> str:
        """Each start from the top gets a new id. So it keeps the snapshots of the last, and resumes none."""
        used = {step.id for step in record.steps}
        for number in count(record.attempt):
            job = f"{name}-{number}" if number else name
            known = self._jobs.find(job)
            # One that still runs is from a runner that has died in `_adopt`.
            is_free = known is None or (known.should_run and known.owner == of_uid(record.uid))
            if is_free and job not in used:
                break
        return job

    def _adopt(self, chosen: SelectedJob, step: str, survey: StepSurvey, cluster: Cluster, job: str) -> None:
        first = survey.tasks[0]
        owner = of_uid(chosen.job.uid)
        gpu = chosen.rule.gpu and first["gpu"]
        labels = chosen.job.labels | {UNCHANGED_LABEL: "yes"}
        labels = choice.as_gpu_job(labels) if gpu else labels
        questions = {
            node: AdoptTasksQuestion(job=job, tasks=[], owner=owner, labels=labels) for node in survey.nodes
        }
        for node, task in survey.placed:
            questions[node]["tasks"].append(task)
        with cluster.connect(list(questions)) as clients:
            answers_of(
                ask_each(
                    SLURM_ADOPT, {node: (clients[node], questions[node]) for node in clients}, 2 * ANSWER_TIME
                )
            )
        digests = step_digests(step, first["folder"], first["command"], chosen.job.nodes)
        new = ProtectedStep(
            job,
            step,
            chosen.job.attempt,
            first["size"],
            digests,
            runtime.time(),
            first["folder"],
            survey.layout if gpu else "",
            first["variables"],
        )
        record = ClusterJob(
            job,
            0,
            survey.nodes,
            first["command"],
            now_text(),
            labels=labels,
            owner=owner,
            kind="containers",
            should_run=True,
            folder=first["folder"],
        )
        with self._jobs.lock(job):
            self._jobs.save(record)

        def add(stored: SlurmJobRecord) -> None:
            stored.add_step(new)
            stored.continues = first["choice"] == "continue"

        chosen.record = self._documents.change(chosen.record, add)


def _why_not(chosen: SelectedJob, step: str, survey: StepSurvey) -> UnprotectedReason | None:
    record = chosen.record
    if "+" in step:
        return UnprotectedReason("heterogeneous")
    if survey.silent:
        return UnprotectedReason("no-agent", compress(survey.silent))
    observes = chosen.rule.mode == "observe"
    # The code may come from a user's variable, and becomes a metric's label.
    reason = (
        survey.reason
        if survey.reason is None or survey.reason.code in reasons.SLURM_TEXTS
        else UnprotectedReason("no-plugin")
    )
    if observes and (reason is None or reason.code == "no-plugin"):
        return UnprotectedReason("observed")
    if reason:
        return reason
    if step == BATCH and (
        len(chosen.job.nodes) > 1 or any(known.step != BATCH for known in record.unfinished)
    ):
        return UnprotectedReason("between-steps")
    has_too_many_steps = (
        len(record.steps) >= reasons.MOST_STEPS or len(record.running) >= reasons.MOST_STEPS_AT_ONCE
    )
    if has_too_many_steps or len(survey.tasks) > reasons.MOST_TASKS:
        return UnprotectedReason("too-many")
    return UnprotectedReason("tasks-ended") if survey.tasks and not survey.is_complete else None
