"""Estimates the GPU time that a job loses to failures and to saving its state, both by a random simulation
with a fixed seed and by a linear formula. Pure; all times are in seconds.

docs/guides/goodput.md states what both assume. The inputs named below are fields of `Fleet`.

A save is a checkpoint or a snapshot. It survives a failure only some time after its pause, which is its lag.
A failure costs a restart, and the work since the last save that survives it (a rollback).

A same-step recovery rescues the surviving ranks' weights, and replays the steps since the snapshot, mostly
without computing them. A mirror keeps a copy of each rank's state on another node for that. With same-step:

- Each restart takes `same_step_rescue` longer.
- The share `same_step_rollbacks` of the failures still ends in a rollback.
- Any other failure costs `Fleet.replay_share` of the work since the save, plus `Fleet.last_steps`.
- Each step takes `same_step_overhead` and `mirror_overhead` longer. The results call this loss "hook".

The coordinator adds to each take's pause and to each restore. A failed take costs its pause and its lag, and
is repeated a minute later. Both models spread that cost evenly over all takes.

With migration, `migration_share` of the failures cost only `migration_pause`. For cw-snapshot, these are the
failures that give enough warning. With migration alone, other failures restart the job from the beginning.
Each failure or migration uses a spare until `spare_refill`. Without a spare, the job waits
`wait_without_spare`. All strategies pay for all spares.

An "optimal" interval between saves counts only failures that no migration avoids, weighted by the work lost.
It is at least twice the lag; other intervals are at least the lag, because saves don't overlap.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from random import Random
from statistics import fmean, stdev
from typing import Literal

from cw_snapshot.coordinator.policy.schedule.interval import choose_interval, lost_fractions

MAX_FAILURES = 5000
"""The most failures that the simulator's inputs may imply for one run of the job: its run time divided by the
mean time between failures. It bounds the computing time: a whole simulation then has at most a million
failures.
"""
_MAX_SLOWDOWN = 10
"""A strategy gets no estimate if it makes the job take more than this many times as long."""
_FEWEST_RUNS = 20
_SAMPLE = 20_000
_HOURS_A_MONTH = 730
_RETRY_SECONDS = 60
"""How long a policy waits before it repeats a failed take."""
_MOST_TRIES = 1000
"""Keeps the cost of a snapshot finite if all takes fail."""

Interval = float | Literal["optimal", "off"]


@dataclass(frozen=True, slots=True)
class Fleet:
    """The job and cluster that the goodput simulator models: size, failure rate, and the costs of
    checkpoints, snapshots and migration. inputs.py describes each field. `mtbf` is the mean time between
    failures of the whole job.
    """

    gpus: int
    gpus_per_node: int
    gpu_hour_price: float
    work: float
    mtbf: float
    arrivals: Literal["exponential", "uniform"]
    checkpoint_interval: Interval
    checkpoint_pause: float
    checkpoint_lag: float
    checkpoint_restart: float
    snapshot_interval: Interval
    snapshot_pause: float
    snapshot_lag: float
    snapshot_restart: float
    coordinator_pause: float
    coordinator_restart: float
    failed_takes: float
    same_step_catch_up: float
    same_step_rollbacks: float
    same_step_overhead: float
    same_step_recomputed: float
    same_step_rescue: float
    mirror_overhead: float
    mirror_steps: int
    step: float
    migration_share: float
    migration_pause: float
    spares: int
    spare_cost: float
    spare_refill: float
    wait_without_spare: float
    seed: int

    @property
    def paid_gpus(self) -> float:
        return self.gpus + self.spares * self.gpus_per_node * self.spare_cost

    @property
    def replay_share(self) -> float:
        """The time of a replay, as a share of the work since the snapshot."""
        return self.same_step_recomputed + (1 - self.same_step_recomputed) * self.same_step_catch_up

    @property
    def last_steps(self) -> float:
        """The time of the steps that are computed after a replay, however old the snapshot is."""
        return (1 + self.mirror_steps) * self.step


@dataclass(frozen=True, slots=True)
class _Strategy:
    """One way to handle failures. A save is a checkpoint or a snapshot."""

    name: str
    interval: float
    """The work between two saves. It is 0 until `_strategies` sets it; `Fleet.work` means no saves."""
    pause: float
    lag: float
    """The time from the end of a save's pause until the save survives a failure."""
    restart: float
    moved: float
    """The share of the failures that a migration avoids."""
    replayed: float = 0
    """Of the failures that no migration avoids, the share after which the job goes on at the same step."""
    overhead: float = 0
    """The time that the same-step hook and the mirror add, as a share of the work."""

    def redone_share(self, fleet: Fleet) -> float:
        """Return the mean cost of the work since the last save after a failure, as a share of that work."""
        return 1 - self.replayed * (1 - fleet.replay_share)


@dataclass(frozen=True, slots=True)
class LossEstimate:
    """An estimate of the GPU time that a job loses to failures and to guarding against them. The total
    (`loss`), its split by cause (`parts`) and its 95% margin of error (`margin`) are fractions of the paid
    GPU time.
    """

    loss: float
    margin: float
    parts: dict[str, float]
    wall_seconds: float
    failures: float
    gpu_hours_per_month: float
    cost_per_month: float


