"""Decides whether all containers of a job have a waiting standby, so that the job can be started or restored.
Pure.

Invariant: if two standbys both ask to run the job's tree 0, at most one proceeds. Each announces that it is
deciding before it lists the others, so at least one sees the other, and a standby that sees a rival withdraws
and tries again later.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable

from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

_SHOWN = 8


class ContainersIncompleteError(CwError):
    """Job {job} needs exactly {trees} containers, one for each --node-rank from 0 up. Some containers are
    missing, duplicated or not ready.

    Fix: start all the job's containers with the same --job-id and --nnodes, and remove extra containers. If
    the containers start slowly, raise --wait.
    """

    code = "containers-incomplete"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


def gather(first: Standby, waiting: Iterable[Standby], lost: Collection[int] = ()) -> list[Standby]:
    """Return one standby for each tree, in order. Standbys of other owners are ignored.

    :param waiting: all announced standbys, including `first`, which is that of tree 0.
    :param lost: the trees that go to a spare if they have no standby of their own.
    :raises ContainersIncompleteError: a tree has no standby or several, or --nnodes differs.
    """
    by_tree = defaultdict[int, list[Standby]](list)
    problems = []
    spares = []
    for standby in sorted(waiting, key=lambda standby: standby.tree, reverse=True):
        if standby.target.owner != first.target.owner:  # another owner must not join or block the job
            continue
        if standby.tree == 0 and not standby.deciding:  # it is no rival at the moment
            continue
        if standby.trees != first.trees:
            problems.append(f"rank {standby.tree} has --nnodes {standby.trees}")
        if not standby.spare:
            by_tree[standby.tree].append(standby)
        elif standby.has_seen_job:  # otherwise a missing tree may only be late
            spares.append(standby)

    trees = range(first.trees)
    for tree in trees:
        needs_spare = not by_tree[tree] and tree in lost
        if needs_spare and spares:
            by_tree[tree].append(spares.pop())  # the spare with the lowest number
        count = len(by_tree[tree])
        if count != 1:
            problems.append(f"rank {tree} has {count or 'no'} containers")
    if problems:
        raise ContainersIncompleteError(job=first.job, trees=first.trees, evidence=problems[:_SHOWN])
    return [by_tree[tree][0] for tree in trees]
