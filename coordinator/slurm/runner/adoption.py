"""Adopts the steps of unchanged Slurm jobs: records each new step as a job of ours, which policies then take.

Our Slurm plugin starts each task of a step behind the wrapper cw-task. The batch script itself counts as the
step `BATCH`, which is adopted only while the script runs no other steps.

An unchanged job knows nothing of cw-snapshot. A step is one `srun`, and an attempt is one run of the Slurm
job between requeues. After each poll of Slurm's queue, `StepAdopter.look`:

1. Chooses the steps that are not adopted, finished or refused for good (`_steps_to_ask`).
2. Asks the agents of their nodes for their tasks. The answers about one step are its survey.
3. Records a code of `fleet/reasons.py` against each step that can't be protected (`_review`).
4. Adopts the others, each as a job of its own or as a member of a gang (`_protect`).

`SlurmJobRecord` describes Slurm's job with all its steps, and `ClusterJob` our job for one step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from itertools import count, islice

from cw_snapshot.coordinator.cluster import mirrors
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.slurm_steps import StepSurvey, survey_steps
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import UNCHANGED_LABEL
from cw_snapshot.coordinator.node.gpu.fleet_start import as_fleet_job
from cw_snapshot.coordinator.policy.fleet import reasons
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.protocol.lifecycle import opt_out
from cw_snapshot.coordinator.protocol.lifecycle.protection import fault_among
from cw_snapshot.coordinator.protocol.lifecycle.start import StartAnew
from cw_snapshot.coordinator.protocol.messages.mirror import with_mirror
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step, with_same_step
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.shared_commands import shared_command
from cw_snapshot.coordinator.records.slurm import gangs, step_variables
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetRule
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord, id_prefix, step_digests
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep, numbers_in
from cw_snapshot.coordinator.records.slurm.starts_anew import count_starts_anew
from cw_snapshot.coordinator.records.unprotected import CANNOT_READ, CANNOT_RESTORE, UnprotectedReason
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.rules.attempts import AttemptTracker
from cw_snapshot.coordinator.slurm.rules.connected_steps import JobLinks
from cw_snapshot.coordinator.slurm.rules.view import observed_steps
from cw_snapshot.coordinator.slurm.runner import containers
from cw_snapshot.coordinator.slurm.runner.regrouping import GangChanger, needs_regrouping, record_trees
from cw_snapshot.coordinator.slurm.runner.unasked_starts import note_adoption, note_start
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_ASK_AGAIN_SECONDS = 20
_ABOUT_TO_JOIN = UnprotectedReason("too-young")
_TRANSIENT_REASONS = (
    *reasons.OF_OUTPUT,
    "no-agent",
    reasons.BETWEEN_STEPS,
    "tasks-ended",
    "too-many",
    _ABOUT_TO_JOIN.code,
    "own-wrapper",
    "container",
    "container-fuse",
    "container-writable",
    reasons.OBSERVED,
    CANNOT_READ,
    CANNOT_RESTORE,
)
"""The reasons against protecting a step that may go away, so that its nodes are asked again."""
_JOBS_AT_ONCE = 16
_MOST_LOGS = 16
"""How many of a step's logs are recorded. A restore also gets all those of the new attempt."""
_SCRIPT_START_SECONDS = 3
"""Most scripts reach their first srun within this time, and would be adopted only to be given up."""


