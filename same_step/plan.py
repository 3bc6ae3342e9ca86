"""Decides from the survivors' reports which steps a replay skips, and who supplies each parameter. Pure.

It reads only plain values, never a job's pickles, so that root may run it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TypedDict

UNWATCHED_STEPS = 4
"""The first steps are never skipped: optimizers make their state in them, and the watch finds its objects."""


class JournalSummary(TypedDict):
    """What a plan needs of one rank's journal. Pairs stand for maps, whose keys JSON would turn into text."""

    rank: int
    stops: list[tuple[int, str]]
    """The steps that can't be skipped, with the reasons."""
    fingerprints: list[tuple[int, list[int]]]
    """For the newest steps, that of each parameter."""


class RescueReport(TypedDict):
    """A survivor's answer to `rescue`."""

    step: int
    unusable: str
    """Why its tensors are not those after `step`; empty if they are."""
    offsets: list[int]
    own: JournalSummary
    mirrored: JournalSummary


class RollbackNeededError(Exception):
    """The job can't go on at the same step. The message says why."""


@dataclass(frozen=True)
class ReplayPlan:
    """All ranks compute up to `start`, skip the steps up to `target`, and get the state after that step."""

    start: int
    target: int
    sources: dict[int, list[tuple[int, int]]]
    """For each rank and parameter, the donor and the offset in its file."""


def make_plan(reports: Sequence[RescueReport], world: int) -> ReplayPlan:
    """Plan the replay. A donor of a parameter is a survivor whose fingerprints of it equal the rank's own.

    :raises RollbackNeededError: a journal or a replica is lacking, or the last step can't be skipped.
    """
    survivors = {report["own"]["rank"]: report for report in reports}
    journals = {report["mirrored"]["rank"]: report["mirrored"] for report in reports}
    journals.update((rank, report["own"]) for rank, report in survivors.items())
    if missing := sorted(set(range(world)) - set(journals)):
        raise RollbackNeededError(f"the journal of rank {missing[0]} has died with its copy")
    target = max(report["step"] for report in reports)
    stops = [(step, why) for one in journals.values() for step, why in one["stops"] if step <= target]
    start, why = max([(UNWATCHED_STEPS, "it is one of the job's first steps"), *stops])
    if start >= target:
        raise RollbackNeededError(f"step {target} can't be skipped: {why}")
    newest = {rank: report for rank, report in survivors.items() if report["step"] == target}
    if not (donors := {rank: report for rank, report in newest.items() if not report["unusable"]}):
        raise RollbackNeededError(f"rank {min(newest)}: {newest[min(newest)]['unusable']}")
    prints = {rank: dict(journal["fingerprints"]) for rank, journal in journals.items()}
    return ReplayPlan(start, target, {rank: _sources(rank, target, prints, donors) for rank in range(world)})


def _sources(
    rank: int, target: int, prints: Mapping[int, Mapping[int, list[int]]], donors: Mapping[int, RescueReport]
) -> list[tuple[int, int]]:
    own, found = prints[rank], []
    if target not in own:
        raise RollbackNeededError(f"the journal of rank {rank} lacks step {target}")
    itself = [rank] if rank in donors else []
    for position in range(len(own[target])):
        at = slice(position, position + 1)
        for donor in chain(itself, donors):
            theirs = prints[donor]
            if all(
                own[step][at] == theirs[step][at] for step in own.keys() & theirs.keys() if step <= target
            ):
                found.append((donor, donors[donor]["offsets"][position]))
                break
        else:
            raise RollbackNeededError(f"no survivor has a replica of parameter {position} of rank {rank}")
    return found
