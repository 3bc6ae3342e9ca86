"""Verifying that a snapshot is complete and unchanged.

Problems are collected, not raised, so that one run reports them all. Errors of the store itself (it does not
answer, it refuses) are raised: they say nothing about the snapshot.

`verify_snapshot` checks, in this order:

1. the commit, and the index objects that it names. Others are read only if chunks must be searched for;
2. each tree's manifest, and that each chunk is in an existing pack. Packs are found through the tree's
   *locations*, its stored list of packs, or else through the index;
3. each needed pack's *footer*, its own list of chunks;
4. the chunks themselves, or a sample of them.

The result has three grades of damage. Any problem makes it not `ok`. The snapshot is `harmed` if a restore
would fail, and `lost` if no repair can change that.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import TypeVar

import numpy as np

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import MANY_REQUEST_THREADS, REQUEST_THREADS, threads_for
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.locations import read_locations
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    ChunkMissingError,
    ForeignObjectError,
    IntegrityError,
    ManifestDamagedError,
    ObjectMissingError,
    ObjectUnreadableError,
    PackDamagedError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.format.chunk_ids import id_hex
from cw_snapshot.storage.format.commit import Commit, SnapshotRef, folders_of
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.format.packs import ENTRY_SIZE, read_footer
from cw_snapshot.storage.maintenance.chunk_marks import ChunkMarks, EntryMask, table_of
from cw_snapshot.storage.maintenance.chunk_sample import VerifiedSample
from cw_snapshot.storage.maintenance.index_pass import IndexPass
from cw_snapshot.storage.maintenance.usage import StoredPacks, TreeUsage, scan_usage
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.read.read_plan import ReadLimits, find_wrong_length
from cw_snapshot.storage.read.reader import ProgressCallback

T = TypeVar("T")

_MAYBE_REPAIRABLE = (UnsupportedFormatError, ForeignObjectError, ObjectUnreadableError, ChunkMissingError)


@dataclass(frozen=True)
class VerifyResult:
    """The result of verifying one snapshot."""

    ref: SnapshotRef
    problems: tuple[IntegrityError, ...]
    manifests: int
    """The number of intact manifests."""
    packs: int
    """The number of indexed packs that the snapshot needs."""
    chunks: int
    """The number of stored chunks that the snapshot needs. Groups of trees may each need their own copy."""
    chunks_read: int
    """The number of chunks that were read back, decompressed and verified."""
    bytes_read: int
    """The decompressed size of the chunks that were read."""
    harm: tuple[IntegrityError, ...] = ()
    """The problems found that affect a restore. That excludes damage to a pack's own list of its chunks, and
    to a chunk that is intact in another pack.
    """
    kind: EntryKind | None = None
    """None if the commit can't be read."""

    @property
    def ok(self) -> bool:
        return not self.problems

    @property
    def harmed(self) -> bool:
        """Whether a full restore is impossible. Damage to the chunk index alone does not prevent one, since
        each pack lists its own chunks.
        """
        return not all(map(_concerns_index, self.harm))

    @property
    def lost(self) -> bool:
        """Whether the snapshot is damaged beyond repair: see :func:`is_loss`."""
        return any(map(is_loss, self.harm))


def _concerns_index(problem: IntegrityError) -> bool:
    return str(problem.fields.get("name")).startswith((layout.INDEXES, layout.LOCATIONS))


def is_loss(problem: IntegrityError) -> bool:
    """Return whether this problem damages a snapshot beyond repair. Other problems may go away with another
    version of cw-snapshot, a healthy disk or a rebuilt chunk index.
    """
    # `nowhere` says that all packs were searched, so a rebuilt index would not have the chunk either.
    if isinstance(problem, ChunkMissingError) and problem.fields.get("nowhere"):
        return True
    return not (_concerns_index(problem) or isinstance(problem, _MAYBE_REPAIRABLE))


