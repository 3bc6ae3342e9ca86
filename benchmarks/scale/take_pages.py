"""What storing a rank's memory costs, against a plain loop in C that reads, hashes, compresses and seals it.

The rank is tensors in this process, read through /proc/PID/mem as a shadow is. The repository is encrypted.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
from numpy.typing import NDArray

from benchmarks.null_store import NullStore
from benchmarks.report import Row, against
from benchmarks.scale.costs import Cost, measured
from cw_snapshot.snapshot.memory.pages import ProcessPages
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.cipher import PackCipher
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.format import native
from cw_snapshot.storage.format.chunker import MAX_NEW_AVERAGE, ChunkerParams, new_chunker
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.pages import page_buffer
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.stream_writer import WriterSizes
from cw_snapshot.storage.write.writer import TreeWriter

THREADS, MANY_THREADS = 2, 128
BUFFERS = 8 << 30
"""So much that the budget limits no thread. Buffers are made only when they are needed."""
TENSOR_BYTES = 4 << 20

Memory = NDArray[np.uint8]


def tensors(count: int) -> Memory:
    """Normally distributed weights. The tensors differ in their fractions, so no chunk occurs twice."""
    weights = np.random.default_rng(0).standard_normal(TENSOR_BYTES // 4, np.float32).view(np.uint32)
    memory = page_buffer(count * TENSOR_BYTES)
    for number, tensor in enumerate(memory.view(np.uint32).reshape(count, -1)):
        np.bitwise_xor(weights, np.uint32(number), out=tensor)
    return memory


def take(
    name: str, memory: Memory, backend: Backend, threads: int = THREADS, chunk: int | None = None
) -> Cost:
    repository = Repository.init(
        backend, chunker=new_chunker(chunk), keys=[KeyFile(bytes(range(32)), "benchmark")]
    )
    pages = ProcessPages(os.getpid(), [(memory.ctypes.data, memory.ctypes.data + len(memory))])
    with (
        measured(name, "GB", len(memory) / 1e9) as cost,
        TreeWriter(repository, LocalBroker(ChunkIndex(())), threads=threads, memory=BUFFERS) as writer,
    ):
        writer.add_stream("pages", pages, "pages")
        writer.finish({})
    assert writer.stats.new_bytes == len(memory)
    return cost


def take_in_c(
    name: str, memory: Memory, library: ctypes.CDLL, folder: Path | None, batches: bool = False
) -> Cost:
    """The same work in as many threads, each with a part of its own; into files of `folder`, if given.

    :param batches: use batches and packs of a take's sizes, which don't fit into the CPU's cache. A take
        needs them: it claims many chunks at once, and uploads whole packs.
    """
    secret = native.pack_secret(PackCipher(bytes(32), bytes(32)))
    size, chunk = len(memory) // THREADS, ChunkerParams().average
    sizes = (chunk, WriterSizes().read_unit // chunk, WriterSizes().pack_target) if batches else (chunk, 1, 0)

    def work(part: int) -> None:
        with Path("/proc/self/mem").open("rb") as source, tempfile.TemporaryFile(dir=folder) as output:
            place = ctypes.c_uint64(memory.ctypes.data + part * size), ctypes.c_uint64(size)
            if not library.take(source.fileno(), *place, *sizes, secret, output.fileno() if folder else -1):
                raise RuntimeError("the loop in C failed")
            kept.append(os.dup(output.fileno()))  # deleting is no part of a take

    kept: list[int] = []
    with measured(name, "GB", len(memory) / 1e9) as cost, ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(work, range(THREADS)))
    for descriptor in kept:
        os.close(descriptor)
    return cost


def _compiled() -> ctypes.CDLL:
    with tempfile.TemporaryDirectory() as folder:
        file, source = Path(folder, "take_in_c.so"), Path(__file__).with_name("take_in_c.c")
        subprocess.run(
            ["cc", "-O2", "-shared", "-fPIC", "-o", file, source, native.LIBRARY._name], check=True
        )
        library = ctypes.CDLL(str(file))
    library.take.restype = ctypes.c_bool
    return library


def measure(quick: bool) -> list[Cost | Row]:
    library, large = _compiled(), tensors(120 if quick else 300)

    def to_directory(name: str, memory: Memory, chunk: int | None = None) -> Cost:
        with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="cw-bench-") as folder:
            return take(name, memory, open_backend(Path(folder), create=True), chunk=chunk)

    ways: dict[str, Callable[[str, Memory], Cost]] = {
        "take, discarded": lambda name, memory: take(name, memory, NullStore()),
        "take, discarded, 128 threads": lambda name, memory: take(name, memory, NullStore(), MANY_THREADS),
        "take, directory": to_directory,
        "take, directory, chunks of a large rank": partial(to_directory, chunk=MAX_NEW_AVERAGE),
        "take in C alone, discarded": partial(take_in_c, library=library, folder=None),
        "take in C alone, directory": partial(take_in_c, library=library, folder=Path("/dev/shm")),
        "take in C alone, in batches": partial(take_in_c, library=library, folder=None, batches=True),
    }
    small = [way(name, large[: len(large) // 10]) for name, way in ways.items()]
    rounds = [[way(name, large) for name, way in ways.items()] for _ in range(1 if quick else 3)]
    discarded, many, directory, large_chunks, in_c, in_c_to_files, in_c_batches = zip(*rounds, strict=True)

    def cpu(name: str, ours: tuple[Cost, ...], theirs: tuple[Cost, ...], peer: str) -> Row:
        mine, others = ([cost.cpu / cost.count for cost in costs] for costs in (ours, theirs))
        return against(name, mine, others, unit="s/GB", peer=peer, most=1.2)

    def gil(name: str, costs: tuple[Cost, ...]) -> Row:
        seconds = median(cost.gil / cost.count for cost in costs)
        return Row(name, seconds, "s/GB", goal="<= 0.1", ok=seconds <= 0.1)

    return [
        *small,
        *rounds[-1],
        gil("take_gil_discarded", discarded),
        gil("take_gil_directory", directory),
        gil("take_gil_directory_large_chunks", large_chunks),
        cpu("take_cpu_discarded", discarded, in_c, "C alone"),
        cpu("take_cpu_same_buffers", discarded, in_c_batches, "C alone, in batches"),
        cpu("take_cpu_directory", directory, in_c_to_files, "C alone, with write(2)"),
        cpu("take_cpu_128_threads", many, discarded, "2 threads"),
    ]
