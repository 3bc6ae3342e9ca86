"""A trainer without torch: arrays of which each step changes a few elements a little."""

import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.tensors.publishing import VersionWriter
from cw_snapshot.tensors.series import Series
from tests.tensors.arrays import cut

NAME = "m.weights"
FILES = {"config.json": b'{"n": 1}'}


def series_in(repository):
    return Series(repository, NAME, EntryKind.WEIGHTS)


class Trainer:
    """:param axis: along which the ranks, which are threads, divide the matrices."""

    def __init__(self, repository, ranks=1, axis=0, seed=0, **options):
        self.random, self.axis = np.random.default_rng(seed), axis
        self.weights = {
            "embedding": self.random.integers(0, 1 << 16, (500, 400), np.uint16),
            "matrix": self.random.integers(0, 1 << 32, (101, 300), np.uint32),
            "flags": self.random.integers(0, 2, 7).astype(bool),
            "count": np.array(3, np.int64),
            "empty": np.zeros((0, 3), np.float32),
        }
        self.published = {}
        """The bytes of each tensor, by the version's id."""
        self.failing_rank = None
        barrier, values = threading.Barrier(ranks, timeout=30), [None] * ranks

        def all_gather(rank, value):
            values[rank] = value
            barrier.wait()
            gathered = list(values)
            barrier.wait()
            return gathered

        self.writers = [
            VersionWriter(
                series_in(repository),
                files=FILES,
                rank=rank,
                all_gather=lambda value, rank=rank: all_gather(rank, value),
                **options,
            )
            for rank in range(ranks)
        ]

    def step(self, version):
        """Change one element in a hundred, publish, and return the id."""
        for name in ("embedding", "matrix", "count"):
            array = self.weights[name]
            array += (self.random.random(array.shape) < 0.01) * self.random.integers(
                1, 4, array.shape, array.dtype
            )
        ranks = self.start(version)
        (id_,) = {rank.result() for rank in ranks}
        self.published[id_] = {name: array.tobytes() for name, array in self.weights.items()}
        return id_

    def start(self, version):
        def publish(rank):
            id_ = self.writers[rank].publish(lambda: self.pieces(rank), version)
            self.writers[rank].maintain()
            return id_

        with ThreadPoolExecutor(len(self.writers)) as pool:
            return [pool.submit(publish, rank) for rank in range(len(self.writers))]

    def pieces(self, rank):
        if rank == self.failing_rank:
            raise OSError("no luck")
        return dict(
            cut(name, array, len(self.writers), self.axis)[rank]
            if array.ndim == 2
            else cut(name, array, 1)[0]
            for name, array in self.weights.items()
        )

    def matches(self, staged):
        found = {tensor.name: data.tobytes() for tensor, data in staged.arrays.items()}
        return found == self.published[staged.version.id]
