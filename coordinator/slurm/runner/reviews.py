"""Looks again at adopted steps, for what may appear only after a step's start.

- A handler for SIGTERM, which doubles the grace time that the step's save needs.
- Files in a private /tmp, which Slurm may delete during that save.
- A connection to Slurm's MPI server, which a requeue replaces. Such a step is left to run as without us.
- A link to another step, or to the batch script (`rules/connected_steps.py`).
- A value in its command that the next attempt would not repeat (`rules/forecast.py`), such as a date.

Steps that are only observed get the last two checks too. `adoption.py` keeps looking for their MPI.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.slurm_steps import StepLinks, StepSurvey, links_of_steps, survey_steps
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.fleet.reasons import CHANGING_COMMAND, MPI, OF_SIDE_STEPS
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import StartAnew
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from cw_snapshot.coordinator.slurm.rules.connected_steps import JobLinks, had_snapshot, stop_protecting
from cw_snapshot.coordinator.slurm.rules.dated_names import script_of
from cw_snapshot.coordinator.slurm.rules.forecast import LONGEST_SCRIPT, why_not_resumed
from cw_snapshot.coordinator.slurm.rules.view import observed_steps
from cw_snapshot.coordinator.slurm.runner.adoption import SelectedJob, give_up_step, give_up_to_join, new_step
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_LONGEST_WAIT = 300.0
"""The wait between two reviews of a job doubles up to this many seconds. A new step resets it."""
_JOBS_IN_A_ROUND = 500
_SCRIPTS_AT_ONCE = 8

_Questions = dict[str, tuple[int, Sequence[str]]]


@dataclass(slots=True)
class _Review:
    steps: frozenset[tuple[str, int]]
    """The id, number and attempt of each running step. An observed one has no id."""
    changed_at: float
    due_at: float = 0
    of_script: StepLinks = field(default_factory=StepLinks)
    """The batch script's links at the last review."""


