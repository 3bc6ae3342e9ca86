"""What `test_parallel_writer.py` shares with other tests."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cw_snapshot.coordinator.dataplane.page_workers.parallel_writer import ParallelWriter
from cw_snapshot.snapshot.memory.shadows.sources import FileBytes

MIB, GIB = 1 << 20, 1 << 30


def store_files(writer: ParallelWriter, folder: Path, files: dict[str, bytes]):
    for name, data in files.items():
        (folder / name).write_bytes(data)
    sources = {name: FileBytes(folder / name) for name in files}
    with writer, ThreadPoolExecutor() as pool:
        writer.expect(sources.items())
        list(pool.map(lambda n: writer.add_stream(n, sources[n], n, sources[n].size, begin=0.5), sources))
        return writer.finish({})
