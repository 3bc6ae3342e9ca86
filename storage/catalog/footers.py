"""Reading the footers of many packs: what to do without an index."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from cw_snapshot.storage.backends.backend import REQUEST_THREADS, Backend
from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.format.packs import read_footer


def read_footers(
    backend: Backend, sealer: RepositoryCipher, sizes: Mapping[str, int]
) -> tuple[list[IndexedPack], list[IntegrityError]]:
    """The index data of these packs by digest, and the errors of unreadable ones.

    :param sizes: bytes of each pack, by digest.
    """

    def read(digest: str) -> IndexedPack | IntegrityError:
        try:
            footer = read_footer(backend, pack_name(digest), sizes[digest], sealer)
        except IntegrityError as error:
            return error
        return IndexedPack(digest, sizes[digest], footer.entries, footer.salt)

    with ThreadPoolExecutor(REQUEST_THREADS) as pool:
        results = list(pool.map(read, sorted(sizes)))
    packs = [found for found in results if isinstance(found, IndexedPack)]
    return packs, [found for found in results if isinstance(found, IntegrityError)]
