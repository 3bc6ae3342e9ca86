"""The files that a snapshot carries come back in few requests, and as they were."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.node.phases.restoring.stored_files import SMALL_BYTES, StoredFiles
from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkDamagedError
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.read.reader import TreeReader
from tests.support.storage.doubles import MemoryBackend, writer
from tests.support.storage.fixtures import backend, clock, repository
from tests.support.storage.job_takes import watched

__all__ = ["backend", "clock", "repository"]


def stored(repository: Repository, files: dict[str, bytes]) -> ManifestRef:
    with writer(repository) as tree:
        for name, content in files.items():
            tree.add_stream(name, BytesSource(content), "files", len(content))
        return tree.finish({})


def written(files: StoredFiles, name: str, path: Path) -> bytes:
    with path.open("wb") as file:
        files.write(Mock(carried=name), file.fileno())
    return path.read_bytes()


def test_small_files_share_their_requests(repository: Repository, tmp_path: Path) -> None:
    contents = {f"file/{number}": os.urandom(number) for number in range(40)}
    contents["file/large"] = os.urandom(SMALL_BYTES + 1)
    contents["file/sparse"] = bytes(SMALL_BYTES - 3) + b"end"
    seen, requests = watched(repository)
    reader = TreeReader(seen, stored(repository, contents))
    reader.check()
    requests.clear()

    files = StoredFiles(reader, threads=2)
    for name, content in contents.items():
        assert written(files, name, tmp_path / "file") == content
    assert len(requests) < 10
    assert (tmp_path / "file").stat().st_blocks * 512 < SMALL_BYTES / 2  # the last has kept its hole


def test_damage_matters_only_in_a_file_that_is_needed(
    repository: Repository, backend: MemoryBackend, tmp_path: Path
) -> None:
    contents = {"file/0": os.urandom(4096), "file/1": os.urandom(4096)}
    reader = TreeReader(repository, stored(repository, contents))
    index, table = reader.locate()
    (row,) = (table.number == reader.streams["file/1"].extents["chunk"][0]).nonzero()[0]
    backend.flip(pack_name(index.packs[table.pack[row]]), int(table.offset[row]) + 100)

    files = StoredFiles(reader, threads=2)
    assert written(files, "file/0", tmp_path / "file") == contents["file/0"]
    with pytest.raises(ChunkDamagedError):
        written(files, "file/1", tmp_path / "file")
