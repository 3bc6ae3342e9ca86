"""The policy runner: the main loop of `policy run`, which starts each job's takes, verifications and drills
when they are due.

Every few seconds it polls the jobs and the policy file, starts due work as asyncio tasks, and sleeps. It
saves its state before and after each piece of work, so a new runner can take over however this one exits.

A poll matches the running jobs to their policies (`_update_timetables`), and fills one `Timetable` for each
kind of task. `_start_due` starts what is due in those. A prune is planned under the mock job id `REPOSITORY`.

With a cluster store, the runners elect a leader (see `election.py`). Each runner serves its own machine's
jobs, and saves their state in the state directory. The leader also prunes, and serves the jobs
whose state is in the cluster store. `documents` stands for either place. Only the leader's documents in the
cluster store have a `term`, the token of its leadership.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.unexpected_errors import log_failure_of_task, log_unexpected
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.parser import read_policy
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
from cw_snapshot.coordinator.policy.election import Election
from cw_snapshot.coordinator.policy.healing.healer import Healer
from cw_snapshot.coordinator.policy.jobs.documents import PolicyStateStorage
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.policy.jobs.obstacles import Obstacle, obstacles_of_kind, same_step_obstacles
from cw_snapshot.coordinator.policy.jobs.starts import save_selectors
from cw_snapshot.coordinator.policy.jobs.state import REPOSITORY, PolicyJobState, PolicyTask, StateStore
from cw_snapshot.coordinator.policy.kubernetes.fleet import KubernetesFleet
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import URGENT_REASONS, JobTiming, RunOutcome, ScheduledJob
from cw_snapshot.coordinator.policy.slurm.fleet import SlurmFleet
from cw_snapshot.coordinator.policy.tasks import TaskExecutor
from cw_snapshot.coordinator.policy.timetable import StartedRun, Timetable
from cw_snapshot.coordinator.records.directory import flocked, make_private_dir
from cw_snapshot.coordinator.records.leader import NotLeaderError
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.errors import CwError, ExitCode

POLL_INTERVAL = timedelta(seconds=5)
"""How often the policy runner lists the running jobs and checks whether the policy file has changed."""
PRUNE_INTERVAL = timedelta(hours=1)
"""The interval between prunes of the repository. Each frees the unused data that was marked for deletion at
least the policy file's `free_after` ago.
"""
_POLL_CPU_DIVISOR = 100
"""The least ratio of the wait between two polls of the jobs to the CPU time of one poll. 100 keeps polling
within 1% of a core, however many jobs there are.
"""
_LAST_TAKE = "last take"
"""The name of the asyncio tasks that take a job before its node is preempted or its time limit ends. When the
runner shuts down, it cancels other tasks and lets those with this name finish.
"""
_LATE = 60.0
"""How many seconds late a take may start before the runner warns that too many are due at once."""
_CHECK_CONCURRENCY = 1
"""How many snapshot verifications may run at once, and likewise how many drills."""


class PolicyRunsError(CwError):
    """A policy runner is already using the state directory {state_dir}.

    Fix: use one runner for all policies. To make the existing runner reread its policy file, run `systemctl
    reload cw-snapshot-policy`. To start a new runner, stop the existing runner first.
    """

    code = "policy-runs"
    exit_code = ExitCode.REFUSED


@contextmanager
def runner_lock(state_dir: Path) -> Iterator[None]:
    """Hold the lock that allows only one policy runner for each state directory.

    :raises PolicyRunsError: another runner holds it.
    """
    path = make_private_dir(state_dir / "policy") / "lock"
    with ExitStack() as held:
        try:
            held.enter_context(flocked(path, fcntl.LOCK_EX | fcntl.LOCK_NB, os.O_RDWR | os.O_CREAT))
        except BlockingIOError as error:
            raise PolicyRunsError(state_dir=state_dir) from error
        yield


def runner_is_active(state_dir: Path) -> bool:
    """Return whether a policy runner is using this state directory."""
    try:
        with runner_lock(state_dir):
            return False
    except PolicyRunsError:
        return True


@dataclass(slots=True)
class RunnerDeps:
    """What the policy runner gets from its caller: the functions and objects that list jobs, run commands,
    save state, log and tell the time. Tests and benchmarks replace them.
    """

    find_jobs: Callable[[Instant, Callable[[str], None]], list[RunningJob]]
    """A function that lists the running jobs. It passes the error of any one job to the callback that it is
    given.
    """
    executor: Callable[[PolicyDocument], TaskExecutor]
    state_store: StateStore
    log: Callable[[str], None]
    metrics: Callable[[dict[str, PolicyJobState], set[str]], None] = lambda *_: None
    """A function that updates the Prometheus metrics after each poll. It gets each job's saved state, and the
    ids of the jobs that a policy selects.
    """
    now: Callable[[], Instant] = Instant.now
    poll_interval: timedelta = POLL_INTERVAL
    healer: Healer | None = None
    """Recovers and migrates jobs, in loops of its own."""
    election: Election | None = None
    fleets: Sequence[SlurmFleet | KubernetesFleet] = ()
    """The loops that protect a scheduler's jobs which know nothing of cw-snapshot."""
    background_cpu: Callable[[], float] = float
    """Returns the CPU seconds so far of threads that do no part of a poll, and so must not delay the next."""