@dataclass(slots=True)
class SelectedJob:
    """A running job that a policy with `unchanged_jobs` selects."""

    job: SqueueJob
    rule: FleetRule
    record: SlurmJobRecord
    steps: Sequence[str]
    """The numbers of the running steps that srun has started, oldest first."""
    stopped_steps: set[str] = field(default_factory=set)
    """The steps that a take has stopped. Their tasks wait for a requeue."""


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
        self._asked_at: dict[str, float] = {}
        """When the nodes of each JOB.STEP were last asked, if that was not long ago."""
        self.node_faults: Mapping[str, UnprotectedReason] = {}
        """The nodes that have failed their self-check. A step there runs as it would without us."""

    def look(self, selected_jobs: Sequence[SelectedJob], cluster: Cluster, cluster_name: str) -> None:
        """Ask the nodes of the steps that are new, and update each job's `record`."""
        now = runtime.monotonic()
        self._asked_at = {
            name: asked_at for name, asked_at in self._asked_at.items() if now - asked_at < _ASK_AGAIN_SECONDS
        }
        active = self._jobs.listed()
        steps_to_ask = [(selected, list(self._steps_to_ask(selected, active))) for selected in selected_jobs]
        jobs_to_review = [
            (selected, steps)
            for selected, steps in steps_to_ask
            if steps or needs_regrouping(selected.record)
        ]

        questions: dict[str, tuple[int, Sequence[str]]] = {}
        for selected, steps in jobs_to_review:
            job = selected.job
            # All the job's nodes are asked, since some may not have reported the step yet, or have no agent.
            questions |= {f"{job.number}.{step}": (job.uid, job.nodes) for step in (*steps, BATCH)}
            if selected.steps:  # only the script's node sees where a step's output goes
                questions[f"{job.number}.{BATCH}"] = (job.uid, [job.batch_host])
        surveys = survey_steps(cluster, questions)
        self._asked_at |= dict.fromkeys(surveys, now)
        prefix = id_prefix(cluster_name)

        def review_job(selected: SelectedJob, steps: Sequence[str]) -> None:
            script = surveys[f"{selected.job.number}.{BATCH}"]
            for gang in needs_regrouping(selected.record):
                with isolate_job_errors(gang.id, self._log), dropping(BusyError):
                    selected.record = self._regroup(selected, gang, [], cluster) or selected.record
            protectable = {}
            for step in steps:
                name = f"{selected.job.number}.{step}"
                _add_output_of_script(surveys[name], script)
                surveys[name].shell_variables = _shell_variables(selected.record, script)
                with isolate_job_errors(f"{name} of Slurm", self._log):
                    # A step that somebody has started from outside, to look at the job, is not the script's.
                    if step != BATCH and (surveys[name].tasks or script.reason):
                        self._note_start(selected, BATCH, script, cluster)
                        self._abandon_script(selected)
                    if self._review(selected, step, surveys[name], cluster):
                        protectable[step] = surveys[name]
            with isolate_job_errors(f"{selected.job.name} of Slurm", self._log):
                self._protect(selected, protectable, cluster, f"{prefix}{selected.job.number}.")

        with runtime.thread_pool(_JOBS_AT_ONCE) as pool:
            for selected, steps in jobs_to_review:
                pool.submit(review_job, selected, steps)

    def _steps_to_ask(self, selected: SelectedJob, active: set[str]) -> Iterator[str]:
        """Yield the steps whose nodes must be asked.

        :param active: the ids of our jobs that the cluster's store lists as active.
        """
        record = selected.record
        job_id_by_step = {step.step: step.id for step in record.running}
        finished = _steps_that_are_over(record)
        # One more than the limit, so that the excess gets reported.
        steps = list(selected.steps)[: reasons.MOST_STEPS_AT_ONCE + 1]
        gang_names = {number: step.step for step in record.current for number in step.numbers}
        steps = list(dict.fromkeys(gang_names.get(number, number) for number in steps))
        has_adopted_srun_step = any(step != BATCH for step in job_id_by_step)
        is_starting = 0 <= runtime.time() - selected.job.started < _SCRIPT_START_SECONDS
        if not has_adopted_srun_step and (selected.job.preempted or not is_starting):
            steps.append(BATCH)
        for step in steps:
            if step in finished or job_id_by_step.get(step) in active:
                continue
            reason = record.reasons.get(step)
            # This is the last chance to adopt a step: the job is preempted, and its final take has not begun.
            is_urgent = selected.job.preempted and not record.save
            is_due = is_urgent or reason == _ABOUT_TO_JOIN or f"{record.number}.{step}" not in self._asked_at
            may_be_protectable = not reason or (reason.code in _TRANSIENT_REASONS and is_due)
            if may_be_protectable:
                yield step

    def _review(self, selected: SelectedJob, step: str, survey: StepSurvey, cluster: Cluster) -> bool:
        """Return whether a step is to be adopted now. If it can't be protected, record why."""
        # The step is adopted already. It only remains to see whether a take has stopped it.
        if any(running_step.step == step for running_step in selected.record.running):
            if any(task["is_saved"] for task in survey.tasks):
                selected.stopped_steps.add(step)
            return False
        # The restorer records a step that it resumes. But the cluster's store may have lost that.
        states = ("started", "restored") if _known_id(survey) else ("started",)
        if any(task["state"] not in states for task in survey.tasks):
            return False
        self._note_start(selected, step, survey, cluster)
        survey = survey.if_wrapped if selected.rule.mode == "observe" else survey
        reason = self._why_not_adopted(selected, step, survey)
        if not reason and containers.is_before_saved(selected.record, step, survey, selected.job.nodes):
            return False
        if reason:
            self._note_reason(selected, step, reason, survey.unknown)
        return survey.is_complete and not reason

    def _note_reason(
        self, selected: SelectedJob, step: str, reason: UnprotectedReason, unknown: Collection[str] = ()
    ) -> None:
        def note_reason(stored: SlurmJobRecord) -> None:
            stored.reasons[step] = reason
            stored.unknown = sorted({*stored.unknown, *unknown})

        selected.record = self._documents.change_if_needed(selected.record, note_reason)

    def _protect(
        self, selected: SelectedJob, surveys: Mapping[str, StepSurvey], cluster: Cluster, prefix: str
    ) -> None:
        """Adopt these steps. All that join one gang do so at once.

        :param prefix: how the ids of the job's steps begin.
        """

        def adopt_alone(step: ProtectedStep) -> None:
            notice_at = selected.job.preempted or selected.record.warned_at
            if notice_at and step.began < notice_at + 1:  # a later step may be that of a trap
                note_missed = partial(gangs.note_missed_member, number=step.step, began=step.began)
                selected.record = self._documents.change_if_needed(selected.record, note_missed)
            if any(other.missed_member == step.step for other in selected.record.running):
                self._note_reason(selected, step.step, _ABOUT_TO_JOIN)
                return
            job_id = step.id or self._unused_id(selected.record, prefix + step.step)
            self._adopt(selected, replace(step, id=job_id), surveys[step.step], cluster)

        running = [number for step in selected.record.running for number in step.numbers if surveys]
        links = JobLinks.ask(cluster, selected.job, {*running, *surveys} - {BATCH})
        selected.record = self._documents.change_if_needed(selected.record, links.enter_into)
        joiners: dict[str, list[ProtectedStep]] = {}
        for number, survey in surveys.items():
            # The script's own adoption may have been given up since, for a step of this look.
            if number == BATCH and len(surveys) > 1:
                continue
            step = _new_adopted_step(selected, number, survey)
            links.describe(step)
            partner = gangs.partner_of(selected.record, step) if number != BATCH else None
            if partner and (partner.id == step.id or survey.tasks[0]["state"] == "started"):
                joiners.setdefault(partner.id, []).append(step)
            elif not self._adopts_lost_gang(selected, survey, cluster):
                adopt_alone(step)
        for partner in [step for step in selected.record.running if step.id in joiners]:
            new = [step for step in joiners[partner.id] if step.step not in partner.numbers]
            if new and not self._join(selected, partner, new, cluster):
                for step in new:
                    adopt_alone(step)

    def _join(
        self, selected: SelectedJob, partner: ProtectedStep, new: Sequence[ProtectedStep], cluster: Cluster
    ) -> bool:
        """Return False if the new steps are to be a job each."""
        try:
            record = self._regroup(selected, partner, new, cluster)
        except BusyError:
            if selected.job.preempted:
                return False
            for step in new:
                self._note_reason(selected, step.step, _ABOUT_TO_JOIN)
            return True
        if record:
            selected.record = note_adoption(self._documents, cluster, selected.job, record)
        return record is not None

    def _regroup(
        self, selected: SelectedJob, step: ProtectedStep, new: Sequence[ProtectedStep], cluster: Cluster
    ) -> SlurmJobRecord | None:
        changer = GangChanger(self._documents, self._jobs, cluster, selected.job.nodes)
        record = changer.regroup(selected.record, step, new)
        for gang in record.running if record else ():
            if gang.id == step.id:
                self._log(f"{gang.id}: has the steps {', '.join(gang.numbers)} now")
        return record

    def _adopts_lost_gang(self, selected: SelectedJob, survey: StepSurvey, cluster: Cluster) -> bool:
        """Return whether a step is in a gang that only its nodes know, and adopt all of that again."""
        name = survey.tasks[0].get("gang")
        if not name or any(step.id == _known_id(survey) for step in selected.record.steps):
            return False
        job = selected.job
        whole = survey_steps(cluster, {f"{job.number}.{name}": (job.uid, job.nodes)})[f"{job.number}.{name}"]
        if whole.is_complete:
            members = zip(numbers_in(name), whole.members, strict=True)
            first, *others = (_new_adopted_step(selected, number, member) for number, member in members)
            gang = gangs.regrouped(selected.record, first, others)
            self._adopt(selected, gang, whole, cluster)
        return True

    def _why_not_adopted(
        self, selected: SelectedJob, step: str, survey: StepSurvey
    ) -> UnprotectedReason | None:
        faults = {node: self.node_faults[node] for node in survey.nodes if node in self.node_faults}
        reason = _why_unprotected(selected, step, survey) or fault_among(faults)
        reason = reason or containers.why_unprotected(survey)
        is_observed = selected.rule.mode == "observe" and (survey.tasks or survey.unknown)
        return reason or (UnprotectedReason(reasons.OBSERVED) if is_observed else None)

    def _note_start(self, selected: SelectedJob, step: str, survey: StepSurvey, cluster: Cluster) -> None:
        """Give up the saved work that a step replaces, if it runs from the top and no agent has done that."""
        record = selected.record
        is_unwrapped = survey.reason and survey.reason.code not in reasons.OF_OUTPUT
        has_started = all(task["state"] == "started" and "job" not in task for task in survey.tasks)
        is_on_its_way = containers.is_before_saved(record, step, survey, selected.job.nodes)
        if (survey.tasks or is_unwrapped) and has_started and not is_on_its_way:
            selected.record = note_start(self._documents, cluster, selected.job, record, step, survey)

    def _abandon_script(self, selected: SelectedJob) -> None:
        """Stop protecting the batch script. One that starts steps must run from its top after a requeue."""
        for script in (step for step in selected.record.unfinished if step.step == BATCH):
            reason = UnprotectedReason(reasons.BETWEEN_STEPS)
            selected.record = give_up_step(self._documents, self._jobs, selected.record, script, reason)

    def _unused_id(self, record: SlurmJobRecord, name: str) -> str:
        """Return the job id for a new step: `name`, or `name-N`.

        Each start from the top gets a new id, so that it neither resumes nor replaces the earlier snapshots.
        """
        used = {step.id for step in record.steps}
        for number in count(record.attempt):
            job_id = f"{name}-{number}" if number else name
            # Slurm uses numbers again. Our record of a job that has ended may go before its snapshots do.
            if job_id in used or job_id in self._tracker.ended_ids:
                continue
            existing = self._jobs.find(job_id)
            if existing is None or _is_half_adopted(existing, record):
                break
        return job_id

    def _first_start(self, record: SlurmJobRecord, job_id: str) -> float:
        """Return a time before the first snapshot of a step that is adopted again, so that those count."""
        job = self._jobs.find(job_id)
        times = [record.started, *(step.adopted for step in record.steps if step.id == job_id)]
        if job and job.first_started:
            times.append(datetime.fromisoformat(job.first_started).timestamp())
        return min(times)

    def _adopt(
        self, selected: SelectedJob, protected_step: ProtectedStep, survey: StepSurvey, cluster: Cluster
    ) -> None:
        """Have the agents adopt the step's tasks as trees. Then record our job, and last the step."""
        step = protected_step.step
        job_id = protected_step.id
        first_task = survey.tasks[0]
        owner = of_uid(selected.job.uid)
        gpu = selected.rule.gpu and first_task["gpu"]
        labels = selected.job.labels | {UNCHANGED_LABEL: "yes"} | opt_out.as_labels(first_task["declined"])
        labels = as_fleet_job(labels) if gpu else labels
        labels |= _hook_labels(survey, selected.rule) if protected_step.has_hook else {}
        if "job" in first_task:
            protected_step.adopted = self._first_start(selected.record, job_id)
        record = ClusterJob(
            id=job_id,
            incarnation=0,
            nodes=survey.nodes,
            command=shared_command(
                (first_task.get("container") or first_task)["command"], selected.job.nodes
            ),
            started=now_text(),
            labels=labels,
            owner=owner,
            kind="containers",
            should_run=True,
            folder=protected_step.folder,
        )
        record_trees(cluster, record, step, survey)
        if first_task["state"] == "started":  # `cluster import` rebuilds the record of a restored job
            with self._jobs.lock(job_id):
                self._jobs.save(record)
            for note in mirrors.try_to_set_up(record, cluster):
                self._log(f"{job_id}: {note}")

        def add(stored: SlurmJobRecord) -> None:
            if stored.running_step(step) is None:  # it may have been restored since the record was read
                stored.add_step(protected_step)
            stored.resumes_or_fails |= first_task["has_no_second_start"] and not selected.job.may_requeue
            stored.continues = first_task["choice"] == "continue"

        selected.record = self._documents.change(selected.record, add)
        count_starts_anew(self._documents.store, selected.record)
        selected.record = note_adoption(self._documents, cluster, selected.job, selected.record)


