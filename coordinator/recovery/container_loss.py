"""Determines what a job in containers has lost, and into which containers it is rolled back. Pure.

Invariants: a tree that runs is never lost, whoever waits for it. A tree that no node reports is lost only
when every node that may run it is proven dead. A tree that has ended by itself, and whose container has left,
ends the job.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from cw_snapshot.coordinator.protocol.messages.topics import RollbackOrder
from cw_snapshot.coordinator.records.jobs.standbys import Standby


@dataclass(frozen=True, slots=True)
class ContainerTree:
    """What a node's agent reports about a tree behind a cw-standby; see `topics.ContainerTreeJson`."""

    node: str
    tree: int
    incarnation: int
    state: str
    exit_code: int | None = None
    restored_from: str = ""
    owner: str = ""
    standby: str = ""
    trees: int = 0
    order: RollbackOrder | None = None
    own_incarnation: int = 0
    slurm_job: str = ""

    @property
    def runs(self) -> bool:
        return self.state == "running"

    @property
    def has_container(self) -> bool:
        return self.runs or bool(self.standby)


@dataclass(frozen=True, slots=True)
class ContainerLoss:
    """The state of a job's newest incarnation of which a container is left."""

    incarnation: int
    survivors: dict[int, ContainerTree]
    """The trees that run, or whose standby has stayed or may yet."""
    lost: list[int]
    """The trees that need another container: theirs is gone, or on a silent or broken node."""
    suspects: list[str]
    """The silent nodes that may run one of `lost`, and that nobody has declared dead."""
    ended: list[ContainerTree]
    """The trees that have finished or failed by themselves. If there are any, the job is over."""
    order: RollbackOrder | None
    """Not None once a rollback has been ordered, or a standby has stayed."""

    @property
    def slurm_job(self) -> str:
        """The Slurm job that the survivors run in; empty if there is none."""
        return min((one.slurm_job for one in self.survivors.values() if one.slurm_job), default="")

    @property
    def needs_rollback(self) -> bool:
        return not self.ended and (bool(self.lost) or self.order is not None)


def assess_containers(
    trees: int,
    seen: Sequence[ContainerTree],
    silent: Collection[str],
    *,
    hosts: Collection[str] | None = None,
    declared: RollbackOrder | None = None,
) -> ContainerLoss | None:
    """Assess a job by its nodes' records of its trees. None if no container is left that has had a tree.

    :param silent: the cluster's nodes that have not answered.
    :param hosts: those of `silent`, or of former nodes, that may run the job by a record that can't be out of
        date; None without such a record. Any silent node may run it then.
    :param declared: what the user says.
    """
    if not (held := [one for one in seen if one.has_container]):
        return None
    incarnation = max(one.incarnation for one in held)
    fresh = not any(one.restored_from for one in held)  # then each node may have had to skip numbers
    current = [one for one in seen if one.incarnation >= incarnation or (fresh and one in held)]
    own = {one.tree: one for one in sorted(current, key=lambda one: (one.has_container, one.incarnation))}
    order = _merged([*(one.order for one in own.values()), declared])
    dead, broken = (order or {}).get("dead", ()), (order or {}).get("broken", ())
    survivors, lost, ended = dict[int, ContainerTree](), list[int](), list[ContainerTree]()
    for tree, one in own.items():
        if one.node in broken:
            lost.append(tree)
        elif one.exit_code == 0 or (one.state == "ended" and not one.standby and one.order is None):
            ended.append(one)
        elif one.has_container:
            survivors[tree] = one
        else:
            lost.append(tree)
    suspects = list(silent if hosts is None else hosts)
    missing = [tree for tree in range(trees) if tree not in own]
    if suspects or hosts is not None or order is not None:  # or else the job may just be starting
        lost += missing
    suspects = [node for node in suspects if missing and node not in dead]
    return ContainerLoss(incarnation, survivors, sorted(lost), suspects, ended, order)


def _merged(orders: Sequence[RollbackOrder | None]) -> RollbackOrder | None:
    """Return all that was declared dead or broken, with the last choice of spares and files."""
    if not (given := [order for order in orders if order is not None]):
        return None
    return {
        "dead": sorted({node for order in given for node in order.get("dead", ())}),
        "broken": sorted({node for order in given for node in order.get("broken", ())}),
        "spares": next((order["spares"] for order in reversed(given) if "spares" in order), []),
        "files": next((order["files"] for order in reversed(given) if "files" in order), ""),
        "no_replay": max(order.get("no_replay", "") for order in given),
    }


def choose_replacements(loss: ContainerLoss, waiting: Sequence[Standby]) -> dict[int, Standby]:
    """Return a standby for as many of the lost trees as have one: that of its rank, or else a spare. All who
    see the same standbys choose the same.
    """
    broken, allowed = (loss.order or {}).get("broken", ()), (loss.order or {}).get("spares", ())
    usable = (one for one in waiting if one.node not in broken and not one.other_slurm_job(loss.slurm_job))
    free = sorted(usable, key=lambda one: (one.tree, one.node, one.target.key))
    ranks = {one.tree: one for one in reversed(free)}
    spares = (one for one in free if one.spare and (not allowed or one.node in allowed))
    return {tree: one for tree in loss.lost if (one := ranks.get(tree) or next(spares, None))}
