"""What a seed chooses for Slurm, on top of its jobs and events."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from tests.support.simulation.twins.plan import PLAIN_HANDLERS, Handler, Trouble, TwinPlan, twin_plan


@dataclass(frozen=True)
class SlurmSite:
    requeues: bool = True
    """Whether `PreemptMode` is REQUEUE, and not CANCEL."""
    preempts_early_exits: bool = False
    """Whether a job that exits in its grace time counts as preempted, as since Slurm 24.05."""
    kill_wait: int = 30
    lateness: float = 0.5
    """The seconds after which the controller notices that a grace time is over."""
    slurmd_timeout: float = 10.0
    has_time_limit: bool = True
    spare_nodes: int = 0
    """Beyond those that replace dead ones. With one, a requeued job gets other nodes."""


@dataclass(frozen=True)
class SlurmPlan:
    twins: TwinPlan
    site: SlurmSite
    uses_srun: bool = True
    """If not, the batch script is the training itself."""


def slurm_plan(seed: int) -> SlurmPlan:
    twins = twin_plan(seed, (*PLAIN_HANDLERS, Handler.REQUEUES, Handler.SUBMITS))
    chance = random.Random(f"slurm {seed}")  # noqa: S311
    site = SlurmSite(
        requeues=chance.random() < 0.7,
        preempts_early_exits=chance.random() < 0.5,
        kill_wait=chance.choice((2, 5, 30)),
        lateness=round(chance.uniform(0, 2), 2),
        slurmd_timeout=chance.choice((6.0, 20.0)),
        has_time_limit=chance.random() < 0.8,
        spare_nodes=chance.choice((0, 0, 1)),
    )
    # Slurm keeps a script as it was submitted, so only a step's arguments can change.
    changes_arguments = any(episode.trouble is Trouble.CHANGED_ARGUMENTS for episode in twins.episodes)
    needs_srun = changes_arguments or any(kind.ranks > 1 for kind in twins.jobs)
    plan = SlurmPlan(twins, site, uses_srun=chance.random() < 0.75 or needs_srun)
    return replace(plan, site=replace(site, requeues=False)) if _runs_twice_without_us(plan) else plan


def _runs_twice_without_us(plan: SlurmPlan) -> bool:
    """Return whether Slurm would requeue a job that has submitted its successor. No owner keeps that up."""
    seconds = [kind.handler_seconds for kind in plan.twins.jobs if kind.handler is Handler.SUBMITS]
    if not (seconds and plan.site.requeues):
        return False
    exits_in_time = max(seconds) + 1 < min(episode.grace for episode in plan.twins.episodes)
    return plan.site.preempts_early_exits or not (plan.uses_srun and exits_in_time)
