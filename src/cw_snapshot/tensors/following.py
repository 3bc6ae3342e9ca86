"""Bringing a replica's copy of the weights to a version, by the patches it lacks or from a keyframe.

A keyframe holds all weights, and a patch the changes of one version (`chain.py`). A *state* is the random id
of the weights that result. A copy counts as a version only after the digest of each piece has matched the
publisher's.

A *chain* is a keyframe and its patches, each of which is a *link*. A replica looks for its own state among
the links, and applies those behind it. Failing that, it tries the chain before (`parent`), and then fetches
the keyframe.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Protocol

import numpy as np

from cw_snapshot._system.json_types import Count, checked
from cw_snapshot.storage.backends.backend import REQUEST_THREADS
from cw_snapshot.storage.errors import IntegrityError, SnapshotNotFoundError
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.tensors.chain import Chain, Link
from cw_snapshot.tensors.entries import Entry
from cw_snapshot.tensors.errors import TensorsDamagedError
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.patches import apply_patch, digest
from cw_snapshot.tensors.series import Series
from cw_snapshot.tensors.streams import THREADS, RankReader, WeightsValues, parsing

PATCH_MEMORY = 256 << 20
"""The most bytes of patches that are fetched at once, unless one version's are more."""

Arrays = Mapping[Piece, ByteArray]
"""Whole tensors, with their bytes."""


@dataclass(frozen=True)
class WeightsVersion:
    """Says which weights a copy holds."""

    name: str
    id: str
    version: int | None
    """The publisher's number. A checkpoint has none."""
    state: str


class WeightsCopy(Protocol):
    """Where a replica keeps the weights: in memory or in a folder."""

    def states(self) -> Sequence[str]:
        """Return the states from which a change can begin, the cheapest first."""

    def holding(self, state: str, tensors: Sequence[Piece]) -> Arrays | None:
        """Return the copy's tensors if the copy is at this state, or else None."""

    def begin(self, state: str | None, tensors: Sequence[Piece], files: Mapping[str, bytes]) -> Arrays:
        """Return writable tensors from which to build a version. Until `finish`, they have no state.

        :param state: the one of `states()` that the tensors must hold. None if a keyframe will fill them.
        :param files: the keyframe's small files, if `state` is None.
        """

    def finish(self, version: WeightsVersion) -> None:
        """Record that the tensors from `begin` now hold this version."""


class MemoryCopy:
    """A `WeightsCopy` in this process's memory, which is changed in place."""

    def __init__(self) -> None:
        self._state: str | None = None
        self._arrays: dict[Piece, ByteArray] = {}

    def states(self) -> Sequence[str]:
        return [self._state] if self._state else []

    def holding(self, state: str, tensors: Sequence[Piece]) -> Arrays | None:
        return self._arrays if state == self._state and set(tensors) == self._arrays.keys() else None

    def begin(self, state: str | None, tensors: Sequence[Piece], files: Mapping[str, bytes]) -> Arrays:
        self._state = None
        if set(tensors) != self._arrays.keys():
            self._arrays = {}  # free the old copy before the memory is checked
            require_memory(sum(tensor.nbytes for tensor in tensors), "a copy of the weights")
            self._arrays = {tensor: np.empty(tensor.nbytes, np.uint8) for tensor in tensors}
        return self._arrays

    def finish(self, version: WeightsVersion) -> None:
        self._state = version.state


