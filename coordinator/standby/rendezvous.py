"""Decides whether all containers of a job have a waiting standby, so that the job can be started or restored.
Pure.

Invariant: if two standbys both ask to run the job's tree 0, at most one proceeds. Each registers itself
before it lists the others, so at least one sees the other, and a standby that sees a rival withdraws and
tries again later.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.errors import CwError, ExitCode

_SHOWN = 8


class ContainersIncompleteError(CwError):
    """Job {job} needs exactly one container for each --node-rank below {trees}.

    Fix: start all its containers with the same --job-id and --nnodes, and remove extra ones. --wait allows
    more time.
    """

    code = "containers-incomplete"
    exit_code = ExitCode.REFUSED


def gather(first: Standby, waiting: Iterable[Standby]) -> list[Standby]:
    """Return one standby for each tree, in order. Standbys of other owners are ignored.

    :param waiting: all announced standbys, including `first`, which is that of tree 0.
    :raises ContainersIncompleteError: a tree has no standby or several, or --nnodes differs.
    """
    found, wrong = defaultdict[int, list[Standby]](list), []
    for one in waiting:
        if one.target.owner == first.target.owner:
            found[one.tree].append(one)
            if one.trees != first.trees:
                wrong.append(f"rank {one.tree} has --nnodes {one.trees}")
    trees = range(first.trees)
    wrong += [f"rank {t} has {len(found[t]) or 'no'} containers" for t in trees if len(found[t]) != 1]
    if wrong:
        raise ContainersIncompleteError(job=first.job, trees=first.trees, evidence=wrong[:_SHOWN])
    return [found[tree][0] for tree in trees]