def verify_snapshot(
    repository: Repository,
    ref: SnapshotRef,
    *,
    threads: int,
    share: float = 1.0,
    seed: int = 0,
    progress: ProgressCallback | None = None,
    worker_init: Callable[[], None] | None = None,
    limits: ReadLimits | None = None,
) -> VerifyResult:
    """Verify commit, manifests, locations, own index objects, packs and chunks of `ref`.

    :param share: the part of the chunks to read back, from 0.0 (presence only) to 1.0.
    :param seed: selects the sample; another seed reads other chunks.
    :param progress: called with the decompressed bytes read and those to read.
    :raises SnapshotNotFoundError: there is no such snapshot.
    :raises StoreError: the store does not answer.
    """
    if not 0.0 <= share <= 1.0:
        raise UsageError(what=f"A share of {share} is not between 0 and 1.")
    verification = Verification(repository, threads, worker_init, share=share, seed=seed)
    commit = verification.attempt(lambda: repository.read_commit(ref))
    if commit is None:
        return verification.result(ref, None)

    verification.check_indexes(commit)
    entries = trash.read_trash(repository.backend, repository.cipher, folders=folders_of(commit.nodes))
    packs = StoredPacks(repository, trash.named_packs(entries))
    scan_usage(
        [ref],
        packs,
        lambda _, tree: verification.add_tree(tree),
        threads=REQUEST_THREADS,  # no more, since each asks for its packs with many threads of its own
        on_damage=verification.report,
    )
    if verification.manifests < len(commit.nodes):
        _raise_if_deleted(repository, ref, verification)

    verification.sample.expect(verification.needed.raw_bytes, limits, progress)
    _check_needed_packs(repository, verification)
    if verification.problems:
        _raise_if_deleted(repository, ref, verification)
    return verification.result(ref, kind_of(commit))


def _raise_if_deleted(repository: Repository, ref: SnapshotRef, verification: Verification) -> None:
    """Raise `SnapshotNotFoundError` if the snapshot was deleted meanwhile: missing data is then no damage."""
    verification.attempt(lambda: repository.read_commit(ref))


def _check_needed_packs(repository: Repository, verification: Verification) -> None:
    """Check each pack that the trees need. The index is read only for packs that no locations list."""
    unchecked = set(verification.needed) - verification.lost_packs
    if not unchecked:
        return
    for batch in chain(verification.read_locations(), IndexPass(repository, verification.report)):
        packs = [pack for pack in batch if pack.digest in unchecked]
        unchecked.difference_update(pack.digest for pack in packs)
        verification.check_packs(packs, [verification.needed.mask(pack) for pack in packs])
        if not unchecked:
            return
    for digest in unchecked:
        verification.report(
            ObjectMissingError(name=layout.pack_name(digest), store=repository.backend.location)
        )


