"""The runner: a thin loop around the timetables that runs until it is signalled to stop.

Every few seconds it polls the jobs and the policy file, starts due work as tasks, and sleeps. It saves its
state before and after each run, so a successor can take over however it exits.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.parser import read_policy
from cw_snapshot.coordinator.policy.config.rules import Job, Rules, assign, grace_of, shown_schedule, timing
from cw_snapshot.coordinator.policy.healing.healer import Healer
from cw_snapshot.coordinator.policy.jobs.isolation import failing_alone
from cw_snapshot.coordinator.policy.jobs.state import REPOSITORY, JobMemory, Memory, Task
from cw_snapshot.coordinator.policy.schedule.clocks import Now
from cw_snapshot.coordinator.policy.schedule.due import BEFORE_THE_END, Outcome, Timing, Watched
from cw_snapshot.coordinator.policy.tasks import Work
from cw_snapshot.coordinator.policy.timetable import Start, Timetable
from cw_snapshot.coordinator.state import make_private
from cw_snapshot.errors import CwError, ExitCode

LOOK = timedelta(seconds=5)
"""The polling interval for the jobs and the policy file."""
PRUNE = timedelta(hours=25)
"""The interval between prunes. Each reads what all snapshots need and frees what the previous one
condemned, which gives a grace period of a day."""
_LOOKING = 100
"""Polling uses at most 1/N of a core, however many jobs there are."""
_LAST_TAKE = "last take"
"""Name of tasks that take a job before its node is preempted."""
_LATE = 60.0
"""Seconds of delay after which the runner warns that takes are queueing."""
_CHORES = 1
"""The concurrency limit for verifications, and for drills."""


class PolicyRunsError(CwError):
    """A policy runner is already using the state directory {state_dir}.

    Fix: one is enough for all policies; stop the other one, or run `systemctl reload cw-snapshot-policy` to
    make it read its file again.
    """

    code = "policy-runs"
    exit_code = ExitCode.REFUSED


@contextmanager
def only_runner(state_dir: Path) -> Iterator[None]:
    """Be the only runner of a state directory.

    :raises PolicyRunsError: there is another.
    """
    path = make_private(state_dir / "policy") / "lock"
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise PolicyRunsError(state_dir=state_dir) from error
        yield
    finally:
        os.close(fd)


def runner_works(state_dir: Path) -> bool:
    """Whether a runner is active."""
    try:
        with only_runner(state_dir):
            return False
    except PolicyRunsError:
        return True


@dataclass(slots=True)
class Surroundings:
    """The runner's dependencies; tests and benchmarks replace them."""

    find_jobs: Callable[[Now, Callable[[str], None]], list[Job]]
    """Takes a callback to which it reports problems with individual jobs."""
    work: Callable[[PolicyDocument], Work]
    memory: Memory
    tell: Callable[[str], None]
    metrics: Callable[[dict[str, JobMemory], set[str]], None] = lambda *_: None
    """Receives each job's results, and which jobs are watched."""
    now: Callable[[], Now] = Now.read
    look: timedelta = LOOK
    healer: Healer | None = None


