"""Restoring a rank of floats from a directory into another process, plain and encrypted."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from benchmarks.new_memory import fill, new_memory
from benchmarks.report import Row, against, at_most
from benchmarks.scale.costs import Cost, measured
from cw_snapshot._system.destinations import Destination, spans_of
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.read.bytes_streams import PlainSink
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.writer import TreeWriter

GIL_GOAL, THREADS_GOAL, LIMIT_GOAL = 0.1, 1.2, 1.2
MEMORY_GOAL = 128
"""Megabytes on two threads, however large the rank: six reads, and the threads' buffers."""
_BLOCK = 4 << 20


class _Floats:
    """A `PageSource` of normally distributed floats, in which no page repeats."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._block = np.random.default_rng(0).standard_normal(_BLOCK // 4, np.float32).view(np.uint8)

    def runs(self) -> Sequence[tuple[int, int]]:
        return [(0, self._size)]

    def read_into(self, start: int, buffer: memoryview) -> None:
        numbers = np.arange(start, start + len(buffer), PAGE_SIZE, dtype=np.uint64)
        pages = np.frombuffer(buffer, np.uint8).reshape(-1, PAGE_SIZE)
        pages[:] = self._block.reshape(-1, PAGE_SIZE)[numbers % _BLOCK // PAGE_SIZE]
        pages.view(np.uint64)[:] ^= (numbers // _BLOCK)[:, None]

    def finish(self) -> None:
        pass


def _store(repository: Repository, size: int) -> ManifestRef:
    with TreeWriter(repository, LocalBroker(ChunkIndex(())), threads=2, memory=256 << 20) as writer:
        writer.add_stream("pages", _Floats(size), "pages")
        return writer.finish({})


def _restore(name: str, repository: Repository, ref: ManifestRef, size: int, threads: int) -> Cost:
    with new_memory(size) as (memory, start), measured(name, "GB", size / 1e9) as cost:
        sink = PlainSink([Destination(spans_of(0, size, start), memory.pid, memory.fd)])
        TreeReader(repository, ref).restore_pages({"pages": sink}, threads=threads)
    return cost


def _limit(repository: Repository, ref: ManifestRef, size: int) -> float:
    """Return the processor seconds outside Python for decoding the rank and for filling as many new pages."""
    with new_memory(size) as (memory, start), measured("", "GB", size / 1e9) as cost:
        TreeReader(repository, ref).restore_pages({"pages": PlainSink()}, threads=2)
        fill(memory, start, size, 2)
    return cost.cpu - cost.gil


def measure(quick: bool) -> list[Cost | Row]:
    small = (16 if quick else 100) << 20
    found: list[Cost | Row] = []
    for kind, keys in (("plain", []), ("encrypted", [KeyFile(bytes(32), "FILE")])):
        name, costs = f"restore, directory, {kind}", []
        for size in (small, 10 * small):
            with tempfile.TemporaryDirectory(prefix="cw-scale-") as folder:
                repository = Repository.init(DirectoryBackend(Path(folder), create=True), keys=keys)
                ref = _store(repository, size)
                _restore(name, repository, ref, size, 2)  # a VM's host may have to provide these pages first
                costs.append(_restore(name, repository, ref, size, 2))
                if size > small:
                    many = replace(_restore(name, repository, ref, size, 128), name=f"{name}, 128 threads")
                    limit = _limit(repository, ref, size)
        few, row = costs[-1], f"restore_{kind}"
        found += [
            *costs,
            many,
            at_most(f"{row}_gil", few.gil / few.count, unit="s/GB", most=GIL_GOAL),
            against(
                f"{row}_128_threads", [many.cpu], [few.cpu], unit="s", peer="2 threads", most=THREADS_GOAL
            ),
            against(f"{row}_cpu", [few.cpu], [limit], unit="s", peer="decoding and filling", most=LIMIT_GOAL),
            at_most(f"{row}_memory", few.memory / 1e6, unit="MB", most=MEMORY_GOAL),
        ]
    return found