class Verification:
    """Runs the checks of one verification, and collects their problems and counts. First every tree is
    checked, which adds its chunks to `needed`; then the packs are, a batch at a time.

    :param share: the part of the chunks to read back.
    :param seed: selects them.
    """

    def __init__(
        self,
        repository: Repository,
        threads: int,
        worker_init: Callable[[], None] | None,
        *,
        share: float,
        seed: int,
    ) -> None:
        self._repository = repository
        self._threads = threads
        self._worker_init = worker_init
        self._lock = threading.Lock()
        self._problems: list[IntegrityError] = []
        self._harm: list[IntegrityError] = []

        # From the check of the trees.
        self.manifests = 0
        self._locations = Counter[str]()
        """By the digest of the locations in which needed chunks were found, how many those packs have."""
        self.needed = ChunkMarks()
        """The set of stored chunks that the checked trees need. Iterating gives their packs' digests."""
        self.lost_packs: set[str] = set()
        """The digests of the needed packs that are known to be missing, or of the wrong size."""

        # From the check of the packs.
        self.packs_checked = 0
        self.sample = VerifiedSample(
            repository, self._run_parallel, self.report, is_loss, share=share, seed=seed
        )

    def report(self, problem: IntegrityError, *, harms: bool = True) -> None:
        """Record a problem. `harms` says whether it would make a restore fail."""
        with self._lock:
            self._problems.append(problem)
            if harms:
                self._harm.append(problem)

    def attempt(self, step: Callable[[], T]) -> T | None:
        """Run `step` and return its result. If it raises an `IntegrityError`, record that and return None."""
        try:
            return step()
        except IntegrityError as problem:
            self.report(problem)
            return None

    @property
    def problems(self) -> tuple[IntegrityError, ...]:
        """The recorded problems, each once, even if many snapshots share it."""
        by_message = {problem.message: problem for problem in self._problems}
        return tuple(by_message[message] for message in sorted(by_message))

    def result(self, ref: SnapshotRef, kind: EntryKind | None) -> VerifyResult:
        return VerifyResult(
            ref=ref,
            problems=self.problems,
            manifests=self.manifests,
            packs=len(self.needed),
            chunks=self.needed.chunks,
            chunks_read=self.sample.chunks_read,
            bytes_read=self.sample.bytes_read,
            harm=tuple(self._harm),
            kind=kind,
        )

    def check_indexes(self, commit: Commit) -> None:
        """Check the index objects that were written for a snapshot, unless a prune has merged them."""

        def check(key: str) -> None:
            try:
                self._repository.read_index(key)
            except ObjectMissingError:
                return
            except IntegrityError as problem:
                self.report(problem)

        keys = self._repository.index_keys(dict.fromkeys(commit.indexes), folders_of(commit.nodes))
        # A tree's index object is about as large as its manifest.
        self._run_parallel(keys, check, PipelineMonitor(), threads_for(node.size for node in commit.nodes))

    def add_tree(self, tree: TreeUsage | IntegrityError) -> list[IntegrityError]:
        """Add a tree's chunks to `needed`, compare their lengths with its manifest, and record and return its
        problems. A pack that a problem names is added to `lost_packs`.
        """
        if isinstance(tree, IntegrityError):
            problems = [tree]
        else:
            problems = [*tree.problems, *self._add_needed_chunks(tree)]
        for problem in problems:
            self.report(problem)
            name = str(problem.fields.get("name"))
            digest = layout.digest_of(name)
            if name.startswith(layout.PACKS) and digest:
                self.lost_packs.add(digest)
        return problems

    def _add_needed_chunks(self, tree: TreeUsage) -> list[IntegrityError]:
        """Count a tree's manifest and add its chunks to `needed`. Return the error of a wrong length."""
        manifest = tree.manifest
        if manifest is None:
            return []
        self.manifests += 1
        raw_sizes = np.zeros(len(manifest.chunks), dtype=np.uint32)
        for use in tree.uses:
            self.needed.add(use.pack, use.entries)
            raw_sizes[use.numbers] = use.pack.entries["raw"][use.entries]
            if use.locations:
                self._locations[use.locations] += len(use.pack.entries)
        extents = [stream.extents for stream in manifest.streams.values()]
        wrong_chunk = find_wrong_length(extents, np.flatnonzero(raw_sizes), raw_sizes)
        if wrong_chunk is not None:
            what = f"chunk {id_hex(manifest.chunks[wrong_chunk])} has another length in its pack"
            return [ManifestDamagedError(name=layout.manifest_name(tree.node.digest), what=what)]
        return []

    def read_locations(self) -> Iterator[list[IndexedPack]]:
        """Yield the packs of the locations in which a needed chunk was found. Small ones come together."""

        def read(packs: dict[str, IndexedPack], digest: str) -> None:
            with suppress(IntegrityError):  # its snapshot was deleted meanwhile
                packs.update({pack.digest: pack for pack in read_locations(self._repository, digest)})

        digests = sorted(self._locations)
        at_once = threads_for(ENTRY_SIZE * count for count in self._locations.values())
        for first in range(0, len(digests), at_once):
            packs: dict[str, IndexedPack] = {}
            self._run_parallel(
                digests[first : first + at_once], partial(read, packs), PipelineMonitor(), at_once
            )
            yield [packs[digest] for digest in sorted(packs)]  # so that a seed selects the same chunks

    def check_packs(self, packs: Sequence[IndexedPack], masks: Sequence[EntryMask]) -> None:
        """Check that the footers of these packs agree with the index or locations that list them, and read
        back the sample of their flagged chunks.
        """
        if not packs:
            return
        self._run_parallel(
            packs, self._check_footer, PipelineMonitor(), max(self._threads, MANY_REQUEST_THREADS)
        )
        self.packs_checked += len(packs)
        self.sample.read_share_of(packs, table_of(packs, masks))

    def _check_footer(self, pack: IndexedPack) -> None:
        name = layout.pack_name(pack.digest)
        try:
            entries = read_footer(self._repository.backend, name, pack.size, self._repository.cipher).entries
        except IntegrityError as problem:
            # A restore does not read footers, so a damaged footer does not harm it.
            self.report(problem, harms=not isinstance(problem, PackDamagedError))
            return
        if not all(np.array_equal(entries[key], pack.entries[key]) for key in ("id", "offset", "stored")):
            what = "the list of chunks in its footer differs from the repository's index"
            self.report(PackDamagedError(name=name, what=what), harms=False)

    def _run_parallel(
        self, tasks: Sequence[T], work: Callable[[T], None], monitor: PipelineMonitor, threads: int = 0
    ) -> None:
        run_workers(
            monitor,
            tasks,
            lambda: work,
            name="cw-verify",
            threads=threads or self._threads,
            worker_init=self._worker_init,
        )