@dataclass(slots=True)
class _TaskPlan:
    """The tasks that one poll of the running jobs has planned, by job id."""

    schedules: dict[str, ScheduleSummary]
    """What the status page shows; empty for a job that is no longer protected."""
    jobs: dict[PolicyTask, dict[str, ScheduledJob]] = field(
        default_factory=lambda: {task: {} for task in PolicyTask}
    )
    obstacles: dict[str, list[Obstacle]] = field(default_factory=dict)


@dataclass(slots=True)
class PolicyRunner:
    """The daemon that takes, verifies, drills, recovers and migrates jobs according to one policy file.

    :raises PolicyFileError, PolicyFileOpenError: the initial file is unusable. If a reload fails, the runner
        logs that and keeps the last good file.
    """

    path: Path
    deps: RunnerDeps

    # The policy file.
    _document: PolicyDocument = field(init=False)
    _stamp: tuple[int, int, int] | None = field(init=False)

    # The jobs and their planned work.
    _tables: dict[PolicyTask, Timetable] = field(init=False)
    _job_states: dict[str, PolicyJobState] = field(default_factory=dict)
    """By job id, when the job's takes, verifications and drills last ran, and their statistics. Holds the
    jobs that a policy selects, or for which one of these is in progress.
    """
    _saved_in: dict[str, StateStore] = field(default_factory=dict)
    """By job id, where that state was loaded from and is saved."""
    _rules: dict[str, JobRules] = field(default_factory=dict)
    _executor: TaskExecutor = field(init=False)

    # The main loop, and what signals have asked of it.
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _woken: asyncio.Event = field(default_factory=asyncio.Event)
    _polling: bool = False
    _next_poll: float = 0.0
    """When the runner next lists the running jobs and checks the policy file for changes, by
    `time.monotonic`; 0 until the first poll has ended.
    """
    _reload: bool = False
    _poll_requested: bool = False
    _ending: bool = False
    _begun: float = field(init=False)
    """When the runner started, on the monotonic clock."""

    # What one poll or take remembers for the next.
    _has_early_notice: bool = False
    """Whether a preemption notice arrived before the runner had first listed the running jobs. If so, it is
    handled as soon as that list is there.
    """
    _pod_notices: set[tuple[str, int, str]] = field(default_factory=set)
    """The pod evictions and node drains seen at the last poll, as (job, incarnation, trigger), so that each
    causes only one take.
    """
    _taking_since: dict[str, float] = field(default_factory=dict)
    """By job id, when its take in progress began, on the monotonic clock."""
    _selectors_saved: tuple[PolicyStateStorage, PolicyDocument] | None = None
    """Where and for which policy file the runner has last saved which jobs start with `--same-step`."""
    _takes_are_late: bool = False
    """Whether takes are starting late because too many are due at once."""
    _problems: list[str] = field(default_factory=list)
    """The error messages of the last poll of the jobs, kept so that the next poll does not log them again."""

    def __post_init__(self) -> None:
        self._stamp = _file_stamp(self.path)
        self._document = read_policy(self.path, obeyed=True)
        self._executor = self.deps.executor(self._document)
        self._tables = {task: Timetable(_CHECK_CONCURRENCY) for task in PolicyTask}
        self._tables[PolicyTask.TAKE].parallel = self._document.parallel
        self.deps.state_store.documents.delete_old()
        self._begun = self.deps.now().ticks

    @property
    def _has_polled(self) -> bool:
        return self._next_poll != 0

    def _protected_jobs(self) -> set[str]:
        """Return the ids of the running jobs that a policy selects."""
        return set(self._tables[PolicyTask.TAKE].jobs)

    async def run(self) -> None:
        """Apply the policies until SIGTERM or SIGINT. Then abort the takes in progress, which resumes their
        jobs.

        Takes that a preemption notice started are allowed to finish, unless a second signal arrives: the same
        preemption may be what shuts the runner down.
        """
        loop = asyncio.get_running_loop()
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signal_number, self.shut_down)
        loop.add_signal_handler(signal.SIGHUP, self.reload)
        loop.add_signal_handler(signal.SIGUSR1, self.notice)
        if self.deps.healer:
            self._spawn(self.deps.healer.run(self._poll_soon))
        if self.deps.election:
            self._spawn(self.deps.election.run(self._on_election))
        for fleet in self.deps.fleets:
            self._spawn(fleet.run(self._poll_soon))
        try:
            while not self._ending:
                self._woken.clear()
                is_poll_due = self._reload or self._poll_requested or runtime.monotonic() >= self._next_poll
                if is_poll_due and not self._polling:
                    self._polling = True
                    self._poll_requested = False
                    self._spawn(self._poll())  # nodes may answer slowly; due work does not wait for them
                self._start_due()
                await self._sleep()
        finally:
            self._cancel_tasks(lambda task: task.get_name() != _LAST_TAKE)
            if self._tasks:
                await asyncio.wait(self._tasks)

    # -- what others ask for --------------------------------------------------------------------

    def shut_down(self) -> None:
        if self._ending:  # a second signal also aborts the takes before a preemption
            self._cancel_tasks(lambda _: True)
        self._ending = True
        self._woken.set()

    def reload(self) -> None:
        """Have the main loop read the policy file again. Takes and other tasks in progress are unaffected."""
        self._reload = True
        self._woken.set()

    def notice(self) -> None:
        """Handle a preemption notice for this node: make a take due at once for each job whose policy has the
        trigger `on_signal`.
        """
        self._has_early_notice = not self._has_polled
        if self._has_early_notice:
            return
        jobs_to_take = self._tables[PolicyTask.TAKE].notice(self.deps.now())
        follows = self.deps.election and not self.deps.election.leads
        why = "no policy of this machine's own jobs has" if follows else "no policy has"
        what = ", ".join(jobs_to_take) or f"no job; {why} the trigger on_signal"
        self.deps.log(f"notice: taking {what}")
        self._woken.set()

    # -- the loop ------------------------------------------------------------------------------

    def _poll_soon(self) -> None:
        self._poll_requested = True
        self._woken.set()

    def _on_election(self) -> None:
        self._poll_soon()
        if self.deps.healer:
            self.deps.healer.list_soon()

    def _cancel_tasks(self, which: Callable[[asyncio.Task[None]], bool]) -> None:
        for task in filter(which, self._tasks):
            task.cancel()

    def _spawn(self, coroutine: Coroutine[Any, Any, None], name: str | None = None) -> None:
        task = asyncio.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(log_failure_of_task)

    async def _poll(self) -> None:
        """Reload the policy file if it has changed, list the running jobs, and set the time of the
        next poll.
        """
        cpu_before = runtime.process_time() - self.deps.background_cpu()
        try:
            await self._poll_once()
        finally:
            cpu_seconds = runtime.process_time() - self.deps.background_cpu() - cpu_before
            least_wait = cpu_seconds * _POLL_CPU_DIVISOR
            interval = self.deps.poll_interval.total_seconds()
            if self.deps.healer and self.deps.healer.active:  # the healer's CPU time was counted too
                least_wait = min(least_wait, 3 * interval)
            self._next_poll = runtime.monotonic() + max(interval, least_wait)
            self._polling = False
            if self._has_early_notice:
                self.notice()
            self._woken.set()

    async def _poll_once(self) -> None:
        stamp = _file_stamp(self.path)
        if self._reload or stamp != self._stamp:
            self._reload = False
            self._stamp = stamp
            self._reload_policy()
        problems = list[str]()
        documents = self.deps.election.documents if self.deps.election else self.deps.state_store.documents
        try:
            if documents and self._selectors_saved != (documents, self._document):
                await asyncio.to_thread(save_selectors, documents, self._document)
                self._selectors_saved = documents, self._document
        except (CwError, OSError) as error:
            problems.append(f"the list of jobs that start with --same-step can't be saved: {error}")
        try:
            jobs = await asyncio.to_thread(self.deps.find_jobs, self.deps.now(), problems.append)
            self._update_timetables(jobs, self.deps.now(), problems.append)
            self._notice_pods(jobs)
            for fleet in self.deps.fleets:
                fleet.note_jobs(jobs, self._job_states)
        except Exception as error:
            log_unexpected(error)
            problems.append(f"jobs can't be listed: {error}")
        try:
            self.deps.metrics(self._job_states, self._protected_jobs())
        except Exception as error:
            log_unexpected(error)
            problems.append(f"metrics can't be written: {error}")
        for line in dict.fromkeys(problems):
            if line not in self._problems:  # not on every poll
                self.deps.log(line)
        self._problems = problems

    def _reload_policy(self) -> None:
        try:
            document = read_policy(self.path, obeyed=True)
            executor = self.deps.executor(document)
        except CwError as error:
            self.deps.log(f"{error}\nthe previous policies still apply")
            return
        self._document = document
        self._executor = executor
        self._tables[PolicyTask.TAKE].parallel = self._document.parallel
        self.deps.log(f"read {self.path}")

    def _update_timetables(
        self, jobs: Sequence[RunningJob], now: Instant, log: Callable[[str], None]
    ) -> None:
        """Match the running jobs to their policies, and update the queues of planned takes, verifications,
        drills and prunes.
        """
        protected_before = self._protected_jobs()
        local_documents = self.deps.state_store.documents
        leader_documents = self.deps.election.documents if self.deps.election else local_documents
        # Set only while this runner leads a cluster that has a store.
        store_documents = leader_documents if leader_documents and leader_documents.term else None
        # The jobs in the cluster's store are the leader's alone.
        jobs = [job for job in jobs if store_documents or not job.leaders_record]
        handed_over = set()  # to the new leader
        if not store_documents:
            handed_over = {name for name in protected_before if self._saved_in[name].documents.term}

        self._rules = assign_rules(self._document, jobs)
        plan = _TaskPlan(schedules={name: {} for name in protected_before - handed_over})
        for job in jobs:
            if job.id in self._rules:
                documents = store_documents if store_documents and job.leaders_record else local_documents
                self._plan_job(plan, job, documents, now, log)
        if leader_documents and self._document.prune:
            self._plan_prune(
                plan, store_documents or local_documents, now, for_all_runners=bool(store_documents)
            )
        self._apply_plan(plan, protected_before, now, log)
        for name in sorted(protected_before - self._protected_jobs() - handed_over):
            self.deps.log(f"{name}: no longer protected; the job is down, or no policy selects it")
        self._forget_unused_jobs()

    def _plan_job(
        self,
        plan: _TaskPlan,
        job: RunningJob,
        documents: PolicyStateStorage,
        now: Instant,
        log: Callable[[str], None],
    ) -> None:
        rules = self._rules[job.id]
        obstacles = obstacles_of_kind(job, rules) + same_step_obstacles(job, rules)
        plan.obstacles[job.id] = obstacles
        for obstacle in obstacles:
            log(f"{job.id}: warning: {obstacle}")
        with isolate_job_errors(job.id, log):
            self._load_state(job.id, documents, now)
            for obstacle in obstacles:
                if self.deps.healer and obstacle not in self._job_states[job.id].stats.obstacles:
                    self.deps.healer.pods.report_obstacle(job, f"{job.id}: {obstacle}")
            tasks = self._update_state_and_schedule(job, rules, now)
            plan.schedules[job.id] = schedule_summary(rules, tasks[PolicyTask.TAKE].timing)
            for task, scheduled in tasks.items():
                plan.jobs[task][job.id] = scheduled

    def _plan_prune(
        self, plan: _TaskPlan, documents: PolicyStateStorage, now: Instant, *, for_all_runners: bool
    ) -> None:
        """Plan an hourly prune, if any policy deletes snapshots."""
        rules_in_use = rules_of(self._document) if for_all_runners else self._rules
        with_retention = [rules for rules in rules_in_use.values() if rules.retention]
        if with_retention:
            # The prune is scheduled like a job whose id is `REPOSITORY`.
            self._load_state(REPOSITORY, documents, now)
            self._rules[REPOSITORY] = with_retention[0]
            hourly = JobTiming(every=PRUNE_INTERVAL.total_seconds(), start_after=0.0)
            plan.jobs[PolicyTask.PRUNE][REPOSITORY] = ScheduledJob(
                REPOSITORY, incarnation=0, begun=0.0, timing=hourly
            )

    def _apply_plan(
        self, plan: _TaskPlan, protected_before: set[str], now: Instant, log: Callable[[str], None]
    ) -> None:
        """Fill the queues, and save the schedules that have changed."""
        for task, table in self._tables.items():
            last_runs = {
                job: job_state.last_runs[task]
                for job, job_state in self._job_states.items()
                if task in job_state.last_runs
            }
            table.set_jobs(plan.jobs[task], last_runs, now, log)
        newly_protected = self._protected_jobs() - protected_before
        for name in sorted(newly_protected):
            self.deps.log(f"{name}: protected by policy {self._rules[name].policy}")
        for name, schedule in plan.schedules.items():
            stats = self._job_states[name].stats
            obstacles = plan.obstacles.get(name, [])
            has_changed = stats.schedule != schedule or stats.obstacles != obstacles
            if name in newly_protected or has_changed:
                stats.schedule = schedule
                stats.obstacles = obstacles
                self._save(name, now)

    def _forget_unused_jobs(self) -> None:
        used = {job for table in self._tables.values() for job in (*table.jobs, *table.running)}
        self._job_states = {job: job_state for job, job_state in self._job_states.items() if job in used}
        self._saved_in = {job: self._saved_in[job] for job in self._job_states}

    def _update_state_and_schedule(
        self, job: RunningJob, rules: JobRules, now: Instant
    ) -> dict[PolicyTask, ScheduledJob]:
        """Return the schedule of each task that a job needs, and update the job's state from this poll."""
        job_state = self._job_states[job.id].for_owner(job.owner)
        self._job_states[job.id] = job_state
        stats = job_state.stats
        healer = self.deps.healer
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
        tasks = {PolicyTask.TAKE: replace(take, healed=healed_at, grace=grace_of(rules, job))}
        for task, config in ((PolicyTask.VERIFY, rules.verify), (PolicyTask.DRILL, rules.drill)):
            if config and not rules.paused:
                tasks[task] = replace(take, timing=JobTiming(every=config.every.total_seconds()))
        return tasks

    def _notice_pods(self, jobs: Sequence[RunningJob]) -> None:
        """Take a job once when its pod is evicted, and once when its node is cordoned."""
        notices: set[tuple[str, int, str]] = set()
        for job in jobs:
            if job.id not in self._tables[PolicyTask.TAKE].jobs:
                continue
            rules = self._rules[job.id]
            if not rules.paused:
                notices.update(
                    (job.id, job.incarnation, trigger) for trigger in job.notices & rules.pod_triggers
                )

        for name, _, trigger in sorted(notices - self._pod_notices):
            self.deps.log(f"notice: taking {name} ({trigger})")
            self._tables[PolicyTask.TAKE].take_now(name, self.deps.now())
        self._pod_notices = notices

    def _load_state(self, job: str, documents: PolicyStateStorage, now: Instant) -> None:
        if job not in self._job_states or self._saved_in[job].documents is not documents:
            self._saved_in[job] = StateStore(documents, self.deps.state_store.boot)
            self._job_states[job] = self._saved_in[job].load(job, now)

    def _start_due(self) -> None:
        now = self.deps.now()
        for task, table in self._tables.items():
            for start in table.start_due(now):
                if task is PolicyTask.TAKE:
                    self._warn_if_queueing(start, now)
                # Save first, so that the next runner repeats the task if this one dies.
                is_still_ours = self._save(start.job, now)
                if not is_still_ours:
                    table.finish_run(start.job, RunOutcome.GONE, now)
                    continue
                task_name = _LAST_TAKE if start.why in URGENT_REASONS else None
                rules = replace(self._rules[start.job], term=self._saved_in[start.job].documents.term)
                if task is PolicyTask.TAKE:
                    self._taking_since[start.job] = now.ticks
                elif task is PolicyTask.PRUNE:
                    rules = replace(rules, free_after=rules.free_after + self._longest_take(now))
                self._spawn(self._run_task(task, start, rules), task_name)

    def _longest_take(self, now: Instant) -> timedelta:
        """Return the full hours for which the oldest take in progress has run. A prune waits that much
        longer, so that it does not mark for deletion what the take has stored so far.
        """
        seconds = now.ticks - min(self._taking_since.values(), default=now.ticks)
        return timedelta(hours=timedelta(seconds=seconds) // timedelta(hours=1))

    def _warn_if_queueing(self, start: StartedRun, now: Instant) -> None:
        late = min(start.late, now.ticks - self._begun)  # the time before this runner's start does not count
        if late > _LATE and not self._takes_are_late:
            self.deps.log(
                f"{start.job} is taken {late:.0f} s late: at most {self._document.parallel} takes run at "
                "once; raise `parallel`, or the intervals"
            )
        self._takes_are_late = late > _LATE

    async def _run_task(self, task: PolicyTask, start: StartedRun, rules: JobRules) -> None:
        stats = self._job_states[start.job].stats
        outcome = RunOutcome.FAILED
        healer = self.deps.healer
        can_wait = task is PolicyTask.TAKE and start.why not in URGENT_REASONS
        try:
            yields_to_healing = can_wait and healer and healer.defers_takes(start.job)
            if yields_to_healing:
                outcome = RunOutcome.BUSY
            else:
                outcome = await self._executor.execute(task, start.job, rules, start.why, stats)
        except Exception as error:  # a defect in the handling of one job must not hold up the others
            log_unexpected(error)
            self.deps.log(f"{start.job}: {type(error).__name__}: {error}")
            stats.record_failure(task.value, "internal", str(error))
        now = self.deps.now()
        if task is PolicyTask.TAKE:
            self._taking_since.pop(start.job, None)
        self._tables[task].finish_run(start.job, outcome, now)
        self._save(start.job, now)
        self._woken.set()

    def _save(self, job: str, now: Instant) -> bool:
        """Save a job's state if that is possible. Return False if another runner serves the job by now."""
        job_state = self._job_states[job]
        for task, table in self._tables.items():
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
            self.deps.log(f"{job}: its history can't be saved: {error}")
        return True

    async def _sleep(self) -> None:
        """Sleep until a take or other task is due or ends, or it is time to poll the jobs."""
        now = self.deps.now()
        wakeups = [table.next_wakeup() for table in self._tables.values()]
        waits = [ticks - now.ticks for ticks in wakeups if ticks is not None]
        if not self._polling:
            waits.append(self._next_poll - runtime.monotonic())
        with dropping(TimeoutError):
            await asyncio.wait_for(self._woken.wait(), max(0.0, min(waits)) if waits else None)


def _file_stamp(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes whenever the file does."""
    try:
        status = path.stat()
    except OSError as error:
        log_dropped(error)
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
