"""Store a node's data in the repository after the pause."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.priority import yield_to_job
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.cost.predict import Prediction
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.memory.shadow_pages import Stream
from cw_snapshot.snapshot.metadata_schema import fault_in
from cw_snapshot.snapshot.preflight.headroom import free_bytes
from cw_snapshot.snapshot.take import NodeTake
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.manifest import ManifestRef
from cw_snapshot.storage.read_ahead import AheadLimits
from cw_snapshot.storage.repository import Repository
from cw_snapshot.storage.writer import TreeWriter, WriteStats

_MEMORY_PARTS = 4
"""Buffers get 1/N of the available memory ..."""
_LEAST_MEMORY = 512 << 20
"""... but no less than this."""


def usual_memory() -> int:
    """Buffer size in bytes without `--limit-memory`."""
    return max(procfs.meminfo()["MemAvailable"] // _MEMORY_PARTS, _LEAST_MEMORY)


def share_memory(settings: Settings) -> tuple[Settings, AheadLimits]:
    """Split memory for reading trees and storing them again. Returns the writer's settings and the reader's
    budget for repeated chunks, which is half of what the writer can spare."""
    memory = settings.limit_memory or usual_memory()
    kept = max(0, memory - _LEAST_MEMORY) // 2
    return replace(settings, limit_memory=memory - kept), AheadLimits(kept=kept)


def tree_writer(
    repository: Repository, broker: ChunkBroker, settings: Settings, progress: Callable[[WriteStats], None]
) -> TreeWriter:
    """A writer for one tree, whose threads take only what the job leaves."""
    usual = usual_memory()
    return TreeWriter(
        repository,
        broker,
        threads=settings.threads,
        memory=settings.limit_memory or usual,
        compression=settings.compression,
        progress=progress,
        worker_init=yield_to_job,
    )


def about_room(settings: Settings, predicted: Prediction) -> list[Finding]:
    """A warning when the disk of the repository may be too small for the snapshot. S3 does not report free
    space."""
    if settings.repository is None:
        return []
    try:
        room = free_bytes(Path(settings.repository))
    except OSError:  # remote or missing; opening it reports that
        return []
    known = predicted.stored_bytes
    needed = predicted.stored_most_bytes if known is None else known
    if room is None or room >= needed:
        return []
    evidence = f"{room >> 20} MiB free, {'at most' if known is None else 'about'} {needed >> 20} MiB to store"
    fix = "free space there, or take into another repository"
    return [Finding("store-room", Severity.WARNING, "the snapshot may not fit into the store", evidence, fix)]


def store_tree(
    node: NodeTake, writer: TreeWriter, threads: int, total: Callable[[int], None], *, tree: int = 0
) -> ManifestRef:
    """Store everything of a node, and its manifest.

    :param tree: number of the tree among those of the job.
    :param total: called with the number of bytes to store, before storing starts.
    """
    try:
        streams = node.streams()
        sizes = [sum(size for _, size in stream.source.runs()) for stream in streams]
        total(sum(sizes))
        _add_all(writer, streams, begins(sizes, tree), threads)
        metadata = node.metadata()
        if fault := fault_in(metadata):  # now, while the job runs, and not at its restore
            raise RuntimeError(f"a restore would refuse this snapshot: {fault}")
        return writer.finish(metadata)
    except (CwError, OSError) as error:
        if cause := node.lost_to(error):
            raise cause from error
        raise


def begins(sizes: Sequence[int], tree: int) -> list[float]:
    """Where the reading of each stream begins, as a share of it.

    The ranks of a data-parallel job hold the same tensors. When all are read from the front, the first one
    claims, compresses and stores everything. So rank r begins at the r-th of 0, 1/2, 1/4, 3/4, 1/8, …:
    however many ranks there are, these offsets are evenly spread.

    :param sizes: bytes of each stream; those of at least half the largest size count as ranks.
    :param tree: number of the tree; the others are assumed to have as many ranks.
    """
    ranks = [index for index, size in enumerate(sizes) if size and 2 * size >= max(sizes)]
    found = [0.0] * len(sizes)
    for number, index in enumerate(ranks, tree * len(ranks)):
        found[index] = int(f"{number:b}"[::-1], 2) / (1 << number.bit_length())
    return found


def _add_all(writer: TreeWriter, streams: Sequence[Stream], begins: Sequence[float], threads: int) -> None:
    def add(stream: Stream, begin: float) -> None:
        writer.add_stream(stream.name, stream.source, stream.lane, stream.size, begin=begin)

    with ThreadPoolExecutor(threads, "read", initializer=yield_to_job) as pool:
        futures = [pool.submit(add, *each) for each in zip(streams, begins, strict=True)]
        try:
            for future in futures:
                future.result()
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            writer.close()
            raise
