"""What a seed of the twin test chooses: the kind of each job, and the events.

An event strikes when a job first reaches a step, and not at a time. So it finds a job and its twin at the
same point of their work, however long either has paused or waited before.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum


class Handler(StrEnum):
    """What a job does at SIGTERM, after the checkpoint that it may write."""

    NONE = "none"
    EXITS_0 = "exits with 0"
    EXITS_1 = "exits with 1"
    CLEANS_UP = "deletes its scratch file, and exits with 143"
    REQUEUES = "requeues the job, and exits with 0"
    SUBMITS = "submits a successor, and exits with 0"


class Loading(StrEnum):
    """How a job that starts from the top finds its own checkpoint."""

    NEWEST = "loads the newest"
    ARGUMENT = "its script passes the newest as an argument"
    NEVER = "never loads one"


class Rows(StrEnum):
    """How a job appends a row to its file of results in each step."""

    NONE = "has no such file"
    OPEN = "keeps it open"
    CLOSED = "closes it each time"


class End(StrEnum):
    PREEMPTION = "preemption"
    NODE_DEATH = "node death"


class Trouble(StrEnum):
    """What else goes wrong. It lasts until the job runs again or has ended, apart from an agent's death."""

    NONE = "none"
    SLOW_STORE = "the repository is slow"
    FULL_STORE = "the repository is full"
    TAKES_FAIL = "takes fail"
    NO_RUNNER = "no runner is alive"
    AGENT_DIES = "an agent dies during the save"
    RESTORES_FAIL = "restores fail"
    CHANGED_ARGUMENTS = "the owner has changed the arguments"


@dataclass(frozen=True)
class JobKind:
    ranks: int = 1
    checkpoint_every: int = 0
    """In steps, of which each takes a second; 0 for no regular checkpoints."""
    checkpoints_at_sigterm: bool = False
    loading: Loading = Loading.NEWEST
    deletes_strictly: bool = False
    """Whether it fails if the old checkpoint that it wants to delete is gone."""
    handler: Handler = Handler.NONE
    handler_seconds: int = 2
    crashes_after: int = 3
    """The seconds after which a rank exits with 1 when a peer is gone."""
    rows: Rows = Rows.NONE
    script_empties_rows: bool = False
    """Whether the lines before `srun`, or an init container, empty that file."""

    @property
    def has_handler(self) -> bool:
        return self.handler is not Handler.NONE


@dataclass(frozen=True)
class Episode:
    step: int
    end: End = End.PREEMPTION
    grace: int = 60
    """The seconds from a preemption's notice to the kill."""
    rank: int = 0
    """Whose node or agent dies, modulo the job's ranks."""
    trouble: Trouble = Trouble.NONE
    lead: int = 0
    """How many steps before the end the trouble begins."""
    delay: float = 1.0
    """The seconds from the notice to the death of an agent."""
    agent_away: float = 2.0
    """The seconds until that agent is started again."""
    queued: float = 3.0
    """For how many seconds the job then waits for nodes."""


@dataclass(frozen=True)
class TwinPlan:
    jobs: tuple[JobKind, ...]
    """Several jobs share one repository, and nothing else."""
    episodes: tuple[Episode, ...]
    length: int
    """The step at which each job has finished."""
    take_every: int = 30
    upload_seconds: float = 2.0
    """What the upload of one job takes if it has the repository to itself, and that is not slow."""
    slowdown: float = 10.0
    """By which factor a slow repository is slower."""


PLAIN_HANDLERS = (Handler.EXITS_0, Handler.EXITS_1, Handler.CLEANS_UP)
_MAY_BEGIN_EARLY = (Trouble.SLOW_STORE, Trouble.FULL_STORE, Trouble.TAKES_FAIL, Trouble.NO_RUNNER)
_LONG_LEAD = 125
"""In so many steps, a snapshot ceases to be fresh."""
FIRST_SEED_WITH_ROWS = 10_000
"""The jobs of lower seeds have no file of results, which would often keep them from resuming."""


def _kind(chance: random.Random, handlers: Sequence[Handler]) -> JobKind:
    handler = chance.choice(handlers) if chance.random() < 0.6 else Handler.NONE
    every = chance.choice((0, 7, 11, 25))
    return JobKind(
        ranks=chance.choice((1, 1, 2)),
        checkpoint_every=every,
        checkpoints_at_sigterm=handler is not Handler.NONE and chance.random() < 0.75,
        loading=chance.choices(list(Loading), (6, 1, 1))[0],
        deletes_strictly=bool(every) and chance.random() < 0.3,
        handler=handler,
        handler_seconds=chance.choice((1, 2, 4, 12)),
        crashes_after=chance.choice((1, 3, 30)),
    )


def _episode(chance: random.Random, after_step: int) -> Episode:
    end = chance.choices(list(End), (3, 1))[0]
    troubles = [trouble for trouble in Trouble if end is End.PREEMPTION or trouble is not Trouble.AGENT_DIES]
    trouble = chance.choice([Trouble.NONE, *troubles])
    lead = chance.choice((0, 0, 15, _LONG_LEAD)) if trouble in _MAY_BEGIN_EARLY else 0
    return Episode(
        step=after_step + lead + chance.randint(8, 45),
        end=end,
        grace=chance.choice((3, 10, 30, 30, 60, 120)),
        rank=chance.randrange(2),
        trouble=trouble,
        lead=lead,
        delay=round(chance.uniform(0, 4), 2),
        agent_away=chance.choice((2.0, 2.0, 20.0)),
        queued=chance.choice((1.0, 3.0, 12.0)),
    )


def twin_plan(seed: int, handlers: Sequence[Handler] = PLAIN_HANDLERS) -> TwinPlan:
    """Return a seed's plan. `handlers` are those that are possible under the scheduler."""
    chance = random.Random(f"twins {seed}")  # noqa: S311
    plan = _plan(chance, handlers)
    if seed < FIRST_SEED_WITH_ROWS:
        return plan
    jobs = (
        replace(
            kind, rows=chance.choice((Rows.OPEN, Rows.CLOSED)), script_empties_rows=chance.random() < 0.35
        )
        for kind in plan.jobs
    )
    return replace(plan, jobs=tuple(jobs))


def _plan(chance: random.Random, handlers: Sequence[Handler]) -> TwinPlan:
    first = _episode(chance, chance.choice((0, 15, 15)))
    upload_seconds = chance.choice((0.5, 2.0, 2.0, 6.0))
    if chance.random() < 0.08:
        jobs = tuple(replace(_kind(chance, handlers), ranks=1) for _ in range(3))
        together = Episode(chance.randint(30, 45), grace=chance.choice((30, 60)), trouble=Trouble.SLOW_STORE)
        return TwinPlan(jobs, (together,), together.step + together.grace + 20, slowdown=6.0)

    episodes = [first]
    if chance.random() < 0.35:
        # A job may work on through its grace time, and must not meet the next event in it.
        episodes.append(_episode(chance, first.step + _steps_after(first)))
    length = episodes[-1].step + _steps_after(episodes[-1]) + 15
    return TwinPlan((_kind(chance, handlers),), tuple(episodes), length, upload_seconds=upload_seconds)


def _steps_after(episode: Episode) -> int:
    return episode.grace + 5 if episode.end is End.PREEMPTION else 5
