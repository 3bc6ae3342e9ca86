"""Dividing the reading of a tree among several processes.

Each part has some of the packs, and all pages whose chunks are in them, of whichever stream. So a chunk that
several ranks have is still fetched and decoded once, and no part needs the whole manifest.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache

import numpy as np

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack
from cw_snapshot.storage.format.manifest import ZERO, Manifest, ManifestRef
from cw_snapshot.storage.read.reader import TreeReader


@dataclass(frozen=True)
class TreePart:
    """Some pages of a tree's streams, none of them zero pages, and the packs with their chunks. Picklable."""

    ref: ManifestRef
    manifest: Manifest
    packs: list[IndexedPack]

    def reader(self, repository: Repository) -> TreeReader:
        """Return a reader for which the streams have only these pages."""
        index = ChunkIndex(self.packs)
        index.wider = cache(repository.load_index)
        return TreeReader(repository, self.ref, index=index, manifest=self.manifest)


def divide(reader: TreeReader, ref: ManifestRef, names: Sequence[str], count: int) -> list[TreePart]:
    """Divide the data pages of the named streams into at most `count` parts of about equal size.

    :raises IntegrityError: a chunk is missing.
    """
    index, table = reader.locate()
    pack_of_chunk = np.zeros(len(reader.chunks), np.int64)
    pack_of_chunk[table.number] = table.pack
    all_extents = {name: reader.streams[name].extents for name in names}
    data_extents = {name: extents[extents["chunk"] != ZERO] for name, extents in all_extents.items()}
    pages_by_pack = np.zeros(len(index.packs))
    for extents in data_extents.values():
        pages_by_pack += np.bincount(pack_of_chunk[extents["chunk"]], extents["pages"], len(pages_by_pack))

    # Lay the packs end to end, and cut that line into `count` equal parts. A pack goes where its middle is.
    middles = np.cumsum(pages_by_pack) - pages_by_pack / 2
    part_of_pack = (middles * count / max(pages_by_pack.sum(), 1)).astype(np.int64)

    parts = []
    for part in np.unique(part_of_pack[pages_by_pack > 0]):
        has_pack = (part_of_pack == part) & (pages_by_pack > 0)
        has_chunk = has_pack[pack_of_chunk]
        # A part's manifest lists only its own chunks, so they get new numbers.
        new_numbers = np.cumsum(has_chunk) - 1
        streams = {}
        for name, extents in data_extents.items():
            part_extents = extents[has_chunk[extents["chunk"]]]
            part_extents["chunk"] = new_numbers[part_extents["chunk"]]
            streams[name] = replace(reader.streams[name], extents=part_extents)
        manifest = Manifest({}, streams, reader.chunks[has_chunk])
        parts.append(TreePart(ref, manifest, index.indexed_packs(np.flatnonzero(has_pack).tolist())))
    return parts
