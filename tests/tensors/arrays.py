"""Arrays as pieces, and a repository that counts what it is asked."""

from itertools import pairwise

import numpy as np

from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.tensors.layout import Piece


class CountingBackend(DirectoryBackend):
    fetched = 0
    """The bytes that were read from packs."""

    def __init__(self, folder):
        super().__init__(folder, create=True)
        self.requests = []
        self.before = lambda method, name: None
        for method in ("put", "put_if_absent", "get_range", "get_range_into", "list", "head", "delete"):
            setattr(self, method, self._counted(method, getattr(self, method)))

    def _counted(self, method, call):
        def counted(name, *more):
            self.before(method, name)
            self.requests.append((method, name.partition("/")[0]))
            result = call(name, *more)
            if method == "get_range_into":
                self.fetched += len(result)
            return result

        return counted


def repository_in(folder, **options):
    return Repository.init(CountingBackend(folder / "repository"), **options)


def cut(name, array, count, axis=0):
    """Divide an array along an axis, and return each piece with its bytes."""
    whole = Piece.of_whole(name, array.dtype.name, array.shape)
    if not array.ndim:
        return [(whole, array.reshape(1).view(np.uint8))]
    parts = []
    for begin, end in pairwise(array.shape[axis] * n // count for n in range(count + 1)):
        part = np.take(array, range(begin, end), axis)
        offsets = tuple(begin if n == axis else 0 for n in range(array.ndim))
        parts.append(
            (Piece(name, whole.dtype, whole.shape, offsets, part.shape), part.reshape(-1).view(np.uint8))
        )
    return parts
