"""Measures one fleet, within the namespaces. It prints one JSON object.

python -m benchmarks.fleet.steps RUNNING_JOBS ENDED_JOBS
"""

from __future__ import annotations

import json
import re
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from benchmarks.fleet.cluster import SAVES, FleetCluster
from benchmarks.hollow.cluster import CLI, StepFailedError
from benchmarks.hollow.scenario import FOLDER, Scenario
from cw_snapshot.coordinator.host.resource_limits import raise_descriptor_limit
from cw_snapshot.coordinator.policy.config.parser import read_policy
from cw_snapshot.coordinator.policy.election import Election
from cw_snapshot.coordinator.policy.jobs.discovery import running_jobs
from cw_snapshot.coordinator.policy.jobs.state import StateStore
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
from cw_snapshot.coordinator.policy.planner import TaskPlanner
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.tasks import CommandTaskExecutor
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.slurm.runner.fleet import SlurmFleet

_POLICY = FOLDER / "policy.yaml"
_LOG = FOLDER / "runner.log"
_LONGEST_WAIT = 1500


def _write_policy(every: str) -> None:
    """The first takes are spread over an hour, as those of a fleet that has run for a while."""
    policy = {
        "name": "fleet",
        "selector": {"scheduler": "slurm"},
        "unchanged_jobs": "protect",
        "gpu": True,
        "schedule": {"every": every, "start_after": "1s", "jitter": "1h"},
        "retention": {"keep_last": 2},
    }
    _POLICY.write_text(json.dumps({"version": 1, "bandwidth": "1T", "prune": False, "policies": [policy]}))


def _seconds_until(what: str, condition: Callable[[], object]) -> float:
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > _LONGEST_WAIT:
            raise StepFailedError(f"never: {what}\n{_LOG.read_text()[-3000:]}")
        time.sleep(0.5)
    return time.monotonic() - began


def _until_logged(words: str, count: int) -> float:
    return _seconds_until(words, lambda: _LOG.read_text().count(words) >= count)


def _decided_saves() -> set[int]:
    """Return the jobs whose saves have begun, or were given up."""
    given_up = re.findall(r"Slurm job (\d+): not saved", _LOG.read_text())
    return {int(number) for number in (*given_up, *(save.name for save in SAVES.iterdir()))}


def _start_runner() -> subprocess.Popen[bytes]:
    with _LOG.open("w") as log:
        return subprocess.Popen(
            [*CLI, "policy", "run", "--metrics-file", FOLDER / "x.prom", _POLICY], stderr=log
        )


def _stop(runner: subprocess.Popen[bytes]) -> float:
    """Return the most memory that the runner has had, in MiB."""
    peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{runner.pid}/status").read_text())
    runner.terminate()
    runner.wait()
    return int(peak[1]) / 1024


def _measure_poll(cluster: FleetCluster, count: int) -> dict[str, float]:
    """Lead in this process. A poll looks at Slurm's queue, and lists, plans and measures our jobs."""
    settings = cluster.settings
    document = read_policy(_POLICY)
    with closing(Election(settings, lambda _: None)) as election:
        _seconds_until("this process leads", lambda: election.vote() or election.leads)
        fleet = SlurmFleet(election, lambda _: None)
        fleet.set_policy(document, settings, CommandTaskExecutor(settings, None, print))
        rules = fleet._watcher._renew()
        planner = TaskPlanner(StateStore(settings.state_dir, "boot"), None, lambda _: None)
        for _ in range(2):  # the first also reads each job's statistics
            requests = cluster.store_requests()
            cpu_seconds = time.process_time()
            fleet._watcher._follow_queue(rules)
            jobs = running_jobs(settings, Instant.now(), lambda _: None, fleet)
            planner._changed.clear()
            planner.update(document, jobs, election.documents, Instant.now(), lambda _: None)
            fleet.note_jobs(jobs, planner.job_states)
            PolicyMetrics().update(planner.job_states, planner.protected_jobs())
            fleet.view()
            cpu_seconds = time.process_time() - cpu_seconds
            requests = cluster.store_requests() - requests
    if len(jobs) != count:
        raise StepFailedError(f"the poll has found {len(jobs)} of {count} jobs")
    return {"poll_requests": requests, "poll_cpu": cpu_seconds}


def _measure_status(cluster: FleetCluster, count: int) -> dict[str, float]:
    def children_cpu() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    requests = cluster.store_requests()
    cpu_seconds = children_cpu()
    text = subprocess.run([*CLI, "cluster", "status"], capture_output=True, text=True, check=True).stdout
    if f"of {count:,} running jobs" not in text or "not checked" in text:
        raise StepFailedError(text)
    return {
        "status_requests": cluster.store_requests() - requests,
        "status_cpu": children_cpu() - cpu_seconds,
        "status_lines": text.count("\n"),
    }


def populate(
    cluster: FleetCluster, running: int, failing: int, ended: int
) -> tuple[list[int], dict[str, float]]:
    """Have a runner adopt jobs, of which some then fail, and add the records of ended ones. Return the
    running jobs' numbers, and the runner's figures. It has ended by then.
    """
    _write_policy("1h")
    jobs = cluster.submit(running)
    array = cluster.submit(failing)
    runner = _start_runner()
    figures = {"adoption_seconds": _until_logged(": protected by", len(jobs) + len(array))}
    cluster.change(array, {"State": "FAILED"})
    figures["array_end_seconds"] = _until_logged(": no longer protected", len(array))
    store = open_store(cluster.settings)
    _seconds_until("the array's end is recorded", lambda: len(store.list("slurm/ended")) == len(array))
    figures["leader_memory"] = _stop(runner)
    cluster.add_history(array[0], ended)
    return jobs, figures


def measure(running: int, ended: int) -> dict[str, float]:
    cluster = FleetCluster(Scenario.current())
    jobs, figures = populate(cluster, running, running // 10, ended)
    figures |= _measure_poll(cluster, running) | _measure_status(cluster, running)

    runner = _start_runner()
    figures["takeover_seconds"] = _until_logged(": protected by", running)
    _write_policy("2h")
    figures["edit_seconds"] = _until_logged(f"read {_POLICY}", 1)
    preempted = jobs[: running // 5]
    cluster.change(preempted, {"PreemptTime": int(time.time()), "EndTime": int(time.time()) + 600})
    figures["preemption_seconds"] = _seconds_until(
        "each job is saved, or gets its signal", lambda: _decided_saves() >= set(preempted)
    )
    figures["saves_begun"] = len(list(SAVES.iterdir()))
    return figures | {"leader_memory": max(figures["leader_memory"], _stop(runner))}


if __name__ == "__main__":
    raise_descriptor_limit()
    print(json.dumps(measure(int(sys.argv[1]), int(sys.argv[2]))))