def _known_id(survey: StepSurvey) -> str:
    """Return the id under which a step's nodes have recorded its trees; empty if they have not."""
    return survey.tasks[0].get("job", "") if survey.tasks else ""


def _new_adopted_step(selected: SelectedJob, number: str, survey: StepSurvey) -> ProtectedStep:
    first_task = survey.tasks[0]
    step = new_step(selected.job, number, survey, _known_id(survey))
    step.layout = survey.layout if selected.rule.gpu and first_task["gpu"] else ""
    step.declines_recovery = "recover" in first_task["declined"]
    step.has_hook = wants_same_step(_hook_labels(survey, selected.rule))
    return step


def _hook_labels(survey: StepSurvey, rule: FleetRule) -> dict[str, str]:
    """Return the labels for the hook that a step has got. Its policy may have changed since its start."""
    hooks = {task.get("hook") for task in survey.tasks}
    labels = with_same_step({}, on=None not in hooks)
    return with_mirror(labels, rule.mirror if hooks == {"mirror"} else 0)


def new_step(job: SqueueJob, step: str, survey: StepSurvey, job_id: str) -> ProtectedStep:
    """Return the entry for a step that is adopted now."""
    first_task = survey.tasks[0]
    protected_step = ProtectedStep(
        id=job_id,
        step=step,
        attempt=job.attempt,
        size=first_task["size"],
        digests=step_digests(step, first_task["folder"], first_task["command"], job.nodes),
        adopted=runtime.time(),
        began=first_task["began"],
        folder=first_task["folder"],
        variables=first_task["variables"],
        dates=first_task["dates"],
        logs=dict(islice(survey.logs.items(), _MOST_LOGS)),
    )
    containers.note_container(protected_step, first_task, job.nodes)
    started = first_task.get("container") if step == BATCH else first_task
    if started:
        protected_step.each_variable = step_variables.pack(started["each_variable"])
    if started and survey.shell_variables is not None:
        changes = step_variables.pack_changes(survey.shell_variables, started["each_variable"])
        protected_step.script_variables = changes
    return protected_step


