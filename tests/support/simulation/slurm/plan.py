"""What a seed chooses for Slurm, on top of its jobs and events."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from tests.support.simulation.twins.hardware import (
    DEATH_OR_SICKNESS,
    FIRST_HARDWARE_SEED,
    FIRST_SEED_WITH_HEALING,
    SYMPTOMS,
    failure_of,
    hardware_plan,
)
from tests.support.simulation.twins.outage_kinds import Outage
from tests.support.simulation.twins.plan import (
    FIRST_SEED_WITH_OVERLAPS,
    FIRST_SEED_WITH_ROWS,
    PLAIN_HANDLERS,
    End,
    Episode,
    Handler,
    Server,
    Trouble,
    TwinPlan,
    twin_plan,
)

FIRST_GANG_SEED = 50_000
_LONG_SUSPENSION = 650.0
"""Longer than `resume_wait`."""
_OUTAGES = {
    End.NODE_DEATH: (Outage.DIES, Outage.DIES, Outage.SLURMD_DIES, Outage.POWERED_DOWN, Outage.DRAINED),
    End.REBOOT: (Outage.REBOOTS, Outage.REBOOTS, Outage.SLURMD_REPLACED, Outage.DOWN_AND_BACK),
    **SYMPTOMS,
}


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
    max_batch_requeue: int = 5
    slurmd_lag: float = 0.5
    """The seconds by which slurmd starts later than our agent after a boot."""
    returns_to_service: bool = False
    """Whether `ReturnToService` is 2."""


@dataclass(frozen=True)
class ExchangeCrash:
    """One of our processes is killed so many seconds after a gang's first restore has begun its dry run."""

    role: str
    rank: int
    """On whose node, for an agent."""
    delay: float


@dataclass(frozen=True)
class SlurmPlan:
    twins: TwinPlan
    site: SlurmSite
    uses_srun: bool = True
    """If not, the batch script is the training itself."""
    outages: tuple[Outage | None, ...] = ()
    """One for each episode; None for one that strikes no node."""
    heals: bool = False
    rescue_seconds: float = 1.0
    """How long the surviving ranks need to write their state."""
    fenced_after: float = 10.0
    component: str = ""
    """What has failed, in a seed of `hardware.py`."""
    crash: ExchangeCrash | None = None


def slurm_plan(seed: int) -> SlurmPlan:
    if seed >= FIRST_GANG_SEED:
        return _gang_plan(seed)
    if seed >= FIRST_HARDWARE_SEED:
        return _hardware_plan(seed)
    plan = _plan(seed)
    if seed < FIRST_SEED_WITH_HEALING:
        return plan
    chance = random.Random(f"healing {seed}")  # noqa: S311
    # Only the first event is exchanged, since it alone is sure to find a job that works.
    first, *later = plan.twins.episodes
    outage, *later_outages = plan.outages
    if first.end is End.NODE_DEATH:
        end = chance.choice(DEATH_OR_SICKNESS)
        outage = chance.choice((outage, Outage.FENCED) if end is End.NODE_DEATH else _OUTAGES[end])
        first = replace(first, end=end)
    plan = replace(
        plan, twins=replace(plan.twins, episodes=(first, *later)), outages=(outage, *later_outages)
    )
    return _with_healing(plan, chance)


def _with_healing(plan: SlurmPlan, chance: random.Random) -> SlurmPlan:
    return replace(
        plan,
        heals=True,
        rescue_seconds=chance.choice((1.0, 10.0, 60.0)),
        fenced_after=chance.choice((2.0, 10.0, 40.0)),
    )


def _gang_plan(seed: int) -> SlurmPlan:
    """Return the plan of another seed, for a job whose server is exchanged before each restore."""
    chance = random.Random(f"gang {seed}")  # noqa: S311
    first = chance.choice((0, FIRST_SEED_WITH_ROWS, FIRST_SEED_WITH_OVERLAPS, FIRST_SEED_WITH_OVERLAPS))
    plan = _plan(first + (seed - FIRST_GANG_SEED) % FIRST_SEED_WITH_ROWS)
    server = Server(
        chance.choice((0.5, 4.0, 12.0)), chance.choice((0.05, 0.05, 4.0, 15.0)), chance.random() < 0.75
    )
    jobs = tuple(replace(kind, ranks=2, server=server) for kind in plan.twins.jobs[:1])
    crash = ExchangeCrash(
        chance.choice(("restorer", "agent")), chance.randrange(2), round(chance.uniform(0, 2), 2)
    )
    twins = replace(plan.twins, jobs=jobs)
    plan = replace(plan, twins=twins, uses_srun=True, crash=crash if chance.random() < 0.5 else None)
    return replace(plan, site=replace(plan.site, requeues=False)) if _runs_twice_without_us(plan) else plan


def _hardware_plan(seed: int) -> SlurmPlan:
    """The site has Slurm's default times."""
    chance = random.Random(f"hardware {seed}")  # noqa: S311
    component, outage = failure_of(seed)
    twins = hardware_plan(outage, chance)
    site = SlurmSite(preempts_early_exits=True, slurmd_timeout=300.0)
    return _with_healing(SlurmPlan(twins, site, outages=(outage,), component=component), chance)


def _plan(seed: int) -> SlurmPlan:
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
    if _runs_twice_without_us(plan):
        plan = replace(plan, site=replace(site, requeues=False))
    if seed >= FIRST_SEED_WITH_OVERLAPS:
        return _with_unkind_site(plan, chance)
    return replace(plan, outages=tuple(_OUTAGES.get(one.end, [None])[0] for one in twins.episodes))


def _with_unkind_site(plan: SlurmPlan, chance: random.Random) -> SlurmPlan:
    def lengthened(episode: Episode) -> Episode:
        is_long = episode.end is End.SUSPENSION and chance.random() < 0.2
        return replace(episode, away=_LONG_SUSPENSION) if is_long else episode

    site = replace(
        plan.site,
        slurmd_timeout=chance.choice((6.0, 20.0, 60.0)),
        max_batch_requeue=chance.choice((1, 2, 5, 5)),
        slurmd_lag=chance.choice((0.5, 30.0)),
        returns_to_service=chance.random() < 0.5,
    )
    episodes = tuple(map(lengthened, plan.twins.episodes))
    twins = replace(plan.twins, episodes=episodes)
    # Slurm would requeue the job beside its successor.
    if twins.jobs[0].handler is Handler.SUBMITS and any(one.end is not End.PREEMPTION for one in episodes):
        twins = replace(twins, jobs=(replace(twins.jobs[0], handler=Handler.EXITS_0),))
    outages = tuple(chance.choice(_OUTAGES.get(episode.end, [None])) for episode in episodes)
    return SlurmPlan(twins, site, plan.uses_srun, outages)


def _runs_twice_without_us(plan: SlurmPlan) -> bool:
    """Return whether Slurm would requeue a job that has submitted its successor. No owner keeps that up."""
    seconds = [kind.handler_seconds for kind in plan.twins.jobs if kind.handler is Handler.SUBMITS]
    if not (seconds and plan.site.requeues):
        return False
    exits_in_time = max(seconds) + 1 < min(episode.grace for episode in plan.twins.episodes)
    return plan.site.preempts_early_exits or not (plan.uses_srun and exits_in_time)
