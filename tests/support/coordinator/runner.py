"""What `test_runner.py` shares with other tests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import JobRules, RunningJob
from cw_snapshot.coordinator.policy.election import Election
from cw_snapshot.coordinator.policy.jobs.state import JobStats, PolicyTask, StateStore
from cw_snapshot.coordinator.policy.runner import PolicyRunner, RunnerDeps
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import RunOutcome, RunReason
from cw_snapshot.coordinator.policy.tasks import TaskExecutor
from cw_snapshot.errors import UsageError

POLICY = """\
version: 1
policies:
  - name: all
    selector: {job_id: "*"}
    schedule: {every: 1d, start_after: 0}
    triggers: [on_signal]
"""


@dataclass
class World(TaskExecutor):
    """Jobs that are said to run, and work that ends when the test says so, or at once."""

    folder: Path
    jobs: list[RunningJob] = field(default_factory=list)
    holds: set[str] = field(default_factory=set)
    """Jobs whose takes go on."""
    breaks: set[str] = field(default_factory=set)
    begun: list[tuple[str, str]] = field(default_factory=list)
    given_up: list[str] = field(default_factory=list)
    told: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    """What stands in the way of finding jobs."""
    looks: int = 0
    graces: list[timedelta] = field(default_factory=list)
    terms: dict[str, str] = field(default_factory=dict)
    election: Election | None = None

    def __post_init__(self) -> None:
        self.file = self.folder / "policy.yaml"
        self.file.write_text(POLICY)

    def job(self, name: str, incarnation: int = 0) -> None:
        self.jobs = [job for job in self.jobs if job.id != name]
        self.jobs.append(RunningJob(name, incarnation, 0.0))

    async def execute(
        self, task: PolicyTask, job: str, rules: JobRules, why: RunReason, stats: JobStats
    ) -> RunOutcome:
        self.begun.append((job, why.value))
        self.terms[job] = rules.term
        if task is PolicyTask.PRUNE:
            self.graces.append(rules.free_after)
        if job in self.breaks:
            raise RuntimeError("a defect")
        try:
            while job in self.holds:
                await asyncio.sleep(0.005)
        except asyncio.CancelledError:
            self.given_up.append(job)
            raise
        stats.record_take("S", 1.0, 0.1, 2.0)
        return RunOutcome.GOOD

    def find(self, now: Instant, log: Callable[[str], None]) -> list[RunningJob]:
        self.looks += 1
        for line in self.wrong:
            log(line)
        return [*self.jobs]

    def executor(self, document: PolicyDocument) -> TaskExecutor:
        if document.parallel == 7:
            raise UsageError(what="there is no store")
        return self

    def runner(self) -> PolicyRunner:
        store = StateStore(self.folder, "this boot")
        deps = RunnerDeps(
            self.find, self.executor, store, self.told.append, poll_interval=timedelta(milliseconds=20)
        )
        deps.election = self.election
        # Or 0.3 s of this process's CPU time during one poll would put off the next for 30 s.
        deps.background_cpu = time.process_time
        return PolicyRunner(self.file, deps)

    async def until(self, condition: Callable[[], Any]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                await asyncio.sleep(0.005)

    def run(self, test: Callable[[PolicyRunner], Coroutine[Any, Any, None]]) -> None:
        """Run a runner, and a test beside it."""

        async def both() -> None:
            runner = self.runner()
            running = asyncio.create_task(runner.run())
            try:
                await test(runner)
            finally:
                runner.shut_down()
                await running

        asyncio.run(both())