def give_up_step(
    documents: SlurmDocuments,
    jobs: ClusterJobStore,
    record: SlurmJobRecord,
    step: ProtectedStep,
    reason: UnprotectedReason,
    anew: StartAnew | None = None,
) -> SlurmJobRecord:
    """Stop protecting an adopted step, so that it starts from the top after a requeue. Return the record.

    :param anew: the cause of that start, if it costs saved work.
    """

    def edit(stored: SlurmJobRecord) -> None:
        save = stored.saves.get(step.step)
        if save and save.state.is_saved:  # its tasks wait for our requeue
            return
        lost = [other for other in stored.unfinished if other.id == step.id]
        stored.end_step(step.id, "abandoned")
        if anew and lost:
            lost[0].rule_out(anew)
        stored.reasons |= dict.fromkeys(step.numbers, reason)

    record = documents.change(record, edit)
    job = jobs.find(step.id)
    if job and not job.stopped and all(other.id != step.id for other in record.unfinished):
        jobs.mark_stopped(job)
    return record


def give_up_to_join(
    documents: SlurmDocuments, jobs: ClusterJobStore, record: SlurmJobRecord, step: ProtectedStep, gang: str
) -> None:
    """End the job of a step that talks to another, so that the next look adds it to that one's gang."""
    joins = dict.fromkeys(step.numbers, gang)
    record = documents.change(record, lambda stored: stored.joins.update(joins))
    give_up_step(documents, jobs, record, step, _ABOUT_TO_JOIN)


