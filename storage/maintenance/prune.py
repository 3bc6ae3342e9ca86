"""Pruning: deleting the data that no snapshot needs, concurrently with takes, restores and other prunes.

Data is first only marked for deletion, by naming it in a stored list (a trash entry). A later prune deletes
it after a grace period, in which running takes can finish.

`prune_run.py` lists the steps. A *large* repository has them run for each folder of packs (`large/`).

There are no locks: docs/internals/repository.md says why nothing is lost. A prune may be killed at any
instant and run again.

Manifests are not marked while they are younger than the grace period, because their take may still run.
Objects that only save time are deleted without a mark once they are older than the grace period. These are
the hints that a take leaves for the next one, and the locations and copies of metadata of no snapshot.

Reading the store's clock needs a write. So a full store's time is estimated: too early, but never too late.
"""

from __future__ import annotations

from collections.abc import Callable

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import NoRoomToPruneError
from cw_snapshot.storage.maintenance.large.prune_by_folder import FolderPruner, prune_large
from cw_snapshot.storage.maintenance.prune_options import PruneOptions, PruneResult
from cw_snapshot.storage.maintenance.prune_run import PruneRun
from cw_snapshot.storage.write.stream_writer import WriterSizes

__all__ = ["PruneOptions", "PruneResult", "prune"]


def prune(
    repository: Repository,
    options: PruneOptions,
    *,
    sizes: WriterSizes | None = None,
    log: Callable[[str], None] = lambda _: None,
    prune_elsewhere: FolderPruner | None = None,
) -> PruneResult:
    """Delete the snapshots that the retention rules expire, if there are rules, and free the space of data
    that no snapshot needs.

    :param log: called with a human-readable description of the next step.
    :param prune_elsewhere: prunes the folders of a large repository, instead of this process.
    :raises PruneRefusedError: something that snapshots need is damaged or missing; nothing was deleted.
    :raises NoRoomToPruneError: the store is full, and the prune could free nothing.
    :raises UsageError: `options.grace`, the wait between marking data for deletion and deleting it, is too
        short to be safe for running takes.
    """
    if options.grace < trash.SHORTEST_GRACE and not options.alone:
        shortest = trash.SHORTEST_GRACE.total_seconds()
        raise UsageError(
            what=f"--free-after under {shortest:.0f} s is safe only while nobody else uses the repository; "
            "if that is so, add --alone"
        )
    if repository.config.large:
        result = prune_large(repository, options, sizes, log, prune_elsewhere)
    elif options.folders is not None:
        raise UsageError(what="--folder needs a large repository; `repo upgrade` makes this one large")
    else:
        result = PruneRun(repository, options, sizes, log).run()
    will_have_room = result.deleted or result.marked or result.waiting_bytes
    if result.full and not will_have_room:
        deleted = [f"deleted: {ref.job}/{ref.snapshot}" for ref in result.removed]
        error = result.full
        raise NoRoomToPruneError(**error.fields, evidence=[*error.evidence, *deleted]) from error
    return result
