"""Preemptions without a save shorten the computed interval of the jobs that can be preempted."""

from __future__ import annotations

import time
from pathlib import Path

from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL, UNCHANGED_LABEL
from cw_snapshot.coordinator.policy.config.parser import read_policy
from cw_snapshot.coordinator.policy.config.rules import RunningJob, TakeTimes, assign_rules, job_timing
from cw_snapshot.coordinator.policy.fleet.outcomes import OutcomeCounter
from cw_snapshot.coordinator.policy.fleet.view import FleetJob, FleetView
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.store.directory import DirectoryStore

POLICY = Path(__file__).parents[4] / "deploy/slurm-policy.yaml"
JOBS = [RunningJob(name, 0, 0, {JOB_LABEL: "1", UNCHANGED_LABEL: "1"}) for name in ("low", "safe")]
VIEW = FleetView(
    [
        FleetJob("1", "ada", "n1", 8, job_ids=("low",), grace_seconds=30),
        FleetJob("2", "ada", "n2", 8, job_ids=("safe",)),
    ]
)


def intervals(counter: OutcomeCounter) -> list[float]:
    jobs = counter.with_unsaved_rates(JOBS)
    rules = assign_rules(read_policy(POLICY), jobs)
    return [job_timing(rules[job.id], job, TakeTimes(pause=30, durable=200)).every for job in jobs]


def test_the_default_policy_follows_the_last_days_preemptions(tmp_path):
    store = DirectoryStore(tmp_path)
    leader = OutcomeCounter(store, lambda: True, print, lambda: VIEW)

    def count(times, outcome, cause, hours_ago=0):
        at = time.time() - hours_ago * 3600
        for number in range(times):
            count_outcome(store, CountedOutcome("job", f"{at} {number}", outcome, cause, at))
        leader.renew()

    count(50, JobOutcome.SAVED, OutcomeCause.PREEMPTION)
    count(50, JobOutcome.NOT_SAVED, OutcomeCause.LATE, hours_ago=30)
    assert intervals(leader) == [3600, 3600]

    count(6, JobOutcome.NOT_SAVED, OutcomeCause.SHORT_NOTICE)
    shortened, safe = intervals(leader)
    # By Young's formula, sqrt(2 x 30 s x 4 h).
    assert abs(shortened - 930) < 30 and safe == 3600

    follower = OutcomeCounter(store, lambda: False, print)
    follower._follow_rate()
    assert intervals(follower)[0] == shortened