@dataclass(frozen=True, slots=True)
class StrategyResult:
    """The GPU time lost with one way to handle failures (checkpoints, snapshots, migration or a mix), both
    simulated and by a linear formula.

    An estimate is None if the loss exceeds 90%. The interval between saves is None if the job never saves its
    state.
    """

    strategy: str
    interval_seconds: float | None
    simulated: LossEstimate | None
    linear: LossEstimate | None


def compare_strategies(fleet: Fleet) -> list[StrategyResult]:
    """Estimate the GPU time lost with each way to handle failures that the inputs enable (checkpoints,
    snapshots, same-step, migration), both by simulation and by a linear formula.
    """
    return [
        StrategyResult(
            strategy.name,
            strategy.interval if strategy.interval < fleet.work else None,
            _simulate(fleet, strategy),
            _linear(fleet, strategy),
        )
        for strategy in _strategies(fleet)
    ]


def best_strategies(results: list[StrategyResult]) -> list[str]:
    """Return the names of the best ways to handle failures (checkpoints, snapshots, migration or a mix):
    first the one that lost the least GPU time in the simulation, then any that tie with it within the margin
    of error.
    """
    estimates = {result.strategy: result.simulated for result in results if result.simulated}
    if not estimates:
        return []
    ranked_names = sorted(estimates, key=lambda name: estimates[name].loss)
    best = estimates[ranked_names[0]]

    def ties_with_best(estimate: LossEstimate) -> bool:
        return estimate.loss - best.loss <= math.hypot(estimate.margin, best.margin)

    return [name for name in ranked_names if ties_with_best(estimates[name])]


def _snapshots(fleet: Fleet) -> _Strategy:
    # The mean number of takes that one snapshot needs.
    tries = 1 / max(1 - fleet.failed_takes, 1 / _MOST_TRIES)
    return _Strategy(
        "snapshots",
        interval=0,
        pause=tries * (fleet.snapshot_pause + fleet.coordinator_pause),
        lag=tries * fleet.snapshot_lag + (tries - 1) * _RETRY_SECONDS,
        restart=fleet.snapshot_restart + fleet.coordinator_restart,
        moved=0,
    )


def _strategies(fleet: Fleet) -> Iterator[_Strategy]:
    """Yield each enabled way to save, without and with migration, and then migration alone."""
    checkpoints = _Strategy(
        "checkpoints",
        interval=0,
        pause=fleet.checkpoint_pause,
        lag=fleet.checkpoint_lag,
        restart=fleet.checkpoint_restart,
        moved=0,
    )
    snapshots = _snapshots(fleet)
    same_step = replace(
        snapshots,
        name="same-step",
        restart=snapshots.restart + fleet.same_step_rescue,
        replayed=1 - fleet.same_step_rollbacks,
        overhead=fleet.same_step_overhead + fleet.mirror_overhead,
    )
    for strategy, interval_input in (
        (checkpoints, fleet.checkpoint_interval),
        (snapshots, fleet.snapshot_interval),
        (same_step, fleet.snapshot_interval if same_step.replayed else "off"),
    ):
        if interval_input == "off":
            continue
        for moved in sorted({0.0, fleet.migration_share}):
            if interval_input == "optimal":
                interval = _optimal_interval(fleet, strategy, moved)
            else:
                # A save does not begin before the last one has ended.
                interval = max(interval_input, strategy.lag)
            name = f"{strategy.name}+migration" if moved else strategy.name
            yield replace(strategy, name=name, interval=min(interval, fleet.work), moved=moved)
    if fleet.migration_share:
        yield _Strategy(
            "migration",
            interval=fleet.work,
            pause=0,
            lag=0,
            restart=fleet.checkpoint_restart,
            moved=fleet.migration_share,
        )


def _optimal_interval(fleet: Fleet, strategy: _Strategy, moved: float) -> float:
    """Return the best interval between saves. Failures that cost only a share of the work since the last save
    count as that many fewer failures.
    """
    share = (1 - moved) * strategy.redone_share(fleet)
    if not share:
        return fleet.work
    return choose_interval(
        pause=strategy.pause,
        durable=strategy.lag,
        mtbf_per_node=fleet.mtbf / share,
        nodes=1,
        least=1,
        most=fleet.work,
    ).seconds


