"""The check before the commit of a take with agents of older releases.

Those agents neither find known chunks nor check their packs. The coordinator does both, with the whole index.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

from cw_snapshot.storage.backends.backend import REQUEST_THREADS
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.index import ChunkIndex


def packs_exist(repository: Repository, index: ChunkIndex, indexes: Sequence[str]) -> bool:
    """Return whether the store still has every pack that a new snapshot may need: those in `index` whose
    chunks its take could reuse, and those that the take wrote, which the index objects `indexes` list.
    """

    def packs_in(digest: str) -> list[str]:
        return [pack.digest for pack in repository.read_index(digest)]

    with ThreadPoolExecutor(REQUEST_THREADS) as pool:
        try:
            written_packs = list(pool.map(packs_in, indexes))
        except IntegrityError:  # a prune may have merged the index object with others
            return False
    needed = {*index.live_packs, *chain.from_iterable(written_packs)}
    return needed <= repository.list_packs().keys()
