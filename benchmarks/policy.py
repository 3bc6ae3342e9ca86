"""What the policy runner costs: a thousand jobs, each taken every five minutes.

Real are the runner, its timetables, its look at the jobs (records in a state directory, whose processes are
one that sleeps), its memory on the disk and its metrics. Simulated are the takes: they only wait.
"""

from __future__ import annotations

import asyncio
import resource
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from benchmarks.report import Report, Row, arguments, at_most
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.slurm_allocation import AllocationEndTimes
from cw_snapshot.coordinator.policy.config.rules import JobRules
from cw_snapshot.coordinator.policy.jobs.discovery import running_jobs
from cw_snapshot.coordinator.policy.jobs.state import JobStats, PolicyTask, StateStore
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
from cw_snapshot.coordinator.policy.runner import PolicyRunner, RunnerDeps
from cw_snapshot.coordinator.policy.schedule.due import RunOutcome, RunReason
from cw_snapshot.coordinator.policy.tasks import TaskExecutor
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, now_text
from cw_snapshot.snapshot.kernel import procfs

JOBS = 1000
MOST_PERCENT = 5.0
POLICY = """\
version: 1
parallel: 1000
defaults: {retention: {keep_last: 3}}
policies:
  - name: all
    selector: {job_id: "*"}
    schedule: {every: 5m, start_after: 0, jitter: 5m}
"""


class Waiting(TaskExecutor):
    """Takes that only last."""

    def __init__(self) -> None:
        self.takes = 0

    async def execute(
        self, task: PolicyTask, job: str, rules: JobRules, why: RunReason, stats: JobStats
    ) -> RunOutcome:
        await asyncio.sleep(5)
        stats.record_take("20260101T000000Z-00000000", time.time(), 0.1, 5.0)
        self.takes += 1
        return RunOutcome.GOOD


def make_jobs(state: Path, process: int) -> None:
    """Records of jobs that seem to run."""
    store, stat = JobStore(state), procfs.read_stat(process)
    for number in range(JOBS):
        name = f"job-{number}"
        log, status = state / "jobs" / name / "0" / "output.log", state / "jobs" / name / "0" / "status.json"
        record = JobRecord(
            id=name,
            incarnation=0,
            command=["train"],
            folder="/",
            log=str(log),
            status=str(status),
            init=process,
            init_starttime=stat.starttime,
            root=2,
            boot=procfs.boot_id(),
            started=now_text(),
        )
        store.save(record)


async def measure(state: Path, seconds: float) -> tuple[float, int]:
    """Share of a core that the runner uses, when it has found its jobs; and the takes meanwhile."""
    settings = Settings(state)
    metrics, executor, told, ends = (
        PolicyMetrics(state / "x.prom"),
        Waiting(),
        list[str](),
        AllocationEndTimes(),
    )
    file = state / "policy.yaml"
    file.write_text(POLICY)
    deps = RunnerDeps(
        find_jobs=partial(running_jobs, settings, ends=ends),
        executor=lambda _: executor,
        state_store=StateStore(state, procfs.boot_id()),
        log=told.append,
        metrics=metrics.update,
    )
    runner = PolicyRunner(file, deps)
    running = asyncio.create_task(runner.run())
    while len(told) < JOBS:
        await asyncio.sleep(0.1)
    await asyncio.sleep(5)  # until as many takes end as begin
    takes, used, begun = executor.takes, time.process_time(), time.monotonic()
    await asyncio.sleep(seconds)
    share = (time.process_time() - used) / (time.monotonic() - begun)
    runner.shut_down()
    await running
    return share, executor.takes - takes


def main() -> int:
    options = arguments(__doc__ or "")
    report = Report("policy")
    seconds = 30 if options.quick else 300
    with (
        tempfile.TemporaryDirectory(prefix="cw-bench-") as folder,
        subprocess.Popen(["sleep", "infinity"]) as process,
    ):
        make_jobs(Path(folder), process.pid)
        share, takes = asyncio.run(measure(Path(folder), seconds))
        process.kill()
    notes = f"{takes} takes in {seconds} s"
    report.add(at_most("cpu_share_1000_jobs", 100 * share, unit="%", most=MOST_PERCENT, notes=notes))
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    report.add(Row("memory_1000_jobs", memory, "MiB"))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
