"""What a seed chooses: the cluster, the job, and episodes of faults. Pure.

A plan depends on the seed alone, and not on the product. So a seed that once failed keeps its faults when the
product changes, although their exact instants move.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Literal

Target = Literal["job", "spare", "witness", "head", "caller"]
"""A node with a tree, a node without one, a witness, a runner's machine, or whoever makes the call."""


@dataclass(frozen=True)
class Setup:
    nodes: int = 5
    witnesses: int = 3
    shared_store: bool = False
    lease: int = 0
    """In seconds; 0 for none."""
    take_every: int = 3600
    trees: int = 2
    crashes_after: int | None = None
    """After how many seconds a tree exits when a peer is gone; None if it hangs."""
    migrates: bool = False
    """Whether the policy migrates the job off drained nodes."""
    recovers: bool = True
    """Whether the policy recovers the job. If not, a story's operator must."""
    tries: int = 50


@dataclass(frozen=True)
class Fault:
    """One fault, or one command of an operator's."""

    kind: str
    """A method of `faults.Faults`."""
    target: Target = "job"
    choice: int = 0
    """Which of the machines that fit `target`."""
    seconds: float = 10.0
    """How long it lasts."""
    delay: float = 0.0
    text: str = ""
    """In a story: the command that the operator types, or a machine's name in place of `target`."""


@dataclass(frozen=True)
class Trigger:
    """Faults that strike when a process of some role is about to make a call."""

    role: str
    call: str
    """How the call's name begins; "" for any call."""
    skip: int
    """How many such calls pass first."""
    faults: tuple[Fault, ...]


@dataclass(frozen=True)
class Episode:
    """Faults that overlap. After `seconds` all of them end, and the job must run again."""

    faults: tuple[Fault, ...]
    triggers: tuple[Trigger, ...] = ()
    seconds: float = 20.0


@dataclass(frozen=True)
class Plan:
    setup: Setup
    episodes: tuple[Episode, ...]


_RESTORE_CALLS = ("begin", "plan", "fetch", "skeleton", "pages", "go", "complete", "finish", "lease", "store")
_TAKE_CALLS = ("stop", "skeleton", "shadow", "go", "pages", "repository put", "finish", "store")
_MIGRATION_CALLS = (
    "ahead",
    "stop",
    "rebuild",
    "yield",
    "went",
    "switch",
    "go",
    "complete",
    "Settle",
    "store",
)
_CALLS = {
    "recover": (*_RESTORE_CALLS, "trees", "lease fence", "End", "sleep", "store after put cluster-jobs"),
    "take": _TAKE_CALLS,
    "migrate": (*_MIGRATION_CALLS, *_MIGRATION_CALLS, "begin", "plan", "finish"),
    "stop": ("End", "store"),
    "worker": ("vote", "vote go", "vote yield", "vote went", "dismiss guard", "unlock", "kill", "go", "fill"),
    "runner": ("start a child", "store put", "store after put", "trees", "lease"),
    "agent": ("reply",),
}
"""The calls before which a fault is most likely to matter, by the role of the caller."""
_LOSSES = ("die", "die", "die_unconfirmed", "die_unconfirmed", "reboot", "cut_off")
_OF_NODES = (*_LOSSES, "restart_daemon", "stall_daemon", "delay", "cut_link")
_OF_CALLERS = ("crash", "crash", "crash", "reboot", "stall", "cut_off", "lose_reply", "interrupt")
_OF_SERVICES = ("store_away", "store_away", "repository_away", "damage_snapshot")
_DRAINS = ("drain", "drain_unmigratable")
_COMMANDS = {
    "take": "take",
    "take_and_stop": "take",
    "take_and_stop_unrestorable": "take",
    "migrate": "migrate",
    "migrate_or_restart": "migrate",
    "recover": "recover",
    "stop": "stop",
}
"""What an operator does, and the role of the command that does it."""


def plan_of(seed: int) -> Plan:
    chance = random.Random(seed)  # noqa: S311
    setup = Setup(
        witnesses=chance.choice([3, 3, 5]),
        shared_store=chance.random() < 0.5,
        lease=chance.choice([0, 8, 12]),
        take_every=chance.choice([25, 3600, 3600]),
        trees=chance.choice([2, 2, 3]),
        crashes_after=chance.choice([None, 1, 5]),
    )
    episodes = tuple(_episode(chance) for _ in range(chance.choice([1, 2, 2])))
    drains = any(fault.kind in _DRAINS for episode in episodes for fault in episode.faults)
    return Plan(replace(setup, migrates=drains), episodes)


def _fault(chance: random.Random, kinds: tuple[str, ...], target: Target, delay: float = 0.0) -> Fault:
    seconds = chance.choice([0.5, 3, 7, 12, 25]) * chance.uniform(0.8, 1.2)
    return Fault(chance.choice(kinds), target, chance.randrange(60), round(seconds, 2), round(delay, 2))


def _any_fault(chance: random.Random, delay: float = 0.0) -> Fault:
    kinds, target = chance.choice(
        [
            (_LOSSES, "job"),
            (_LOSSES, "spare"),
            (_OF_NODES, "job"),
            (_OF_NODES, "witness"),
            (("reboot", "restart_daemon", "stall_daemon", "cut_off"), "head"),
            (_OF_SERVICES, "job"),
            (tuple(_COMMANDS), "head"),
        ]
    )
    return _fault(chance, kinds, target, delay)


def _episode(chance: random.Random) -> Episode:
    """Begin with something that makes commands run, and strike those commands."""
    loss = _fault(chance, _LOSSES, "job", chance.uniform(0, 4))
    command = _fault(chance, (*_COMMANDS, "migrate", "migrate"), "head")
    beginning, roles = chance.choice(
        [
            *[([loss], ["recover"])] * 3,
            ([loss, Fault("recover", "head", loss.choice, delay=loss.delay)], ["recover"]),
            *[([command], [_COMMANDS[command.kind], "recover"])] * 4,
            ([_fault(chance, _DRAINS, "job")], ["migrate", "recover"]),
            ([Fault("finish"), _fault(chance, _LOSSES, "job", chance.uniform(1, 9))], ["recover"]),
            ([loss, _fault(chance, ("reboot",), "witness")], ["recover"]),
        ]
    )
    beginning += [_any_fault(chance, chance.uniform(0, 15)) for _ in range(chance.choice([0, 0, 1, 2]))]
    triggers = []
    for _ in range(chance.choice([0, 1, 1, 1, 2, 3])):
        role = chance.choice([roles[0], roles[0], roles[0], roles[-1], "worker", "worker", "runner", "agent"])
        call = chance.choice(["", *_CALLS[role]])
        skip = chance.choice([0, 0, 1, 2, 3] if call and role != "agent" else range(60))
        faults = chance.choice(
            [
                *[[_fault(chance, _OF_CALLERS, "caller")]] * 2,
                [_any_fault(chance)],
                [_fault(chance, _OF_CALLERS, "caller"), _any_fault(chance, chance.choice([0, 0, 2]))],
            ]
        )
        triggers.append(Trigger(role, call, skip, tuple(faults)))
    return Episode(tuple(beginning), tuple(triggers), chance.choice([10, 20, 35]))