def _linear(fleet: Fleet, strategy: _Strategy) -> LossEstimate | None:
    """Estimate the lost GPU time as failure rate times mean cost of a failure, as vendors' published
    calculators do.
    """
    share = (1 - strategy.moved) * strategy.redone_share(fleet)
    paused, redone = lost_fractions(
        strategy.interval, strategy.pause, fleet.mtbf / share if share else math.inf
    )
    has_saves = strategy.interval < fleet.work
    redone += share * strategy.lag / fleet.mtbf if has_saves else 0
    restarts = (1 - strategy.moved) / fleet.mtbf
    spares_in_demand = fleet.spare_refill / fleet.mtbf
    no_spare_chance = 1.0
    for count in range(1, fleet.spares + 1):  # Erlang's loss formula
        no_spare_chance = spares_in_demand * no_spare_chance / (count + spares_in_demand * no_spare_chance)
    shares = {
        "pauses": paused if has_saves else 0,
        "redone": redone + restarts * strategy.replayed * fleet.last_steps,
        "restarts": restarts * strategy.restart,
        "moves": strategy.moved * fleet.migration_pause / fleet.mtbf,
        "waiting": no_spare_chance * fleet.wait_without_spare / fleet.mtbf,
    }
    useful = (1 - sum(shares.values())) / (1 + strategy.overhead)
    shares["hook"] = useful * strategy.overhead
    if useful < 1 / _MAX_SLOWDOWN:
        return None
    return _estimate(fleet, shares, margin=0, failures=fleet.work / useful / fleet.mtbf)


def _simulate(fleet: Fleet, strategy: _Strategy) -> LossEstimate | None:
    """Estimate the lost GPU time by simulating the whole job repeatedly, until about `_SAMPLE`
    failures have occurred. Return None if over 90% is lost.
    """
    random = Random(fleet.seed)  # noqa: S311
    runs = max(_FEWEST_RUNS, round(_SAMPLE / max(1, fleet.work / fleet.mtbf)))
    budget = runs * fleet.work * _MAX_SLOWDOWN
    lost = dict.fromkeys(("pauses", "redone", "restarts", "moves", "waiting", "hook"), 0.0)
    wall_times = []
    failures = 0
    for _ in range(runs):
        wall, count = _run(fleet, strategy, random, budget, lost)
        budget -= wall
        if budget < 0:
            return None
        wall_times.append(wall)
        failures += count
    mean_wall = fmean(wall_times)
    # Two standard errors of the wall time, converted to the loss, which is 1 - work / wall time.
    margin = 2 * stdev(wall_times) / math.sqrt(runs) * fleet.work / mean_wall**2
    return _estimate(
        fleet, {cause: seconds / runs / mean_wall for cause, seconds in lost.items()}, margin, failures / runs
    )


def _run(
    fleet: Fleet, strategy: _Strategy, random: Random, budget: float, lost: dict[str, float]
) -> tuple[float, int]:
    """Simulate one run of the job with random failures. Return its wall time in seconds (infinite if it
    exceeds `budget`) and its number of failures.

    The seconds that it loses are added to `lost`, by cause.
    """
    pauses = (math.ceil(fleet.work / strategy.interval) - 1) * strategy.pause
    lost["pauses"] += pauses
    lost["hook"] += fleet.work * strategy.overhead
    # `done` and `saved` are times in an undisturbed run, which includes the pauses and the hook.
    end = fleet.work * (1 + strategy.overhead) + pauses
    cycle = strategy.interval * (1 + strategy.overhead) + strategy.pause
    now = failure_time = done = saved = 0.0
    failures = 0
    refill_times = deque[float]()
    while now <= budget:
        gap = random.uniform(0.75, 1.25) if fleet.arrivals == "uniform" else random.expovariate(1)
        failure_time += gap * fleet.mtbf
        if failure_time < now:  # the job is down already
            continue
        if failure_time - now >= end - done:  # the job finishes first
            return now + end - done, failures
        failures += 1
        done += failure_time - now
        now = failure_time

        # Use a spare, or wait for a node if all spares are still being replaced.
        while refill_times and refill_times[0] <= now:
            refill_times.popleft()
        if len(refill_times) < fleet.spares:
            refill_times.append(now + fleet.spare_refill)
        else:
            lost["waiting"] += fleet.wait_without_spare
            now += fleet.wait_without_spare
        if random.random() < strategy.moved:
            lost["moves"] += fleet.migration_pause
            now += fleet.migration_pause
        else:
            # The newest save that has outlived its lag.
            saved = max(saved, (done - strategy.lag) // cycle * cycle)
            lost["restarts"] += strategy.restart
            now += strategy.restart
            if strategy.replayed and random.random() < strategy.replayed:
                catching_up = fleet.replay_share * (done - saved) + fleet.last_steps
                lost["redone"] += catching_up
                now += catching_up
            else:
                lost["redone"] += done - saved
                done = saved
    return math.inf, failures


def _estimate(fleet: Fleet, shares: dict[str, float], margin: float, failures: float) -> LossEstimate:
    """Build a loss estimate: convert the lost fractions of the job's time into fractions of all paid GPU
    time, which includes the spares.
    """
    working_share = fleet.gpus / fleet.paid_gpus
    parts = {name: share * working_share for name, share in shares.items()} | {"spares": 1 - working_share}
    loss = sum(parts.values())
    hours = loss * fleet.paid_gpus * _HOURS_A_MONTH
    wall = fleet.work / (1 - sum(shares.values()))
    return LossEstimate(
        loss, margin * working_share, parts, wall, failures, hours, hours * fleet.gpu_hour_price
    )