@dataclass(slots=True)
class Runner:
    """Protects jobs according to one policy file.

    :raises PolicyFileError, PolicyFileOpenError: the initial file is unusable. If a reload fails, the runner
        logs that and keeps the last good file.
    """

    path: Path
    around: Surroundings
    _document: PolicyDocument = field(init=False)
    _stamp: tuple[int, int, int] | None = field(init=False)
    _tables: dict[Task, Timetable] = field(init=False)
    _memories: dict[str, JobMemory] = field(default_factory=dict)
    """For jobs that are watched or have a run in progress."""
    _rules: dict[str, Rules] = field(default_factory=dict)
    _work: Work = field(init=False)
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _woken: asyncio.Event = field(default_factory=asyncio.Event)
    _looking: bool = False
    _next_look: float = 0.0
    """On the monotonic clock."""
    _reload: bool = False
    _outdated: bool = False
    _ending: bool = False
    _begun: float = field(init=False)
    """Ticks."""
    _noticed: bool = False
    """A notice came before the first poll."""
    _pod_notices: set[tuple[str, int, str]] = field(default_factory=set)
    """Job, incarnation and trigger of those that held at the last poll."""
    _crowded: bool = False
    """Takes are queueing."""
    _wrong: list[str] = field(default_factory=list)
    """The problems that the last poll reported."""

    def __post_init__(self) -> None:
        self._stamp = _stamp(self.path)
        self._document = read_policy(self.path, obeyed=True)
        self._work = self.around.work(self._document)
        self._tables = {task: Timetable(_CHORES) for task in Task}
        self._tables[Task.TAKE].parallel = self._document.parallel
        self.around.memory.forget_old()
        self._begun = self.around.now().ticks

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT, then abort running takes, which resumes their jobs.

        Preemption takes may finish unless a second signal arrives: the preemption may be what shuts us down.
        """
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self.end)
        loop.add_signal_handler(signal.SIGHUP, self.reload)
        loop.add_signal_handler(signal.SIGUSR1, self.notice)
        if self.around.healer:
            self._begin(self.around.healer.run(self._look_soon))
        try:
            while not self._ending:
                self._woken.clear()
                wanted = self._reload or self._outdated or time.monotonic() >= self._next_look
                if wanted and not self._looking:
                    self._looking, self._outdated = True, False
                    self._begin(self._look())  # nodes may answer slowly; due work does not wait for them
                self._start_due()
                await self._sleep()
        finally:
            self._give_up(lambda task: task.get_name() != _LAST_TAKE)
            if self._tasks:
                await asyncio.wait(self._tasks)

    # -- what others ask for --------------------------------------------------------------------

    def end(self) -> None:
        if self._ending:
            self._give_up(lambda _: True)
        self._ending = True
        self._woken.set()

    def reload(self) -> None:
        """Reload the policy file. Runs in progress are unaffected."""
        self._reload = True
        self._woken.set()

    def notice(self) -> None:
        """Handle a preemption notice for this node."""
        self._noticed = self._next_look == 0  # the jobs are not known yet
        if self._noticed:
            return
        told = self._tables[Task.TAKE].notice(self.around.now())
        self.around.tell(f"notice: taking {', '.join(told) or 'no job; no policy has the trigger on_signal'}")
        self._woken.set()

    # -- the loop ------------------------------------------------------------------------------

    def _look_soon(self) -> None:
        self._outdated = True
        self._woken.set()

    def _give_up(self, which: Callable[[asyncio.Task[None]], bool]) -> None:
        for task in filter(which, self._tasks):
            task.cancel()

    def _begin(self, work: Coroutine[Any, Any, None], name: str | None = None) -> None:
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _look(self) -> None:
        """Poll the policy file and the jobs."""
        begun = time.process_time()
        try:
            await self._look_once()
        finally:
            spent = (time.process_time() - begun) * _LOOKING
            if self.around.healer and self.around.healer.active:  # its CPU time was counted too
                spent = min(spent, 3 * self.around.look.total_seconds())
            self._next_look = time.monotonic() + max(self.around.look.total_seconds(), spent)
            self._looking = False
            if self._noticed:
                self.notice()
            self._woken.set()

    async def _look_once(self) -> None:
        stamp = _stamp(self.path)
        if self._reload or stamp != self._stamp:
            self._reload, self._stamp = False, stamp
            self._read_again()
        wrong = list[str]()
        try:
            jobs = await asyncio.to_thread(self.around.find_jobs, self.around.now(), wrong.append)
            self._watch(jobs, self.around.now(), wrong.append)
            self._notice_pods(jobs)
        except Exception as error:
            wrong.append(f"jobs can't be listed: {error}")
        try:
            self.around.metrics(self._memories, set(self._tables[Task.TAKE].jobs))
        except Exception as error:
            wrong.append(f"metrics can't be written: {error}")
        for line in dict.fromkeys(wrong):
            if line not in self._wrong:  # not on every poll
                self.around.tell(line)
        self._wrong = wrong

    def _read_again(self) -> None:
        try:
            document = read_policy(self.path, obeyed=True)
            work = self.around.work(document)
        except CwError as error:
            self.around.tell(f"{error}\nthe previous policies still apply")
            return
        self._document, self._work = document, work
        self._tables[Task.TAKE].parallel = self._document.parallel
        self.around.tell(f"read {self.path}")

    def _watch(self, jobs: Sequence[Job], now: Now, tell: Callable[[str], None]) -> None:
        """Pass the running jobs and their policies to the timetables."""
        before = set(self._tables[Task.TAKE].jobs)
        self._rules = assign(self._document, jobs)
        watched: dict[Task, dict[str, Watched]] = {task: {} for task in Task}
        schedules: dict[str, dict[str, Any]] = {name: {} for name in before}
        for job in jobs:
            if rules := self._rules.get(job.id):
                with failing_alone(job.id, tell):
                    tasks = self._tasks_of(job, rules, now)
                    schedules[job.id] = shown_schedule(rules, tasks[Task.TAKE].timing)
                    for task, one in tasks.items():
                        watched[task][job.id] = one
        if self._document.prune and (keeping := [r for r in self._rules.values() if r.retention]):
            self._remember(REPOSITORY, now)
            self._rules[REPOSITORY] = keeping[0]
            daily = Timing(every=PRUNE.total_seconds(), start_after=0.0)
            watched[Task.PRUNE][REPOSITORY] = Watched(REPOSITORY, 0, 0.0, daily)
        for task, table in self._tables.items():
            pasts = {job: m.pasts[task] for job, m in self._memories.items() if task in m.pasts}
            table.watch(watched[task], pasts, now, tell)
        after = set(self._tables[Task.TAKE].jobs)
        for name in sorted(after - before):
            self.around.tell(f"{name}: protected by policy {self._rules[name].policy}")
        for name, schedule in schedules.items():
            story = self._memories[name].story
            if (name in after and name not in before) or story.schedule != schedule:
                story.schedule = schedule
                self._save(name, now)
        for name in sorted(before - after):
            self.around.tell(f"{name}: no longer protected; it is down, or no policy selects it")
        used = {job for table in self._tables.values() for job in (*table.jobs, *table.running)}
        self._memories = {job: memory for job, memory in self._memories.items() if job in used}

    def _tasks_of(self, job: Job, rules: Rules, now: Now) -> dict[Task, Watched]:
        memory = self._memories[job.id] = self._remember(job.id, now).of(job.owner)
        story, healer = memory.story, self.around.healer
        story.policy = rules.policy
        if not job.from_caches:
            story.begun_at = round(now.wall_at(job.begun))
        take = Watched(job.id, job.incarnation, job.begun, timing(rules, job, story.measured()), job.limit)
        healed = healer.healed_at(job) if healer and not rules.stop else None
        tasks = {Task.TAKE: replace(take, healed=healed, grace=grace_of(rules, job))}
        for task, wanted in ((Task.VERIFY, rules.verify), (Task.DRILL, rules.drill)):
            if wanted and not rules.paused:
                tasks[task] = replace(take, timing=Timing(every=wanted.every.total_seconds()))
        return tasks

    def _notice_pods(self, jobs: Sequence[Job]) -> None:
        """Take a job once when its pod is evicted, and once when its node is cordoned."""
        notices = {
            (job.id, job.incarnation, trigger)
            for job in jobs
            if job.id in self._tables[Task.TAKE].jobs and not (rules := self._rules[job.id]).paused
            for trigger in job.notices & rules.pod_triggers
        }
        for name, _, trigger in sorted(notices - self._pod_notices):
            self.around.tell(f"notice: taking {name} ({trigger})")
            self._tables[Task.TAKE].hurry(name, self.around.now())
        self._pod_notices = notices

    def _remember(self, job: str, now: Now) -> JobMemory:
        if job not in self._memories:
            self._memories[job] = self.around.memory.of(job, now)
        return self._memories[job]

    def _start_due(self) -> None:
        now = self.around.now()
        for task, table in self._tables.items():
            for start in table.start_due(now):
                if task is Task.TAKE:
                    self._notice_crowd(start, now)
                self._save(start.job, now)  # before anything happens
                last = _LAST_TAKE if start.why in BEFORE_THE_END else None
                self._begin(self._do(task, start, self._rules[start.job]), last)

    def _notice_crowd(self, start: Start, now: Now) -> None:
        late = min(start.late, now.ticks - self._begun)  # earlier misses are not queueing
        if late > _LATE and not self._crowded:
            self.around.tell(
                f"{start.job} is taken {late:.0f} s late: at most {self._document.parallel} takes run at "
                "once; raise `parallel`, or the intervals"
            )
        self._crowded = late > _LATE

    async def _do(self, task: Task, start: Start, rules: Rules) -> None:
        story, outcome = self._memories[start.job].story, Outcome.FAILED
        healer, can_wait = self.around.healer, task is Task.TAKE and start.why not in BEFORE_THE_END
        try:
            if can_wait and healer and healer.holds_takes(start.job):
                outcome = Outcome.BUSY
            else:
                outcome = await self._work.do(task, start.job, rules, start.why, story)
        except Exception as error:  # a defect in the handling of one job must not hold up the others
            self.around.tell(f"{start.job}: {type(error).__name__}: {error}")
            story.failure(task.value, "internal", str(error))
        now = self.around.now()
        self._tables[task].ended(start.job, outcome, now)
        self._save(start.job, now)
        self._woken.set()

    def _save(self, job: str, now: Now) -> None:
        memory = self._memories[job]
        for task, table in self._tables.items():
            if past := table.pasts.get(job):
                memory.pasts[task] = past
        try:
            self.around.memory.save(job, memory, now)
        except (CwError, OSError) as error:
            self.around.tell(f"{job}: its history can't be saved: {error}")

    async def _sleep(self) -> None:
        """Sleep until a run is due, a run ends, or it is time to poll."""
        now = self.around.now()
        wakes = [t for table in self._tables.values() if (t := table.wakes()) is not None]
        waits = [ticks - now.ticks for ticks in wakes]
        if not self._looking:
            waits.append(self._next_look - time.monotonic())
        with suppress(TimeoutError):
            await asyncio.wait_for(self._woken.wait(), max(0.0, min(waits)) if waits else None)


def _stamp(path: Path) -> tuple[int, int, int] | None:
    """A value that changes whenever the file does."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino
