"""What a seed of the twin test chooses: the kind of each job, and the events.

An event strikes when a job first reaches a step, and not at a time. So it finds a job and its twin at the
same point of their work, however long either has paused or waited before. An event with a `Phase` overlaps
the one before it instead.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum


class Handler(StrEnum):
    """What a job does at SIGTERM, after the checkpoint that it may write."""

    NONE = "none"
    EXITS_0 = "exits with 0"
    EXITS_1 = "exits with 1"
    CLEANS_UP = "deletes its scratch file, and exits with 143"
    REQUEUES = "requeues the job, and exits with 0"
    SUBMITS = "submits a successor, and exits with 0"
    LAUNCHER = "is a launcher's like torchrun, which ends its workers and exits with 1"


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
    REBOOT = "reboot"
    """The node is back after `Episode.away`, perhaps before the scheduler has missed it."""
    OWNERS_RESTART = "owner's restart"
    SUSPENSION = "suspension"
    """It ends nothing: the job goes on after `Episode.away`."""
    GPU_FAULT = "GPU fault"
    """A rank fails, with evidence against its node."""
    UNEXPLAINED_FAULT = "unexplained fault"
    SICK_NODE = "sick node"
    """It ends nothing, but a policy may move the job."""


class Phase(IntEnum):
    """What a job goes through after an event, in this order. One that skips a phase meets that phase's event
    in the next that it reaches. So a twin meets the event of a restore when it runs again.
    """

    SAVE = 1
    """From the event on."""
    QUEUE = 2
    """All its ranks have ended."""
    START = 3
    """It has nodes again."""
    RESTORE = 4
    RUNNING = 5
    UPLOAD = 6
    """Of the next regular take."""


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
    REQUESTS_FAIL = "all requests to the scheduler fail, for `Episode.away`"
    REQUESTS_FAIL_ONCE = "some requests to the scheduler fail once"


@dataclass(frozen=True)
class Server:
    """Rank 0 of a Slurm job is a step of its own. The script waits for it before it starts rank 1."""

    starts_in: float
    dies_after: float
    """The seconds for which it outlasts a SIGKILL of ours."""
    is_called: bool
    """Whether its node sees traces of the trainer's calls."""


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
    server: Server | None = None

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
    away: float = 5.0
    """The seconds for which a reboot, a suspension or the failure of all requests lasts."""
    phase: Phase | None = None
    """If set, it strikes `delay` after the job has reached this phase of the previous episode, and not at
    `step`. Such episodes are the last of a plan, and have no trouble.
    """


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

    @property
    def deaths(self) -> int:
        """How many nodes the job may lose for good."""
        return sum(episode.end in (End.NODE_DEATH, End.GPU_FAULT, End.SICK_NODE) for episode in self.episodes)


PLAIN_HANDLERS = (Handler.EXITS_0, Handler.EXITS_1, Handler.CLEANS_UP)
_MAY_BEGIN_EARLY = (Trouble.SLOW_STORE, Trouble.FULL_STORE, Trouble.TAKES_FAIL, Trouble.NO_RUNNER)
_LONG_LEAD = 125
"""In so many steps, a snapshot ceases to be fresh."""
FIRST_SEED_WITH_ROWS = 10_000
"""The jobs of lower seeds have no file of results, which would often keep them from resuming."""
FIRST_SEED_WITH_OVERLAPS = 20_000
"""In lower seeds, only preemptions and deaths strike, and only a job that works. No request fails."""
REQUEST_TROUBLES = (Trouble.REQUESTS_FAIL, Trouble.REQUESTS_FAIL_ONCE)
_END_WEIGHTS = {End.PREEMPTION: 5, End.NODE_DEATH: 3, End.REBOOT: 2, End.SUSPENSION: 1, End.OWNERS_RESTART: 1}
_DRAWN_ENDS = tuple(end for end in End if end in _END_WEIGHTS)
_LONGEST_DELAYS = {Phase.SAVE: 4, Phase.QUEUE: 3, Phase.START: 3, Phase.RESTORE: 1, Phase.RUNNING: 3}
_SERIES = 7
"""More preemptions in a row than a scheduler allows by default."""