def _steps_that_are_over(record: SlurmJobRecord) -> set[str]:
    """Return the numbers of this attempt's steps that have nothing more to adopt."""
    steps = [step for step in record.steps if step.attempt == record.attempt]
    ended = [step for step in steps if step.state == "finished" or step.absence == "ending"]
    missing = [step for step in record.current if step.absence in ("missing", "lost")]
    # The tasks of a container's step may start another.
    return {step.step for step in ended if not step.container} | {step.step for step in missing}


def _add_output_of_script(step: StepSurvey, script: StepSurvey) -> None:
    """Complete a step's survey with where its srun sends the output."""
    step.logs = script.logs | step.logs
    has_no_reason = step.reason is None or step.reason.code == "no-plugin"
    if has_no_reason and script.reason and script.reason.code in reasons.OF_OUTPUT:
        step.reason = script.reason


def _shell_variables(record: SlurmJobRecord, script: StepSurvey) -> Mapping[str, str] | None:
    # A script that was resumed in a new job has the variables of an earlier job's shell.
    is_of_earlier_job = record.inherited and BATCH in record.resumed_steps
    return script.tasks[0]["each_variable"] if script.tasks and not is_of_earlier_job else None


def _is_half_adopted(job: ClusterJob, record: SlurmJobRecord) -> bool:
    """Return whether a job of ours that no step names was left by a runner that has died in `_adopt`."""
    is_of_this_attempt = datetime.fromisoformat(job.started).timestamp() >= record.started
    return bool(job.should_run) and job.owner == of_uid(record.uid) and is_of_this_attempt


