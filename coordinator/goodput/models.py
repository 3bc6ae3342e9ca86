"""Estimates the GPU time that a job loses to failures and to saving its state, both by a random simulation
with a fixed seed and by a linear formula. Pure; all times are in seconds.

docs/guides/goodput.md states what both assume.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from statistics import fmean, stdev
from typing import Literal

from cw_snapshot.coordinator.policy.schedule.interval import choose_interval, lost_fractions

MAX_FAILURES = 5000
"""The most failures that the simulator's inputs may imply for one run of the job: its run time divided by the
mean time between failures. It bounds the computing time: a whole simulation then has at most a million
failures.
"""
_SLOWEST = 10
_FEWEST_RUNS = 20
_SAMPLE = 20_000
_HOURS_A_MONTH = 730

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


@dataclass(frozen=True, slots=True)
class _Strategy:
    name: str
    interval: float
    pause: float
    lag: float
    restart: float
    moved: float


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
    snapshots, migration), both by simulation and by a linear formula.
    """
    return [
        StrategyResult(
            s.name, s.interval if s.interval < fleet.work else None, _simulate(fleet, s), _linear(fleet, s)
        )
        for s in _strategies(fleet)
    ]


def best_strategies(results: list[StrategyResult]) -> list[str]:
    """Return the names of the best ways to handle failures (checkpoints, snapshots, migration or a mix):
    first the one that lost the least GPU time in the simulation, then any that tie with it within the margin
    of error.
    """
    ranked = sorted(((r.simulated, r.strategy) for r in results if r.simulated), key=lambda e: e[0].loss)
    if not ranked:
        return []
    best = ranked[0][0]
    return [name for e, name in ranked if e.loss - best.loss <= math.hypot(e.margin, best.margin)]


def _strategies(f: Fleet) -> Iterator[_Strategy]:
    for name, wanted, pause, lag, restart in (
        ("checkpoints", f.checkpoint_interval, f.checkpoint_pause, f.checkpoint_lag, f.checkpoint_restart),
        ("snapshots", f.snapshot_interval, f.snapshot_pause, f.snapshot_lag, f.snapshot_restart),
    ):
        if wanted == "off":
            continue
        for moved in sorted({0.0, f.migration_share}):
            # A save does not begin before the last one has ended.
            every = _optimal(f, pause, lag, moved) if wanted == "optimal" else max(wanted, lag)
            interval = min(every, f.work)
            yield _Strategy(f"{name}+migration" if moved else name, interval, pause, lag, restart, moved)
    if f.migration_share:
        yield _Strategy("migration", f.work, 0, 0, f.checkpoint_restart, f.migration_share)


def _optimal(fleet: Fleet, pause: float, lag: float, moved: float) -> float:
    if moved == 1:
        return fleet.work
    mtbf = fleet.mtbf / (1 - moved)
    return choose_interval(
        pause=pause, durable=lag, mtbf_per_node=mtbf, nodes=1, least=1, most=fleet.work
    ).seconds


def _linear(fleet: Fleet, s: _Strategy) -> LossEstimate | None:
    """Estimate the lost GPU time as failure rate times mean cost of a failure, as vendors' published
    calculators do.
    """
    paused, redone = lost_fractions(
        s.interval, s.pause, fleet.mtbf / (1 - s.moved) if s.moved < 1 else math.inf
    )
    saves = s.interval < fleet.work
    rollbacks = (1 - s.moved) / fleet.mtbf
    load, empty = fleet.spare_refill / fleet.mtbf, 1.0
    for count in range(1, fleet.spares + 1):  # Erlang's loss formula
        empty = load * empty / (count + load * empty)
    shares = {
        "pauses": paused if saves else 0,
        "redone": redone + (rollbacks * s.lag if saves else 0),
        "restarts": rollbacks * s.restart,
        "moves": s.moved * fleet.migration_pause / fleet.mtbf,
        "waiting": empty * fleet.wait_without_spare / fleet.mtbf,
    }
    useful = 1 - sum(shares.values())
    return None if useful < 1 / _SLOWEST else _estimate(fleet, shares, 0, fleet.work / useful / fleet.mtbf)


def _simulate(fleet: Fleet, s: _Strategy) -> LossEstimate | None:
    """Estimate the lost GPU time by simulating the whole job repeatedly, until about `_SAMPLE` failures have
    occurred. Return None if over 90% is lost.
    """
    random = Random(fleet.seed)  # noqa: S311
    runs = max(_FEWEST_RUNS, round(_SAMPLE / max(1, fleet.work / fleet.mtbf)))
    budget = runs * fleet.work * _SLOWEST
    lost = dict.fromkeys(("pauses", "redone", "restarts", "moves", "waiting"), 0.0)
    walls, failures = [], 0
    for _ in range(runs):
        wall, count = _run(fleet, s, random, budget, lost)
        budget -= wall
        if budget < 0:
            return None
        walls.append(wall)
        failures += count
    mean = fmean(walls)
    margin = 2 * stdev(walls) / math.sqrt(runs) * fleet.work / mean**2
    return _estimate(fleet, {k: v / runs / mean for k, v in lost.items()}, margin, failures / runs)


def _run(
    fleet: Fleet, s: _Strategy, random: Random, budget: float, lost: dict[str, float]
) -> tuple[float, int]:
    """Simulate one run of the job with random failures. Return its wall time in seconds (infinite if it
    exceeds `budget`) and its number of failures.

    The seconds that it loses are added to `lost`, by cause.
    """
    pauses = (math.ceil(fleet.work / s.interval) - 1) * s.pause
    lost["pauses"] += pauses
    # `done` and `saved` are times in an undisturbed run, which includes the pauses.
    end, cycle = fleet.work + pauses, s.interval + s.pause
    now = failure = done = saved = 0.0
    failures = 0
    refills = deque[float]()
    while now <= budget:
        gap = random.uniform(0.75, 1.25) if fleet.arrivals == "uniform" else random.expovariate(1)
        failure += gap * fleet.mtbf
        if failure < now:  # the job is down already
            continue
        if failure - now >= end - done:
            return now + end - done, failures
        failures += 1
        done += failure - now
        now = failure
        while refills and refills[0] <= now:
            refills.popleft()
        if len(refills) < fleet.spares:
            refills.append(now + fleet.spare_refill)
        else:
            lost["waiting"] += fleet.wait_without_spare
            now += fleet.wait_without_spare
        if random.random() < s.moved:
            lost["moves"] += fleet.migration_pause
            now += fleet.migration_pause
        else:
            saved = max(saved, (done - s.lag) // cycle * cycle)
            lost["redone"] += done - saved
            lost["restarts"] += s.restart
            now += s.restart
            done = saved
    return math.inf, failures


def _estimate(fleet: Fleet, shares: dict[str, float], margin: float, failures: float) -> LossEstimate:
    """Build a loss estimate: convert the lost fractions of the job's time into fractions of all paid GPU
    time, which includes the spares.
    """
    working = fleet.gpus / fleet.paid_gpus
    parts = {name: share * working for name, share in shares.items()} | {"spares": 1 - working}
    loss = sum(parts.values())
    hours = loss * fleet.paid_gpus * _HOURS_A_MONTH
    wall = fleet.work / (1 - sum(shares.values()))
    return LossEstimate(loss, margin * working, parts, wall, failures, hours, hours * fleet.gpu_hour_price)
