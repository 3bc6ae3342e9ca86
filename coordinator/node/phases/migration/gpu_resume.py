"""Resume a tree's GPUs and NCCL communicators: at the destination after a commit, else at the source."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import TypedDict

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.gpu.backend import GpuLostError
from cw_snapshot.snapshot.gpu.nccl.control import NcclRanks, describe_statuses, polls
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.take.gpu_rescue import restore_gpu_state


class GpuRecord(TypedDict):
    """What the prepared record of a migration with GPUs has in addition."""

    own: dict[str, str]
    """This tree's new address for each old one; empty unless it arrives here."""
    peers: dict[str, str]
    """The same for all migrating trees."""
    seconds: float
    """How long the GPUs and communicators may need to come back."""


def living_tree(paused: PausedTree) -> Tree | None:
    """Return the tree as it is now; None if its root process has ended."""
    with dropping(trees.TreeGoneError):
        root = paused.processes[0]
        if not root.is_dying():
            return trees.find(root.pid)
    return None


def resume_gpus(paused: PausedTree, release: Callable[[], None] | None = None) -> GpuLostError | None:
    """Give a source's or destination's CUDA processes their GPUs back, and continue them. If that fails for
    good, kill the tree and return why.

    :param release: the worker's quicker way, which is tried first.
    :raises CwError: it can't be done yet, as while others use the GPUs' memory; try again.
    """
    if release is not None:
        with dropping(CwError):
            release()
            return None
    tree = living_tree(paused)
    if tree:
        try:
            restore_gpu_state(tree)
        except GpuLostError as error:
            trees.kill(tree.members)
            return error
    return None


def resume_ranks(paused: PausedTree, moved: GpuRecord | None) -> None:
    """Tell the ranks of a tree that runs again to recreate their communicators, without waiting for that.

    :param moved: the new addresses, after a commit.
    """
    tree = living_tree(paused)
    ranks = NcclRanks(member.pid for member in (tree.living if tree else ()))
    if moved:
        for status in ranks.try_send("renew"):
            if status["state"] == "down":  # if this step is repeated, the rank may be coming up already
                with dropping(CwError):  # the rank then fails to come up, and says why
                    NcclRanks([status["pid"]]).readdress(moved["own"], moved["peers"], {})
    ranks.try_send("resume")


def kill_if_lost(paused: PausedTree, limit: timedelta) -> list[str]:
    """Watch the ranks of a resumed tree until they are up. If one can't come up, kill the tree, as its worker
    would have, and return why. The ranks get no command, since the next operation may begin meanwhile.
    """
    tree = living_tree(paused)
    ranks = NcclRanks(member.pid for member in (tree.living if tree else ()))
    for _ in polls(limit):
        statuses = ranks.try_send("status")
        lost = [status for status in statuses if status["state"] == "lost"]
        if lost:
            tree = living_tree(paused)
            if tree:
                trees.kill(tree.members)
            return describe_statuses(lost)
        if all(status["state"] != "going-up" for status in statuses):
            break
    return []
