"""One job's bad data fails that job's poll alone."""

from __future__ import annotations

import json
import os
import tempfile
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cw_snapshot.cli.status_page.page import render
from cw_snapshot.coordinator.admin.status import remote_status
from cw_snapshot.coordinator.admin.status.overview import read_overview
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.slurm_allocation import AllocationEndTimes
from cw_snapshot.coordinator.policy.jobs.discovery import healable_jobs, running_jobs
from cw_snapshot.coordinator.policy.jobs.recoverable_takes import RecoverableTakes
from cw_snapshot.coordinator.policy.jobs.state import JobStats, PolicyJobState, PolicyTask, StateStore
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
from cw_snapshot.coordinator.policy.runner import PolicyRunner
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import (
    JobTiming,
    LastRun,
    RunOutcome,
    RunReason,
    ScheduledJob,
)
from cw_snapshot.coordinator.policy.timetable import Timetable
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, new_record, now_text
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.process.launch import LaunchedTree
from tests.support.coordinator.runner import World

POLICY = """\
version: 1
policies:
  - {name: some, selector: {labels: {slurm.job: "x*"}}, schedule: {optimal: {mtbf_per_node: 50000h}}}
  - name: all
    selector: {job_id: "*"}
    schedule: {cron: "0 0 * * *"}
    triggers: [on_signal, before_time_limit]
"""
PLAIN = st.sampled_from(
    [None, True, -1, 10**400, 1e308, -1e308, float("nan"), "", "\udce9t\udce9", "a\0b", "1,2", "x" * 5000]
)
ODD = PLAIN | st.lists(PLAIN, max_size=1) | st.dictionaries(st.just("slurm.job"), PLAIN)
PLACES = [
    *(("jobs/odd/job.json", name) for name in JobRecord.__slots__),
    *(("policy/jobs/odd.json", name) for name in ("runs", "story", "wall", "boot")),
    *(("policy/jobs/odd.json", "story", name) for name in asdict(JobStats())),
    *(("policy/jobs/odd.json", "runs", "take", name) for name in LastRun._fields),
    *(("operations/x-take-1/operation.json", name) for name in ("job", "outcome", "begun")),
]


def populate(state: Path) -> None:
    ours = LaunchedTree(os.getpid(), procfs.read_stat(os.getpid()).starttime, None)  # type: ignore[arg-type]
    for job in ("first", "odd", "then"):
        made = new_record(job, 0, ours, root=1, command=[], folder="/", log="/none", status=state / "none")
        JobStore(state).save(made)
    now = Instant.now()
    StateStore(state, "this boot").save(
        "odd", PolicyJobState({PolicyTask.TAKE: LastRun(0, now.wall, now.ticks)}), now
    )
    take = make_private_dir(state / "operations/x-take-1")
    record = {"job": "odd", "kind": "take", "outcome": "ok", "begun": now_text()}
    (take / "operation.json").write_text(json.dumps(record))
    (take / "recoverable.json").write_text('{"snapshot": "S"}')


def spoil(path: Path, keys: list[str], value: Any) -> None:
    inner = document = json.loads(path.read_text())
    for key in keys[:-1]:
        inner = inner[key]
    inner[keys[-1]] = value
    path.write_text(json.dumps(document))


def ask(number: str) -> None:
    assert number.isdecimal()


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.sampled_from(PLACES), ODD)
@example(("jobs/odd/job.json", "labels"), {"slurm.job": "\udce9t\udce9"})
@example(("jobs/odd/job.json", "ends"), 10**400)
@example(("policy/jobs/odd.json", "runs", "take", "cursor"), 1e308)
def test_the_other_jobs_are_taken_counted_and_shown(place: tuple[str, ...], value: Any) -> None:
    with tempfile.TemporaryDirectory() as folder:
        populate(state := Path(folder))
        spoil(state / place[0], [*place[1:]], value)
        world, metrics = (
            World(state),
            PolicyMetrics(state / "x.prom", recoverable=RecoverableTakes(state).newest),
        )
        world.file.write_text(POLICY)

        async def test(runner: PolicyRunner) -> None:
            runner.deps.find_jobs = partial(running_jobs, Settings(state), ends=AllocationEndTimes(ask))
            runner.deps.metrics = metrics.update
            for _ in range(3):
                await runner._poll_once()
            runner._planner.tables[PolicyTask.TAKE].notice(Instant.now())
            runner._woken.set()
            await world.until(lambda: {"first", "then"} <= {job for job, _ in world.begun})

        world.run(test)
        assert len(world.told) == len(set(world.told))
        assert not [line for line in world.told if line.startswith(("jobs can't", "metrics can't"))]
        assert 'job_id="then"' in (state / "x.prom").read_text()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(remote_status, "collect_with_timeout", lambda *_: ([], ""))  # it would fork
            assert b"then" in render(read_overview(Settings(state), timedelta(seconds=1)))


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.sampled_from(ClusterJob.__slots__), ODD)
def test_the_other_jobs_are_healed(field: str, value: Any) -> None:
    with tempfile.TemporaryDirectory() as folder:
        for job in ("odd", "then"):
            ClusterJobStore(Path(folder)).save(ClusterJob(job, 0, ["n1"], [], now_text()))
        (record,) = (one for one in Path(folder).rglob("*.json") if "odd" in str(one.relative_to(folder)))
        spoil(record, [field], value)
        found = healable_jobs(Settings(Path(folder)), {})
        assert "then" in [job.id for job in found]
        assert all(isinstance(label, str) for job in found for label in job.labels.values())


def test_a_take_after_a_notice_is_tried_until_the_grace_ends() -> None:
    table, tries = Timetable(1), []
    table.set_jobs(
        {"a": ScheduledJob("a", 0, 0.0, JobTiming(on_notice=True), grace=60.0)}, {}, Instant(0.0, 0.0)
    )
    for first in (100, 1000):
        table.notice(Instant(first, first))
        for now in (Instant(second, second) for second in range(first, first + 500)):
            for start in table.start_due(now):
                tries += [now.ticks - first] * (start.why is RunReason.NOTICE)
                table.finish_run("a", RunOutcome.FAILED, now)
        assert tries == [0, 1, 2, 3, *range(4, 65, 5)]
        tries.clear()