class StepReviewer:
    def __init__(self, documents: SlurmDocuments, jobs: ClusterJobStore, log: Callable[[str], None]) -> None:
        self._documents = documents
        self._jobs = jobs
        self._log = log
        self._reviews: dict[int, _Review] = {}
        self._scripts: dict[int, str] = {}
        """The batch script of each selected job, once Slurm has given it."""

    def review(self, selected_jobs: Sequence[SelectedJob], cluster: Cluster) -> None:
        """Ask the nodes of the jobs that are due, each once for all its jobs."""
        numbers = {selected.job.number for selected in selected_jobs}
        self._scripts = {number: script for number, script in self._scripts.items() if number in numbers}
        due = self._due(selected_jobs)
        if not due:
            return
        surveys = survey_steps(cluster, _questions(due))
        self._read_scripts(due)
        for selected in due:
            # A node that is silent may have the only task with a handler.
            handlers = {
                step.id: any(task.get("has_handler") for task in survey.tasks)
                for step in selected.record.running
                for survey in [surveys.get(f"{selected.job.number}.{step.step}")]
                if survey and survey.is_complete
            }
            with isolate_job_errors(f"{selected.job.name} of Slurm", self._log):
                self._documents.change_if_needed(selected.record, partial(_note_handlers, handlers=handlers))
                self._give_up_mpi(selected, surveys)
                self._note_forecasts(selected, surveys)
                self._foresee_observed(selected, surveys)
        self._find_talk([selected for selected in due if BATCH not in _numbers(selected.record)], cluster)

    def _read_scripts(self, due: Sequence[SelectedJob]) -> None:
        def read(number: int) -> None:
            with dropping(SlurmRefusedError):  # the next review asks again
                script = script_of(number)
                self._scripts[number] = script if len(script) <= LONGEST_SCRIPT else ""

        with runtime.thread_pool(_SCRIPTS_AT_ONCE) as pool:
            for selected in due:
                number = selected.job.number
                # A resumed script keeps its own values.
                if number not in self._scripts and BATCH not in _numbers(selected.record):
                    pool.submit(read, number)

    def _note_forecasts(self, selected: SelectedJob, surveys: Mapping[str, StepSurvey]) -> None:
        record = selected.record
        script = self._scripts.get(record.number)
        forecasts = {}
        uses_tmp = {}
        for step in record.running:
            survey = surveys[f"{record.number}.{step.step}"]
            if survey.is_complete:
                uses_tmp[step.id] = any(task.get("uses_tmp") for task in survey.tasks)
            if script is not None and survey.is_complete:
                nodes = selected.job.nodes
                whys = (
                    why_not_resumed(record, single, waiting.tasks[0], script, nodes, runtime.time())
                    for single, waiting in zip(step.singles, survey.singles, strict=True)
                )
                forecasts[step.id] = next(filter(None, whys), "")

        def note(stored: SlurmJobRecord) -> None:
            for step in stored.running:
                step.forecast = forecasts.get(step.id, step.forecast)
                step.uses_tmp = uses_tmp.get(step.id, step.uses_tmp)

        self._documents.change_if_needed(record, note)

    def _foresee_observed(self, selected: SelectedJob, surveys: Mapping[str, StepSurvey]) -> None:
        record = selected.record
        script = self._scripts.get(record.number)
        reasons = {}
        for number in observed_steps(record):
            # A wrapped step may yet be adopted, which a reason would prevent.
            survey = surveys[f"{record.number}.{number}"].unwrapped
            if script is None or not (survey and survey.is_complete):
                continue
            step = new_step(selected.job, number, survey, number)
            adopted = replace(record, steps=[*record.steps, step])
            nodes = selected.job.nodes
            evidence = why_not_resumed(adopted, step, survey.tasks[0], script, nodes, runtime.time())
            if evidence:
                reasons[number] = UnprotectedReason(CHANGING_COMMAND, evidence)
        self._documents.change_if_needed(record, lambda stored: stored.reasons.update(reasons))

    def _give_up_mpi(self, selected: SelectedJob, surveys: Mapping[str, StepSurvey]) -> None:
        """Give up the steps that have begun to use MPI. A program may need minutes to reach MPI_Init."""
        for step in selected.record.running:
            reason = surveys[f"{selected.job.number}.{step.step}"].reason
            if reason and reason.code == MPI:
                self._log(f"{step.id}: no longer protected, since it uses MPI")
                anew = StartAnew(OutcomeCause.UNPROTECTED, f"step {step.step} had begun to use MPI")
                is_lost = had_snapshot(self._documents, self._jobs, step.id)
                give_up_step(
                    self._documents, self._jobs, selected.record, step, reason, anew if is_lost else None
                )

    def _due(self, selected_jobs: Sequence[SelectedJob]) -> list[SelectedJob]:
        now = runtime.monotonic()
        reviews = {}
        due: list[SelectedJob] = []
        for selected in selected_jobs:
            steps = frozenset((f"{step.id} {step.step}", step.attempt) for step in selected.record.running)
            steps |= {(number, selected.job.attempt) for number in observed_steps(selected.record)}
            # A job that is about to lose its nodes is its saver's.
            if not steps or selected.job.preempted or selected.record.save:
                continue
            review = self._reviews.get(selected.job.number)
            if review is None or review.steps != steps:
                review = _Review(steps, now)
            reviews[selected.job.number] = review
            if now >= review.due_at and len(due) < _JOBS_IN_A_ROUND:
                review.due_at = now + min(now - review.changed_at, _LONGEST_WAIT)
                due.append(selected)
        self._reviews = reviews
        return due

    def _find_talk(self, due: Sequence[SelectedJob], cluster: Cluster) -> None:
        """The scripts are asked first: a large step has many connections, and most jobs have one step."""
        scripts: _Questions = {
            f"{selected.job.number}.{BATCH}": (selected.job.uid, [selected.job.batch_host])
            for selected in due
        }
        of_scripts = links_of_steps(cluster, scripts)
        suspects = []
        questions: _Questions = {}
        for selected in due:
            job = selected.job
            review = self._reviews[job.number]
            lasting = _lasting(review.of_script, of_scripts[f"{job.number}.{BATCH}"])
            review.of_script = of_scripts[f"{job.number}.{BATCH}"]
            numbers = _linkable_numbers(selected.record)
            if not (lasting.connections or lasting.local or lasting.programs or len(numbers) > 1):
                numbers = []
            suspects.append((selected, numbers, lasting))
            questions |= {f"{job.number}.{number}": (job.uid, job.nodes) for number in numbers}

        of_steps = links_of_steps(cluster, questions)
        for selected, numbers, lasting in suspects:
            steps = {number: of_steps[f"{selected.job.number}.{number}"] for number in numbers}
            with isolate_job_errors(f"{selected.job.name} of Slurm", self._log):
                self._judge_links(selected, JobLinks(steps, lasting))

    def _judge_links(self, selected: SelectedJob, links: JobLinks) -> None:
        record = self._documents.change_if_needed(selected.record, links.enter_into)
        evidence = links.why_apart(record, runtime.time(), may_join=True)
        if evidence:
            self._log(f"Slurm job {selected.job.name}: no longer protected, since its {evidence}")
            stop_protecting(self._documents, self._jobs, record, evidence)
            return
        for first, second in links.late_joiners(record, runtime.time()):
            self._log(f"{second.id}: joins {first.id}, since the two talk")
            give_up_to_join(self._documents, self._jobs, record, second, first.id)


def _lasting(before: StepLinks, now: StepLinks) -> StepLinks:
    local = {link: kind for link, kind in now.local.items() if link in before.local}
    return StepLinks(
        before.connections & now.connections,
        local,
        now.listens,
        is_called=before.is_called and now.is_called,
        programs=before.programs & now.programs,
    )


def _linkable_numbers(record: SlurmJobRecord) -> list[str]:
    """Return the numbers of all steps that count, also of unprotected ones."""
    # A step that is about to join has that reason.
    exempt = (*OF_SIDE_STEPS, "too-young", "no-agent")
    others = [number for number, why in record.reasons.items() if number != BATCH and why.code not in exempt]
    return list(dict.fromkeys([*(number for step in record.running for number in step.numbers), *others]))


def _numbers(record: SlurmJobRecord) -> list[str]:
    return [*(step.step for step in record.running), *observed_steps(record)]


def _questions(selected_jobs: Sequence[SelectedJob]) -> _Questions:
    questions: _Questions = {}
    for selected in selected_jobs:
        job = selected.job
        for number in _numbers(selected.record):
            questions[f"{job.number}.{number}"] = (job.uid, job.nodes)
    return questions


def _note_handlers(stored: SlurmJobRecord, handlers: Mapping[str, bool]) -> None:
    for step in stored.running:
        step.has_handler = handlers.get(step.id, step.has_handler)
