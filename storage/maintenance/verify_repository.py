"""Verifying a whole repository: every snapshot, and every chunk once, however many snapshots share it.

1. Check the keys, the lists of objects marked for deletion (the trash), and the config's backup copy.
2. Scan all trees, to check their manifests and to collect the chunks that they need.
3. Check the packs, and read chunks back.
4. If chunks were unreadable, scan the trees again to learn which snapshots need them.
5. Drop the findings about snapshots and unneeded packs that were deleted meanwhile.

One `Verification` (`verify.py`) collects the problems and the sets of chunks through all steps.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import MANY_REQUEST_THREADS
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keyring import Keyring
from cw_snapshot.storage.errors import IndexDamagedError, IntegrityError, ObjectMissingError, SpareConfigError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.maintenance.index_pass import IndexPass
from cw_snapshot.storage.maintenance.usage import PackHealth, StoredPacks, TreeUsage, scan_usage
from cw_snapshot.storage.maintenance.verify import Verification, is_loss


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
    worker_init: Callable[[], None] | None = None,
) -> RepositoryVerifyResult:
    """Verify all snapshots and all packs in the index. That includes packs that no snapshot needs, unless
    they are marked for deletion, because the next take may reuse their chunks.

    :param share: the part of the chunks to read back, from 0.0 (presence only) to 1.0.
    :param seed: selects the sample; another seed reads other chunks.
    :raises StoreError: the store does not answer.
    """
    refs = repository.list_snapshots()  # before the packs, which then include all that they need
    verification = Verification(repository, threads, worker_init, share=share, seed=seed)
    sample = verification.sample
    entries = trash.read_trash(repository.backend, repository.cipher)
    packs = StoredPacks(repository, trash.named_packs(entries), repository.list_packs())
    _, problems = Keyring(repository.backend, repository.config.repository_id).list()
    for problem in [*problems, *(entry.damage for entry in entries if entry.damage)]:
        verification.report(problem)
    _check_spare_config(repository)
    intact = dict.fromkeys(refs, True)
    lost: set[SnapshotRef] = set()
    scan_threads = max(threads, MANY_REQUEST_THREADS)

    def check_tree(ref: SnapshotRef, tree: TreeUsage | IntegrityError) -> None:
        problems = verification.add_tree(tree)
        if problems:
            # `tree.entries` are all snapshots with this tree. Versions of weights can share one.
            affected = [ref] if isinstance(tree, IntegrityError) else tree.entries
            intact.update(dict.fromkeys(affected, False))
            if any(map(is_loss, problems)):
                lost.update(affected)

    def note_unreadable_chunks(_: SnapshotRef, tree: TreeUsage | IntegrityError) -> None:
        if isinstance(tree, IntegrityError):
            return
        # A use is what the tree needs of one pack, and `use.entries` are those chunks' positions in it.
        for use in tree.uses:
            if use.pack.digest in sample.unreadable and sample.unreadable.mask(use.pack)[use.entries].any():
                intact.update(dict.fromkeys(tree.entries, False))
                if sample.lost_chunks.mask(use.pack)[use.entries].any():
                    lost.update(tree.entries)

    scan_usage(refs, packs, check_tree, threads=scan_threads, on_damage=verification.report)
    _check_all_packs(verification, packs)
    if sample.unreadable:
        # A second scan finds the snapshots that need the unreadable chunks.
        scan_usage(refs, packs, note_unreadable_chunks, threads=scan_threads)
    # A training frees the data of the checkpoints that it deletes at once, perhaps while we read them.
    for ref in [ref for ref, is_intact in intact.items() if not is_intact]:
        if repository.backend.head(ref.name) is None:
            del intact[ref]
    all_intact = all(intact.values())

    def was_pruned(problem: IntegrityError) -> bool:
        """Return whether a pack that nothing needs any more has been deleted since we began."""
        name = str(problem.fields.get("name"))
        if not isinstance(problem, ObjectMissingError) or not name.startswith(layout.PACKS):
            return False
        return all_intact or layout.digest_of(name) not in verification.needed

    return RepositoryVerifyResult(
        sound=tuple(ref for ref, is_intact in intact.items() if is_intact),
        damaged=tuple(ref for ref, is_intact in intact.items() if not is_intact),
        lost=tuple(ref for ref in intact if ref in lost),
        problems=tuple(problem for problem in verification.problems if not was_pruned(problem)),
        packs=verification.packs_checked,
        chunks=sample.chunks_offered,
        chunks_read=sample.chunks_read,
        bytes_read=sample.bytes_read,
    )


def _check_spare_config(repository: Repository) -> None:
    """Warn if the config's backup copy is missing or differs. No snapshot needs it, so it only warns."""
    backend = repository.backend
    config = Repository.read_config(backend)
    name = layout.SPARE + layout.CONFIG
    size = backend.head(name)
    if size is None:
        repository.warn(SpareConfigError(what="is missing"))
    elif size != len(config) or bytes(backend.get_range(name)) != config:
        repository.warn(SpareConfigError(what="differs from its config"))


def _check_all_packs(verification: Verification, stored: StoredPacks) -> None:
    """Check all chunks of the live packs, and the needed chunks of those that are marked for deletion."""
    unchecked = set(verification.needed) - verification.lost_packs
    for batch in IndexPass(stored.repository, verification.report):
        packs = []
        masks = []
        for pack, health in zip(batch, stored.health(batch), strict=True):
            is_live = health is PackHealth.LIVE
            is_marked_but_needed = health is PackHealth.MARKED and pack.digest in unchecked
            if is_live or is_marked_but_needed:
                packs.append(pack)
                masks.append(verification.needed.mask(pack) | is_live)  # of a live pack, all chunks
                unchecked.discard(pack.digest)
        verification.check_packs(packs, masks)
    if not unchecked:
        return

    # The index lacks these packs. Our restores find them through the trees' own lists of packs (locations),
    # but older releases would not.
    for batch in verification.read_locations():
        packs = [pack for pack in batch if pack.digest in unchecked]
        for pack in packs:
            unchecked.discard(pack.digest)
            name = layout.pack_name(pack.digest)
            verification.report(
                IndexDamagedError(name="of the repository", what=f"it lacks {name}"), harms=False
            )
        verification.check_packs(packs, [verification.needed.mask(pack) for pack in packs])
