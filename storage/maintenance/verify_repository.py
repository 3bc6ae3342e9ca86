"""Verifying a whole repository: every snapshot, and every chunk once, however many snapshots share it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.trash import read_trash
from cw_snapshot.storage.encryption.keyring import Keyring
from cw_snapshot.storage.errors import IntegrityError, ObjectMissingError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.maintenance.usage import SnapshotUsage, scan_usage
from cw_snapshot.storage.maintenance.verify import Verification, is_loss, sample
from cw_snapshot.storage.read.read_plan import chunk_table, select_rows
from cw_snapshot.storage.read.reader import ProgressCallback


@dataclass(frozen=True)
class RepositoryVerifyResult:
    """The result of verifying a whole repository."""

    sound: tuple[SnapshotRef, ...]
    """Snapshots with no problem in the data that was read."""
    damaged: tuple[SnapshotRef, ...]
    """Snapshots that can't be fully restored."""
    lost: tuple[SnapshotRef, ...]
    """The damaged snapshots that are beyond repair."""
    problems: tuple[IntegrityError, ...]
    packs: int
    """The number of packs whose own list of chunks was compared with the repository's index."""
    chunks: int
    """The number of chunks that were checked to be in their packs, whether or not they were read back."""
    chunks_read: int
    """The number of chunks that were read back, decompressed and verified."""
    bytes_read: int
    """The decompressed size of the chunks that were read."""


def verify_repository(
    repository: Repository,
    *,
    threads: int,
    share: float,
    seed: int = 0,
    progress: ProgressCallback | None = None,
    worker_init: Callable[[], None] | None = None,
) -> RepositoryVerifyResult:
    """Verify all snapshots and all packs in the index. That includes packs that no snapshot needs, unless
    they are marked for deletion, because the next take may reuse their chunks.

    :param share: the part of the chunks to read back, from 0.0 (presence only) to 1.0.
    :param seed: selects the sample; another seed reads other chunks.
    :param progress: called with the decompressed bytes read and those to read.
    :raises StoreError: the store does not answer.
    """
    refs = repository.list_snapshots()  # before the index, which has all that they need
    run = Verification(repository, threads, worker_init)
    index = repository.load_index(on_damage=run.report)
    _, problems = Keyring(repository.backend, repository.config.repository_id).list()
    problems += [entry.damage for entry in read_trash(repository.backend, repository.cipher) if entry.damage]
    for problem in problems:
        run.report(problem)
    intact = dict.fromkeys(refs, True)
    lost: set[SnapshotRef] = set()
    needed = np.zeros(len(index), dtype=np.bool_)

    def note(ref: SnapshotRef, usage: SnapshotUsage | IntegrityError) -> None:
        problems = (usage,) if isinstance(usage, IntegrityError) else usage.problems
        if isinstance(usage, SnapshotUsage):
            needed[usage.chunks] = True
        for problem in problems:
            run.report(problem)
        intact[ref] = not problems
        if any(map(is_loss, problems)):
            lost.add(ref)

    scan_usage(repository, refs, index, note, threads=threads)

    live = np.array([index.is_live(pack) for pack in range(len(index.packs))], dtype=np.bool_)
    every = np.arange(len(index))
    rows = every[needed | live[index.locations(every).pack]]
    table = run.check_packs(chunk_table(index.ids(rows), np.arange(len(rows)), rows, index), index)
    run.read_back(select_rows(table, sample(len(table), share, seed)), index, None, progress)

    if run.unreadable:
        bad, gone = np.zeros((2, len(index)), dtype=np.bool_)
        numbers = list(run.unreadable)
        bad[rows[numbers]] = True
        gone[rows[numbers]] = list(run.unreadable.values())

        def judge(ref: SnapshotRef, usage: SnapshotUsage | IntegrityError) -> None:
            if not isinstance(usage, SnapshotUsage) or (usage.chunks & bad).any():
                intact[ref] = False
            if isinstance(usage, SnapshotUsage) and (usage.chunks & gone).any():
                lost.add(ref)

        scan_usage(repository, refs, index, judge, threads=threads)
    # Unneeded data may have been pruned since we began.
    garbage = {
        layout.pack_name(index.packs[row])
        for row in np.flatnonzero(index.pack_bytes(needed) == 0).tolist()
        if not index.is_lost(row)
    }
    return RepositoryVerifyResult(
        sound=tuple(ref for ref, whole in intact.items() if whole),
        damaged=tuple(ref for ref, whole in intact.items() if not whole),
        lost=tuple(ref for ref in intact if ref in lost),
        problems=tuple(
            problem
            for problem in run.problems
            if not (isinstance(problem, ObjectMissingError) and problem.fields["name"] in garbage)
        ),
        packs=len(np.unique(table.pack)),
        chunks=len(table),
        chunks_read=run.chunks_read,
        bytes_read=run.bytes_read,
    )
