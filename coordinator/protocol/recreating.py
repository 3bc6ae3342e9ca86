"""Decide in which order, and with which roots, the ranks recreate their NCCL communicators
(docs/internals/nccl.md). This module does no I/O.

Invariant: all ranks follow one order, because destroying and creating are collective.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Mapping, Sequence

from cw_snapshot.coordinator.protocol.messages.quiesce import RankReply, RankStatus, RankStep


def levels(statuses: Sequence[RankStatus]) -> dict[str, int]:
    """Return a level for each communicator. Those of one level share no process, so they are made at the same
    time, and the pause has one init for each level.

    Each gets the lowest level that is free in all its processes. That needs no more levels than a rank has
    communicators if the groups of one kind of parallelism come together. Those have the same size, and the
    same place in the order in which each rank has made its communicators.
    """
    processes: dict[str, set[int]] = defaultdict(set)
    places: dict[str, int] = {}
    for process, status in enumerate(statuses):
        for place, comm in enumerate(status["comms"]):
            processes[comm["id"]].add(process)
            places.setdefault(comm["id"], place)
    busy: dict[int, set[int]] = defaultdict(set)
    level_of = {}
    for name in sorted(processes, key=lambda name: (-len(processes[name]), places[name], name)):
        level = next(level for level in itertools.count() if busy[level].isdisjoint(processes[name]))
        busy[level] |= processes[name]
        level_of[name] = level
    return level_of


def _ranks_per_root(statuses: Sequence[RankStatus]) -> int:
    """Return how many ranks share a root; 0 for all, if some process's NCCL, library or agent is too old."""
    wishes = [status.get("ranks_per_root", 0) for status in statuses if status["comms"]]
    return max(wishes) if min(wishes, default=0) > 0 else 0


def _ids_argument(ids: Sequence[str]) -> str:
    """Join a communicator's unique ids. Every rank gets them all, and most of an id is zeros."""
    if len(ids) == 1:
        return ids[0]
    return ",".join(bytes.fromhex(unique).rstrip(b"\0").hex() for unique in ids)


def prepare_or_arm(statuses: Sequence[RankStatus]) -> tuple[RankStep, Sequence[Mapping[str, int | str]]]:
    """Return the next step for ranks that all stand at the quiesce point, with each process's arguments."""
    per_root = _ranks_per_root(statuses)
    roots: dict[str, dict[int, str]] = defaultdict(dict)
    for status in statuses:
        for comm in status["comms"]:
            if comm["rank"] % (per_root or comm["size"]) == 0:
                roots[comm["id"]][comm["rank"]] = comm.get("fresh", "")
    if not all(all(by_rank.values()) for by_rank in roots.values()):
        wish = {"ranks_per_root": per_root} if per_root else {}
        return "prepare", [wish if status["comms"] else {} for status in statuses]
    ids = {
        name: _ids_argument([by_rank[rank] for rank in sorted(by_rank)]) for name, by_rank in roots.items()
    }
    # A rank that connects its peers in UP would wait in vain for one with an older library.
    connects: list[bool] = [status.get("connects", False) for status in statuses]
    how: dict[str, int | str] = {"connect": 1} if all(connects) else {}
    level_of = levels(statuses)
    orders = [
        sorted((comm["id"] for comm in status["comms"]), key=level_of.__getitem__) for status in statuses
    ]
    return "arm", [how | {name: ids[name] for name in order} for order in orders]


def name_ids_once(reply: RankReply) -> None:
    """Move the unique ids of an `arm` out of each process's arguments. Those of the largest communicator grow
    with the job, and all of a node's ranks get the same.
    """
    ids: dict[str, int | str] = {}
    for arguments in reply["values"]:
        ids.update(arguments)
    reply["values"] = [dict.fromkeys(arguments, "") for arguments in reply["values"]]
    reply["ids"] = ids


def arguments_with_ids(reply: RankReply) -> list[dict[str, int | str]]:
    """Return each process's arguments for `arm`, in their order, whether or not the ids were moved."""
    ids = reply.get("ids", {})
    return [{name: ids.get(name, value) for name, value in own.items()} for own in reply["values"]]
