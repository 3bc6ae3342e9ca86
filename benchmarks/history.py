"""What ended jobs cost: `ps`, a policy's poll and an agent's answer, with 100,000 of them and with none.

Each node runs two jobs, and has a real agent. The ended ones are copies of a real job's files, laid out as
the earlier releases left them: jobs of the node, trees, and stopped jobs on several nodes.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from pathlib import Path

from benchmarks.report import Report, Row, against, arguments
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.slurm_allocation import AllocationEndTimes
from cw_snapshot.coordinator.policy.jobs.discovery import running_jobs
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from tests.support.loopback import agent_on_loopback

RUNNING = ("one", "two")
ROUNDS = 9
MOST = 2.0


def command(state: Path, *words: str) -> str:
    line = [str(Path(sys.executable).with_name("cw-snapshot")), *words]
    environment = {**os.environ, "CW_SNAPSHOT_STATE_DIR": str(state)}
    return subprocess.run(line, env=environment, check=True, capture_output=True, text=True).stdout


def add_history(state: Path, count: int) -> None:
    record = (state / "jobs/ended/job.json").read_text()
    status = (state / "jobs/ended/0/status.json").read_text()
    (state / "cluster-jobs").mkdir()
    for number in range(count):
        name = f"ended-{number}"
        folder = state / ("trees/0/jobs" if number % 2 else "jobs") / name
        (folder / "0").mkdir(parents=True)
        copy = record.replace(str(state / "jobs/ended"), str(folder)).replace('"ended"', f'"{name}"')
        (folder / "job.json").write_text(copy)
        (folder / "0/status.json").write_text(status)
        if number % 2:
            job = ClusterJob(name, 0, ["n1"], ["true"], "2026-01-01T00:00:00+00:00", stopped=True)
            (state / "cluster-jobs" / f"{name}.json").write_text(json.dumps(asdict(job)))
    (state / "epochs.json").write_text(json.dumps({f"ended-{n}/0": n + 1 for n in range(count)}))
    subprocess.run(["rm", "-r", state / "running"], check=True)


@contextmanager
def node(folder: Path, ended: int, report: Report) -> Iterator[dict[str, Callable[[], object]]]:
    """What to measure on a node with so many ended jobs."""
    state = folder / "state"
    with ExitStack() as stack:
        for job in RUNNING:
            command(state, "run", "--job-id", job, "--", "sleep", "3600")
            stack.callback(command, state, "stop", job)
        if ended:
            command(state, "run", "--job-id", "ended", "--wait", "--", "true")
            add_history(state, ended)
        begun = time.monotonic()
        listed = json.loads(command(state, "ps", "--json"))["jobs"]
        assert tuple(job["id"] for job in listed) == RUNNING
        cluster = Cluster.load(stack.enter_context(agent_on_loopback(folder, state))[0])
        client = stack.enter_context(cluster.connect(["n1"]))["n1"]
        assert tuple(client.describe("one", timedelta(minutes=5)).running_jobs) == RUNNING
        if ended:
            report.add(Row("first_use_after_upgrade", time.monotonic() - begun, "s"))
        poll = partial(running_jobs, Settings(state), Instant.now(), print, AllocationEndTimes())
        yield {"ps": partial(command, state, "ps"), "poll": poll, "describe": partial(client.describe, "one")}


def milliseconds(work: Callable[[], object]) -> float:
    """The mean of as many calls as fit in 0.2 s."""
    begun, calls = time.monotonic(), 0
    while (spent := time.monotonic() - begun) < 0.2:
        work()
        calls += 1
    return 1000 * spent / calls


def main() -> int:
    options = arguments(__doc__ or "")
    report, count = Report("history"), 5000 if options.quick else 100_000
    with (
        tempfile.TemporaryDirectory(prefix="cw-bench-") as folder,
        node(Path(folder, "new"), 0, report) as new,
        node(Path(folder, "old"), count, report) as old,
    ):
        for name in new:
            rounds = [(milliseconds(old[name]), milliseconds(new[name])) for _ in range(ROUNDS)]
            ours, theirs = zip(*rounds, strict=True)
            report.add(against(f"{name}_{count}_ended", ours, theirs, unit="ms", peer="none", most=MOST))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
