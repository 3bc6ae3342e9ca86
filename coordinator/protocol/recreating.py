"""Decide in which order, and with which roots, the ranks recreate their NCCL communicators
(docs/internals/nccl.md). This module does no I/O.

A communicator's *roots* are the ranks that make the unique ids (ncclUniqueId) with which all its ranks meet.

Invariant: all ranks follow one order, because destroying and creating are collective.

For that order, the communicators are sorted into *levels*. Those of one level share no process, so they are
recreated at the same time. Each process goes through its communicators by level.

At the quiesce point the coordinator sends two steps. `prepare` has the roots make their ids. `arm` then gives
each process the ids of its communicators, in the order in which it is to recreate them.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from cw_snapshot.coordinator.protocol.messages.quiesce import RankReply, RankStatus

_SIMULATE = 2
_LAUNCH = 3
"""The values of the argument `connect` with which ranks also repeat their collectives, in that way."""


def levels(statuses: Sequence[RankStatus]) -> dict[str, int]:
    """Return a level for each communicator. Those of one level share no process, so they are made at the same
    time, and the pause has one init for each level.

    Each communicator gets the lowest level that is free in all its processes. This greedy choice needs no
    more levels than a rank has communicators, provided that those of one kind of parallelism (say, all
    tensor-parallel groups) are handled one after the other. They have the same size, and the same *place* in
    the order in which each rank has made its communicators. So we sort by size and place.
    """
    processes: dict[str, set[int]] = defaultdict(set)
    places: dict[str, int] = {}
    for process, status in enumerate(statuses):
        for place, comm in enumerate(status["comms"]):
            processes[comm["id"]].add(process)
            places.setdefault(comm["id"], place)
    processes_at_level: dict[int, set[int]] = defaultdict(set)
    level_of = {}
    # The largest communicators come first.
    for name in sorted(processes, key=lambda name: (-len(processes[name]), places[name], name)):
        level = next(
            level for level in itertools.count() if processes_at_level[level].isdisjoint(processes[name])
        )
        processes_at_level[level] |= processes[name]
        level_of[name] = level
    return level_of


def _ranks_per_root(statuses: Sequence[RankStatus]) -> int:
    """Return how many ranks share a root. Return 0, which means one root for each communicator, if some
    process's NCCL or library is too old for several.
    """
    limits = [status.get("ranks_per_root", 0) for status in statuses if status["comms"]]
    return max(limits) if min(limits, default=0) > 0 else 0


def _ids_argument(ids: Sequence[str]) -> str:
    """Join a communicator's unique ids. Trailing zeros, which are most of an id, are cut off if there are
    several ids, since every rank gets them all.
    """
    if len(ids) == 1:
        return ids[0]
    return ",".join(bytes.fromhex(unique_id).rstrip(b"\0").hex() for unique_id in ids)


class RecreationPlan:
    """The roots of each communicator and the order of each process, which can be found before the pause.

    :param trees: the statuses of each participant's processes.
    """

    def __init__(self, trees: Mapping[str, Sequence[RankStatus]]) -> None:
        statuses = list(itertools.chain(*trees.values()))
        per_root = _ranks_per_root(statuses)
        sizes = {comm["id"]: comm["size"] for status in statuses for comm in status["comms"]}
        self._roots = {comm_id: range(0, size, per_root or size) for comm_id, size in sizes.items()}
        # With the argument `connect`, ranks connect as soon as a communicator is recreated, and not at its
        # first use. All must support that: they would wait in vain for a rank with an older library.
        connects: list[bool] = [status.get("connects", False) for status in statuses]
        self._common_arguments: dict[str, int | str] = {"connect": 1} if all(connects) else {}
        # A rank that launches a collective would wait in vain for one that only simulates it.
        if all("simulates" in status for status in statuses):
            all_simulate = all(status["simulates"] for status in statuses)
            self._common_arguments = {"connect": _SIMULATE if all_simulate else _LAUNCH}
        level_of = levels(statuses)

        def empty_arguments(status: RankStatus) -> dict[str, str]:
            """Return a process's arguments for `arm` without values. Their order is that of recreation."""
            order = sorted((comm["id"] for comm in status["comms"]), key=lambda name: level_of[name])
            return dict.fromkeys([*self._common_arguments, *order], "")

        self._orders = {
            participant: list(map(empty_arguments, tree_statuses))
            for participant, tree_statuses in trees.items()
        }
        self._argument_names = {
            participant: sorted(set().union(*orders)) for participant, orders in self._orders.items()
        }
        prepare_arguments = {"ranks_per_root": per_root} if per_root else {}
        self._preparations = {
            participant: RankReply(
                step="prepare",
                values=[prepare_arguments if status["comms"] else {} for status in tree_statuses],
            )
            for participant, tree_statuses in trees.items()
        }

    def prepare_or_arm(self, fresh: Iterable[tuple[str, int, str]]) -> dict[str, RankReply]:
        """Return each participant's next step, once all ranks stand at the quiesce point.

        That is `prepare` until every root has made its id, and then `arm`. To keep an `arm` small, its
        `values` have only the names of each process's arguments, and `ids` has each value once. The node puts
        them together with `arguments_with_ids`.

        :param fresh: for each id that a root has made: the communicator, the root's rank, and the id.
        """
        by_root = {(comm_id, rank): unique_id for comm_id, rank, unique_id in fresh}
        ids = dict(self._common_arguments)
        for comm_id, roots in self._roots.items():
            root_ids = [by_root.get((comm_id, rank), "") for rank in roots]
            if not all(root_ids):  # some root has not made its id yet
                return self._preparations
            ids[comm_id] = _ids_argument(root_ids)
        return {
            participant: {
                "step": "arm",
                "values": orders,
                "ids": {key: ids[key] for key in self._argument_names[participant]},
            }
            for participant, orders in self._orders.items()
        }


def arguments_with_ids(reply: RankReply) -> list[dict[str, int | str]]:
    """Return each process's arguments for `arm`, in their order, with the values from `ids` filled in."""
    ids = reply.get("ids", {})
    return [
        {name: ids.get(name, value) for name, value in arguments.items()} for arguments in reply["values"]
    ]
