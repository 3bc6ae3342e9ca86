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
    pack_of = np.zeros(len(reader.chunks), np.int64)
    pack_of[table.number] = table.pack
    whole = {name: reader.streams[name].extents for name in names}
    data = {name: extents[extents["chunk"] != ZERO] for name, extents in whole.items()}
    pages = np.zeros(len(index.packs))
    for extents in data.values():
        pages += np.bincount(pack_of[extents["chunk"]], extents["pages"], len(pages))
    part_of = ((np.cumsum(pages) - pages / 2) * count / max(pages.sum(), 1)).astype(np.int64)
    parts = []
    for part in np.unique(part_of[pages > 0]):
        own_packs = (part_of == part) & (pages > 0)
        own_chunks = own_packs[pack_of]
        numbers = np.cumsum(own_chunks) - 1
        streams = {}
        for name, extents in data.items():
            own = extents[own_chunks[extents["chunk"]]]
            own["chunk"] = numbers[own["chunk"]]
            streams[name] = replace(reader.streams[name], extents=own)
        manifest = Manifest({}, streams, reader.chunks[own_chunks])
        parts.append(TreePart(ref, manifest, index.indexed_packs(np.flatnonzero(own_packs).tolist())))
    return parts
