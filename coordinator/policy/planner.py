"""Matches the running jobs to their policies, fills the timetables, and keeps each job's saved state.

Each runner serves its own machine's jobs, and saves their state in the state directory. With a cluster store,
the leader (see `election.py`) also prunes, and serves the jobs that have a `leaders_record`. Their state is
in that store. `documents` stands for either place, and has a `term` only in the cluster store.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import islice

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import (
    JobRules,
    RunningJob,
    ScheduleSummary,
    assign_rules,
    grace_of,
    job_timing,
    rules_of,
    schedule_summary,
)
from cw_snapshot.coordinator.policy.healing.healer import Healer
from cw_snapshot.coordinator.policy.jobs.documents import SCHEDULES, PolicyStateStorage
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.policy.jobs.obstacles import Obstacle, obstacles_of_kind, same_step_obstacles
from cw_snapshot.coordinator.policy.jobs.state import REPOSITORY, PolicyJobState, PolicyTask, StateStore
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import JobTiming, ScheduledJob
from cw_snapshot.coordinator.policy.timetable import Timetable
from cw_snapshot.coordinator.records.leader import NotLeaderError
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.errors import CwError

PRUNE_INTERVAL = timedelta(hours=1)
"""The interval between prunes of the repository. Each frees the unused data that was marked for deletion at
least the policy file's `free_after` ago.
"""
_CHECK_CONCURRENCY = 1
"""How many snapshot verifications may run at once, and likewise how many drills."""
_SAVES_AT_ONCE = 50
"""How many changed schedules are saved in a row. Each blocks the runner for three requests to the store, and
an edited policy may change those of thousands of jobs.
"""


@dataclass(slots=True)
class _TaskPlan:
    """The tasks that one poll of the running jobs has planned, by job id."""

    schedules: dict[str, ScheduleSummary]
    """What the status page shows; empty for a job that is no longer protected."""
    jobs: dict[PolicyTask, dict[str, ScheduledJob]] = field(
        default_factory=lambda: {task: {} for task in PolicyTask}
    )
    obstacles: dict[str, list[Obstacle]] = field(default_factory=dict)


class TaskPlanner:
    """The planned tasks of one runner. A prune is planned like a job whose id is `REPOSITORY`."""

    def __init__(self, local_store: StateStore, healer: Healer | None, log: Callable[[str], None]) -> None:
        self._local_store = local_store
        self._healer = healer
        self._log = log
        self.tables = {task: Timetable(_CHECK_CONCURRENCY) for task in PolicyTask}
        self.job_states: dict[str, PolicyJobState] = {}
        """The state of each job that a policy selects, or that has a task in progress."""
        self._saved_in: dict[str, StateStore] = {}
        """Where each job's state was loaded from, and is saved."""
        self._rules: dict[str, JobRules] = {}
        self._pod_notices: set[tuple[str, int, str]] = set()
        """The evictions and drains at the last poll, as (job, incarnation, trigger). Each causes one take."""
        self._changed: dict[str, None] = {}
        """The jobs whose schedules have yet to be saved, in order."""

    def rules_for(self, job: str) -> JobRules:
        return replace(self._rules[job], term=self._saved_in[job].documents.term)

    def protected_jobs(self) -> set[str]:
        """Return the ids of the running jobs that a policy selects."""
        return set(self.tables[PolicyTask.TAKE].jobs)

    def update(
        self,
        policies: PolicyDocument,
        jobs: Sequence[RunningJob],
        leader_documents: PolicyStateStorage | None,
        now: Instant,
        note_problem: Callable[[str], None],
    ) -> None:
        """Plan the takes, verifications and drills of the running jobs, and the prunes.

        :param leader_documents: as `Election.documents`.
        :param note_problem: gets the warnings and errors, which may recur at each poll.
        """
        protected_before = self.protected_jobs()
        local_documents = self._local_store.documents
        # Set only while this runner leads a cluster that has a store.
        store_documents = leader_documents if leader_documents and leader_documents.term else None
        # The jobs in the cluster's store are the leader's alone.
        jobs = [job for job in jobs if store_documents or not job.leaders_record]
        handed_over = set()  # to the new leader
        if not store_documents:
            handed_over = {name for name in protected_before if self._saved_in[name].documents.term}

        self._rules = assign_rules(policies, jobs)
        plan = _TaskPlan(schedules={name: {} for name in protected_before - handed_over})
        self._plan_jobs(plan, jobs, store_documents, now, note_problem)
        if leader_documents and policies.prune:
            # A leader also prunes for the jobs of other runners, which may have any policy.
            rules_in_use = rules_of(policies) if store_documents else self._rules
            self._plan_prune(plan, rules_in_use, store_documents or local_documents, now)
        self._apply_plan(plan, protected_before, now, note_problem)
        for name in sorted(protected_before - self.protected_jobs() - handed_over):
            self._log(f"{name}: no longer protected; the job is down, or no policy selects it")
        self._forget_unused_jobs()

    def _plan_jobs(
        self,
        plan: _TaskPlan,
        jobs: Sequence[RunningJob],
        store_documents: PolicyStateStorage | None,
        now: Instant,
        note_problem: Callable[[str], None],
    ) -> None:
        local_documents = self._local_store.documents
        selected = [job for job in jobs if job.id in self._rules]
        unread = [job.id for job in selected if job.leaders_record and job.id not in self.job_states]
        with (store_documents or local_documents).reading_ahead(SCHEDULES, unread):
            for job in selected:
                documents = store_documents if store_documents and job.leaders_record else local_documents
                self._plan_job(plan, job, documents, now, note_problem)

    def _plan_job(
        self,
        plan: _TaskPlan,
        job: RunningJob,
        documents: PolicyStateStorage,
        now: Instant,
        note_problem: Callable[[str], None],
    ) -> None:
        rules = self._rules[job.id]
        obstacles = obstacles_of_kind(job, rules) + same_step_obstacles(job, rules)
        plan.obstacles[job.id] = obstacles
        for obstacle in obstacles:
            note_problem(f"{job.id}: warning: {obstacle}")
        with isolate_job_errors(job.id, note_problem):
            self._load_state(job.id, documents, now)
            for obstacle in obstacles:
                if self._healer and obstacle not in self.job_states[job.id].stats.obstacles:
                    self._healer.pods.report_obstacle(job, f"{job.id}: {obstacle}")
            tasks = self._update_state_and_schedule(job, rules, now)
            plan.schedules[job.id] = schedule_summary(rules, tasks[PolicyTask.TAKE].timing)
            for task, scheduled in tasks.items():
                plan.jobs[task][job.id] = scheduled

    def _update_state_and_schedule(
        self, job: RunningJob, rules: JobRules, now: Instant
    ) -> dict[PolicyTask, ScheduledJob]:
        """Return the schedule of each task that a job needs, and update the job's state from this poll."""
        job_state = self.job_states[job.id].for_owner(job.owner)
        self.job_states[job.id] = job_state
        stats = job_state.stats
        healer = self._healer
        stats.policy = rules.policy
        job_state.refusals = job.refusals
        if not job.from_caches:
            stats.begun_at = round(now.wall_at(job.begun))
        take = ScheduledJob(
            job.id, job.incarnation, job.begun, job_timing(rules, job, stats.measured()), job.limit
        )
        # A policy whose takes stop the job gets no extra takes.
        healed_at = healer.healed_at(job) if healer and not rules.stop else None
        take = replace(take, unskippable_step=job.unskippable_step and not rules.stop)
        futile_pauses = stats.futile_pauses if job.is_unchanged else 0
        grace = grace_of(rules, job)
        tasks = {PolicyTask.TAKE: replace(take, healed=healed_at, grace=grace, futile_pauses=futile_pauses)}
        for task, config in ((PolicyTask.VERIFY, rules.verify), (PolicyTask.DRILL, rules.drill)):
            if config and not rules.paused:
                tasks[task] = replace(take, timing=JobTiming(every=config.every.total_seconds()))
        return tasks

    def _plan_prune(
        self, plan: _TaskPlan, rules_in_use: dict[str, JobRules], documents: PolicyStateStorage, now: Instant
    ) -> None:
        """Plan an hourly prune, if any policy deletes snapshots."""
        with_retention = [rules for rules in rules_in_use.values() if rules.retention]
        if with_retention:
            self._load_state(REPOSITORY, documents, now)
            self._rules[REPOSITORY] = with_retention[0]
            hourly = JobTiming(every=PRUNE_INTERVAL.total_seconds(), start_after=0.0)
            plan.jobs[PolicyTask.PRUNE][REPOSITORY] = ScheduledJob(
                REPOSITORY, incarnation=0, begun=0.0, timing=hourly
            )

    def _apply_plan(
        self, plan: _TaskPlan, protected_before: set[str], now: Instant, note_problem: Callable[[str], None]
    ) -> None:
        """Fill the queues, and save the schedules that have changed."""
        for task, table in self.tables.items():
            last_runs = {
                job: job_state.last_runs[task]
                for job, job_state in self.job_states.items()
                if task in job_state.last_runs
            }
            table.set_jobs(plan.jobs[task], last_runs, now, note_problem)
        newly_protected = self.protected_jobs() - protected_before
        for name in sorted(newly_protected):
            self._log(f"{name}: protected by policy {self._rules[name].policy}")
        for name, schedule in plan.schedules.items():
            stats = self.job_states[name].stats
            obstacles = plan.obstacles.get(name, [])
            has_changed = stats.schedule != schedule or stats.obstacles != obstacles
            if name in newly_protected or has_changed:
                stats.former_schedule = {} if schedule else stats.schedule
                stats.schedule = schedule
                stats.obstacles = obstacles
                self._changed[name] = None
        self.save_changed(now)

    @property
    def has_changes(self) -> bool:
        return bool(self._changed)

    def save_changed(self, now: Instant) -> None:
        """Save some of the schedules that have changed."""
        for name in list(islice(self._changed, _SAVES_AT_ONCE)):
            self.save(name, now)

    def _forget_unused_jobs(self) -> None:
        used = {job for table in self.tables.values() for job in (*table.jobs, *table.running)}
        used.update(self._changed)
        self.job_states = {job: job_state for job, job_state in self.job_states.items() if job in used}
        self._saved_in = {job: self._saved_in[job] for job in self.job_states}

    def notice_pods(self, jobs: Sequence[RunningJob], now: Instant) -> None:
        """Take a job once when its pod is evicted, and once when its node is cordoned."""
        notices: set[tuple[str, int, str]] = set()
        for job in jobs:
            if job.id not in self.tables[PolicyTask.TAKE].jobs:
                continue
            rules = self._rules[job.id]
            if not rules.paused:
                notices.update(
                    (job.id, job.incarnation, trigger) for trigger in job.notices & rules.pod_triggers
                )

        for name, _, trigger in sorted(notices - self._pod_notices):
            self._log(f"notice: taking {name} ({trigger})")
            self.tables[PolicyTask.TAKE].take_now(name, now)
        self._pod_notices = notices

    def _load_state(self, job: str, documents: PolicyStateStorage, now: Instant) -> None:
        if job not in self.job_states or self._saved_in[job].documents is not documents:
            self._saved_in[job] = StateStore(documents, self._local_store.boot)
            self.job_states[job] = self._saved_in[job].load(job, now)

    def save(self, job: str, now: Instant) -> bool:
        """Save a job's state if that is possible. Return False if another runner serves the job by now."""
        self._changed.pop(job, None)
        job_state = self.job_states[job]
        for task, table in self.tables.items():
            last_run = table.last_runs.get(job)
            if last_run:
                job_state.last_runs[task] = last_run
        try:
            with dropping(ClusterStoreUnreachableError):  # the election logs it
                self._saved_in[job].save(job, job_state, now)
        except NotLeaderError as error:
            log_dropped(error)
            return False
        except (CwError, OSError) as error:
            self._log(f"{job}: its history can't be saved: {error}")
        return True
