"""Ours, restic and borg, each storing folders of files and bringing them back. All encrypt."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.coordinator.node.phases.upload import read_offsets
from cw_snapshot.snapshot.files.sink import FileSink
from cw_snapshot.snapshot.memory.shadows.sources import FileBytes
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import Passphrase
from cw_snapshot.storage.format.compression import Compression
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory
from cw_snapshot.storage.write.writer import TreeWriter

SECRET = "benchmark"  # noqa: S105  # of repositories that live for minutes
OUR_KEY = Passphrase(SECRET.encode(), "benchmark")
THREADS = os.cpu_count() or 1
BUFFERS = 1 << 30
LARGE = 1 << 20
"""Files of more bytes are memory; the others are stored together."""


@dataclass(frozen=True)
class Spent:
    """Seconds."""

    wall: float
    processor: float
    """Of this process and the commands that it has waited for."""

    def plus(self, other: Spent) -> Spent:
        return Spent(self.wall + other.wall, self.processor + other.processor)


def spent(work: Callable[[], object]) -> Spent:
    before, begin = sum(os.times()[:4]), time.perf_counter()
    work()
    return Spent(time.perf_counter() - begin, sum(os.times()[:4]) - before)


class Tool(ABC):
    """A repository of one tool, new and empty."""

    def __init__(self, folder: Path) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        self.folder = folder

    @abstractmethod
    def store(self, files: Path) -> None:
        """Make a snapshot of a folder, durable."""

    @abstractmethod
    def restore(self, target: Path) -> None:
        """Bring the only snapshot back."""

    def size(self) -> int:
        """Bytes of all that is stored."""
        return sum(path.stat().st_size for path in self.folder.rglob("*") if path.is_file())


class Ours(Tool):
    def __init__(self, where: Path | str | Backend, compression: Compression = Compression.AUTO) -> None:
        if isinstance(where, Path):
            super().__init__(where)
        self._where = where
        self._compression = compression
        backend = where if isinstance(where, Backend) else open_backend(where, create=True)
        Repository.init(backend, keys=[OUR_KEY])
        self.snapshots: list[ManifestRef] = []

    def open(self) -> Repository:
        return Repository.open(self._where, [OUR_KEY])

    def store(self, files: Path) -> None:
        self.store_in(self.open(), files)

    def store_in(self, repository: Repository, files: Path) -> None:
        """As a take does it: ranks begin apart, and small images share a lane."""
        paths = sorted(files.iterdir(), key=lambda path: path.stat().st_size, reverse=True)
        places = read_offsets([path.stat().st_size for path in paths], tree=0)
        history = TreeHistory("job", 0, self.snapshots[-1] if self.snapshots else None)
        broker = KnownChunks(repository, history, LocalBroker(ChunkIndex(())))
        with (
            TreeWriter(
                repository, broker, threads=THREADS, memory=BUFFERS, compression=self._compression
            ) as writer,
            ThreadPoolExecutor(THREADS) as pool,
        ):

            def add(path: Path, begin: float) -> None:
                source = FileBytes(path)
                lane = path.name if source.size > LARGE else "small"
                writer.add_stream(path.name, source, lane, source.size, begin=begin)

            for done in [pool.submit(add, *each) for each in zip(paths, places, strict=True)]:
                done.result()
            self.snapshots.append(writer.finish({}))

    def restore(self, target: Path) -> None:
        target.mkdir()
        reader = TreeReader(self.open(), self.snapshots[0])
        sinks = {name: FileSink(target / name, stream.size or 0) for name, stream in reader.streams.items()}
        reader.restore_pages(sinks, threads=THREADS)
        for sink in sinks.values():
            sink.close()


class Restic(Tool):
    """As it comes: compression `auto`."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.run("init", "--repository-version", "2")

    def run(self, *words: str | Path) -> str:
        cache = self.folder.with_name("restic-cache")
        environment = {**os.environ, "RESTIC_PASSWORD": SECRET, "RESTIC_CACHE_DIR": str(cache)}
        command = ["restic", "--repo", self.folder, *words]
        return subprocess.run(
            command, env=environment, check=True, stdout=subprocess.PIPE, text=True, stdin=subprocess.DEVNULL
        ).stdout

    def store(self, files: Path) -> None:
        self.run("backup", "--quiet", files)

    def restore(self, target: Path) -> None:
        self.run("restore", "--quiet", "latest", "--target", target)


class Borg(Tool):
    """With zstd at level 1: the default, lz4, stores more."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._run("init", "--encryption", "repokey-blake2", str(folder))
        self._stored = 0

    def _run(self, *words: str | Path, cwd: Path | None = None) -> None:
        home = str(self.folder.with_name("borg-home"))
        environment = {**os.environ, "BORG_PASSPHRASE": SECRET, "BORG_BASE_DIR": home}
        subprocess.run(["borg", *words], env=environment, cwd=cwd, check=True, stderr=subprocess.DEVNULL)

    def store(self, files: Path) -> None:
        self._run("create", "--compression", "zstd,1", f"{self.folder}::{self._stored}", files)
        self._stored += 1

    def restore(self, target: Path) -> None:
        target.mkdir()
        self._run("extract", f"{self.folder}::0", cwd=target)