class VersionReader:
    """Reads one version of weights."""

    def __init__(self, series: Series, commit: Commit) -> None:
        self._series = series
        self._commit = commit
        self._name = f"{commit.job}/{commit.snapshot}"
        with parsing(self._name):
            self._chain = Chain.of(commit)
            number = checked(commit.summary.get("version"), Count, "its version")
            self.version = WeightsVersion(commit.job, commit.snapshot, number, self._chain.links[-1].state)
            self._last_entry = Entry(series.repository, commit, self._chain.links[-1].nodes)
            self.tensors = list(self._last_entry.tensors.values())
            rank_values = [
                checked(values, WeightsValues, "its metadata") for values in self._last_entry.metadata
            ]
            self._digests = [piece_digest for values in rank_values for piece_digest in values["digests"]]
            self.aliases = rank_values[0]["aliases"]
            """For each tied tensor, the name under which it is stored."""
            if not set(self.aliases.values()) <= self._last_entry.tensors.keys():
                raise ValueError("a tensor is tied to another tensor that this version lacks")

    @property
    def _patches_since_keyframe(self) -> tuple[Link, ...]:
        return self._chain.links[1:]

    def update(self, copy: WeightsCopy) -> None:
        """Make the copy hold this version.

        :raises TensorsDamagedError: not even the keyframe and its patches give the publisher's digests.
        """
        arrays = copy.holding(self.version.state, self.tensors)
        if arrays is not None:
            with suppress(TensorsDamagedError):
                return self._patch_and_check(arrays, patches=None)
        else:
            route = self._route(copy.states())
            if route:
                state, patches = route
                try:
                    return self._build(copy, state, patches)
                except TensorsDamagedError:
                    pass  # the copy did not hold the state that it claimed
                except IntegrityError:
                    if set(patches) <= set(self._chain.links):
                        raise  # starting from the keyframe would need the same damaged patches

        # The copy is of no use, so start from the keyframe.
        return self._build(copy, state=None, patches=self._patches_since_keyframe)

    def _route(self, states: Sequence[str]) -> tuple[str, Sequence[Link]] | None:
        """Return the first of `states` from which patches lead to this version, and those patches."""
        for state in states:
            patches = self._chain.after(state)
            if patches is not None:
                return state, patches
            # The parent's chain ends with the weights of our keyframe, so our patches continue it.
            if self._parent_chain:
                patches = self._parent_chain.after(state)
                if patches is not None:
                    return state, patches + self._patches_since_keyframe
        return None

    @cached_property
    def _parent_chain(self) -> Chain | None:
        with suppress(SnapshotNotFoundError, IntegrityError, ValueError):
            if self._chain.parent:
                return Chain.of(self._series.read(self._chain.parent))
        return None

    def _build(self, copy: WeightsCopy, state: str | None, patches: Sequence[Link]) -> None:
        """Apply the patches to the copy's `state`, or to the keyframe for None, and check the result."""
        batches = _batches(patches)
        # Fetch before the copy is touched: if the store does not answer, the copy keeps its state.
        fetched_patches = self._fetch(next(batches))
        if state is None:
            keyframe = self._entry(self._chain.links[0])
            arrays = copy.begin(None, self.tensors, keyframe.ranks[0].files())
            keyframe.read(arrays)
        else:
            arrays = copy.begin(state, self.tensors, {})
        # Each round applies the batch before. The last batch is applied together with the check.
        for batch in batches:
            self._patch(arrays, fetched_patches)
            fetched_patches.clear()  # free this batch before the next is fetched
            fetched_patches = self._fetch(batch)
        self._patch_and_check(arrays, fetched_patches)
        copy.finish(self.version)

    def _entry(self, link: Link) -> Entry:
        if link == self._chain.links[-1]:
            return self._last_entry
        entry = Entry(self._series.repository, self._commit, link.nodes)
        if set(entry.pieces) != set(self._last_entry.pieces):
            raise TensorsDamagedError(
                entry=self._name, what="its keyframe and patches have different tensors"
            )
        return entry

    def _fetch(self, links: Sequence[Link]) -> dict[Piece, list[ByteArray]]:
        """Return each piece's patches, in their order."""

        def read(rank: RankReader) -> dict[Piece, ByteArray]:
            data = np.empty(
                max((offset + size for offset, size in rank.places.values()), default=0), np.uint8
            )
            rank.read([(0, data)], threads=1)
            return {piece: data[offset : offset + size] for piece, (offset, size) in rank.places.items()}

        nbytes = sum(link.nbytes for link in links)
        if nbytes > PATCH_MEMORY:
            require_memory(nbytes, "a patch of the weights")
        patches: dict[Piece, list[ByteArray]] = {}
        with ThreadPoolExecutor(REQUEST_THREADS) as pool:
            ranks = [rank for entry in pool.map(self._entry, links) for rank in entry.ranks]
            for rank_patches in pool.map(read, ranks):
                for piece, patch in rank_patches.items():
                    patches.setdefault(piece, []).append(patch)
        return patches

    def _patch(self, arrays: Arrays, patches: Mapping[Piece, Sequence[ByteArray]]) -> None:
        with parsing(self._name), ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(partial(_patch_piece, arrays), patches, patches.values()))

    def _patch_and_check(
        self, arrays: Arrays, patches: Mapping[Piece, Sequence[ByteArray]] | None = None
    ) -> None:
        """Compare each piece's digest. Its last patches are applied just before, while the CPU caches it."""

        def check(piece: Piece, expected: str) -> None:
            piece_patches = patches.get(piece, ()) if patches else ()
            piece_bytes = _patch_piece(arrays, piece, piece_patches)
            if digest(piece_bytes) != expected:
                raise ValueError(f"the digest of {piece.name[:200]!r} differs from the publisher's")

        with parsing(self._name), ThreadPoolExecutor(THREADS) as pool:
            if len(self._digests) != len(self._last_entry.pieces):
                raise ValueError("the number of checksums differs from the number of tensor shards")
            list(pool.map(check, self._last_entry.pieces, self._digests))


def _batches(links: Sequence[Link]) -> Iterator[Sequence[Link]]:
    """Yield the links in groups that fit `PATCH_MEMORY`. There is at least one group, which may be empty."""
    batch: list[Link] = []
    for link in links:
        if batch and link.nbytes + sum(other.nbytes for other in batch) > PATCH_MEMORY:
            yield batch
            batch = []
        batch.append(link)
    yield batch


def _patch_piece(arrays: Arrays, piece: Piece, patches: Sequence[ByteArray]) -> ByteArray:
    """Apply a piece's patches within its whole tensor, and return the piece's bytes."""
    box = piece.whole.view(arrays[piece.whole], piece)
    piece_bytes = np.ascontiguousarray(box).reshape(-1)
    for patch in patches:
        apply_patch(piece_bytes, patch, piece.width)
    # A box that is not contiguous was patched in a copy.
    if patches and not box.flags.c_contiguous:
        box[...] = piece_bytes.reshape(box.shape)
    return piece_bytes