def _why_script_waits(selected: SelectedJob) -> UnprotectedReason | None:
    """Return why a batch script that runs no step now is not protected itself."""
    record = selected.record
    if len(selected.job.nodes) > 1:
        return UnprotectedReason(reasons.BETWEEN_STEPS, "a job of several nodes is saved only by its steps")
    has_other_steps = any(unfinished.step != BATCH for unfinished in record.unfinished)
    if has_other_steps or record.has_left_resumed_script:
        return UnprotectedReason(reasons.BETWEEN_STEPS)
    return None


def _has_too_many_steps(record: SlurmJobRecord, step: str) -> bool:
    others = sum(len(running.numbers) for running in record.running)
    others += len(set(observed_steps(record)) - {step})
    return len(record.steps) >= reasons.MOST_STEPS or others >= reasons.MOST_STEPS_AT_ONCE


def _why_unprotected(selected: SelectedJob, step: str, survey: StepSurvey) -> UnprotectedReason | None:
    record = selected.record
    if "+" in step:  # Slurm's notation for a component
        return UnprotectedReason("heterogeneous")
    script_reason = record.reasons.get(BATCH)
    if script_reason and script_reason.code == reasons.STEPS_TALK:
        return script_reason
    # A silent node may not be among the step's. Without any step, it may have the only one.
    if survey.silent and (step == BATCH or not survey.is_complete):
        return UnprotectedReason("no-agent", compress(survey.silent))

    reason = survey.reason
    # The code may come from a user's variable, and becomes a metric's label. So only known codes pass.
    if reason is not None and reason.code not in reasons.SLURM_TEXTS:
        reason = UnprotectedReason("no-plugin")
    if reason:
        return reason

    # Without the option, as with JobRequeue=0, the plugin could not keep it from a start from the top.
    if survey.is_complete and not (selected.job.may_requeue or survey.tasks[0]["has_no_second_start"]):
        return UnprotectedReason("no-requeue")
    script_obstacle = _why_script_waits(selected) if step == BATCH else None
    if script_obstacle:
        return script_obstacle
    if _has_too_many_steps(record, step) or len(survey.tasks) > reasons.MOST_TASKS:
        return UnprotectedReason("too-many")
    lacks_tasks = survey.tasks and not survey.is_complete and reasons.UnknownFact.TASKS not in survey.unknown
    return UnprotectedReason("tasks-ended") if lacks_tasks else None