def job_kind(chance: random.Random, handlers: Sequence[Handler]) -> JobKind:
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
    end = chance.choices((End.PREEMPTION, End.NODE_DEATH), (3, 1))[0]
    troubles = [trouble for trouble in Trouble if end is End.PREEMPTION or trouble is not Trouble.AGENT_DIES]
    trouble = chance.choice([Trouble.NONE, *(one for one in troubles if one not in REQUEST_TROUBLES)])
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


def twin_plan(
    seed: int, handlers: Sequence[Handler] = PLAIN_HANDLERS, ends: Sequence[End] = _DRAWN_ENDS
) -> TwinPlan:
    """Return a seed's plan. `handlers` and `ends` are those that are possible under the scheduler."""
    chance = random.Random(f"twins {seed}")  # noqa: S311
    if seed >= FIRST_SEED_WITH_OVERLAPS:
        return _overlapping_plan(chance, handlers, ends)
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
        jobs = tuple(replace(job_kind(chance, handlers), ranks=1) for _ in range(3))
        together = Episode(chance.randint(30, 45), grace=chance.choice((30, 60)), trouble=Trouble.SLOW_STORE)
        return TwinPlan(jobs, (together,), together.step + together.grace + 20, slowdown=6.0)

    episodes = [first]
    if chance.random() < 0.35:
        # A job may work on through its grace time, and must not meet the next event in it.
        episodes.append(_episode(chance, first.step + _steps_after(first)))
    length = episodes[-1].step + _steps_after(episodes[-1]) + 15
    return TwinPlan((job_kind(chance, handlers),), tuple(episodes), length, upload_seconds=upload_seconds)


def _steps_after(episode: Episode) -> int:
    return episode.grace + 5 if episode.end is End.PREEMPTION else 5


def _overlapping_plan(chance: random.Random, handlers: Sequence[Handler], ends: Sequence[End]) -> TwinPlan:
    kind = job_kind(chance, handlers)
    if chance.random() < 0.2:
        kind = JobKind(2, chance.choice((7, 11)), loading=Loading.NEVER, handler=Handler.LAUNCHER)
        kind = replace(kind, handler_seconds=1, crashes_after=chance.choice((3, 30, 30)))
    elif chance.random() < 0.1:
        kind = replace(kind, rows=chance.choice((Rows.OPEN, Rows.CLOSED)))

    first = replace(_episode(chance, 15), away=chance.choice((3.0, 8.0, 25.0)))
    first = replace(first, end=_end(chance, [end for end in ends if end is not End.SUSPENSION]))
    if chance.random() < 0.7 or (first.trouble is Trouble.AGENT_DIES and first.end is not End.PREEMPTION):
        trouble = chance.choice((Trouble.NONE, Trouble.NONE, *REQUEST_TROUBLES))
        first = replace(first, step=first.step - first.lead, lead=0, trouble=trouble)

    if chance.random() < 0.06:
        again = Episode(0, grace=30, queued=1.0, phase=Phase.RUNNING, delay=round(chance.uniform(1, 8), 2))
        later = [again] * _SERIES
    else:
        later = [_overlapping_episode(chance, ends) for _ in range(chance.choice((0, 1, 1, 1, 2)))]
    # Neither the job nor its twin may finish before it has met them all.
    length = first.step + sum(_steps_after(episode) + 60 for episode in (first, *later))
    upload_seconds = chance.choice((0.5, 2.0, 2.0, 6.0))
    return TwinPlan((kind,), (first, *later), length, upload_seconds=upload_seconds)


def _end(chance: random.Random, ends: Sequence[End]) -> End:
    return chance.choices(ends, [_END_WEIGHTS[end] for end in ends])[0]


def _overlapping_episode(chance: random.Random, ends: Sequence[End]) -> Episode:
    phase = chance.choices(list(Phase), (2, 1, 2, 4, 2, 1))[0]
    # A job that is losing its nodes gets no second notice.
    impossible = (End.OWNERS_RESTART, *([End.PREEMPTION] if phase < Phase.START else []))
    return Episode(
        step=0,
        end=_end(chance, [end for end in ends if end not in impossible]),
        grace=chance.choice((3, 10, 30, 60)),
        rank=chance.randrange(2),
        delay=round(chance.uniform(0, _LONGEST_DELAYS.get(phase, 0.5)), 2),
        queued=chance.choice((1.0, 3.0, 12.0)),
        away=chance.choice((3.0, 8.0, 25.0)),
        phase=phase,
    )
