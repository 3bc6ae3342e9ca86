"""The repositories that the commands read: ours, made of copies of one real snapshot, and restic's."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.backup_tools import Restic
from benchmarks.history import command
from cw_snapshot.coordinator.dataplane.manifests import file_streams_of, metadata_of_tree
from cw_snapshot.snapshot.tree_metadata import TreeMetadata
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.storage.doubles import SMALL_SIZES, MemoryBackend

SNAPSHOTS_OF_JOB = 16
_TREE_BYTES = 16 << 10
_TREES_OF_GROUP = 8
_BUFFERS = 32 << 20
_JOB = "for worker in 1 2 3 4 5 6 7 8; do sleep 3600 & done; wait"


@dataclass(frozen=True)
class ExampleSnapshot:
    """What a real take of nine processes has stored beside their memory."""

    metadata: TreeMetadata
    summary: Mapping[str, Any]

    @classmethod
    def take(cls, folder: Path) -> ExampleSnapshot:
        state = folder / "state"
        place = str(folder / "example")
        command(state, "repo", "init", "--repo", place)
        command(state, "run", "--job-id", "example", "--", "sh", "-c", _JOB)
        try:
            command(state, "take", "--repo", place, "example")
        finally:
            command(state, "stop", "example")
        repository = Repository.open(place)
        commit = repository.read_commit(repository.find("example"))
        return cls(metadata_of_tree(repository, commit.nodes[0].ref), commit.summary)

    def objects(self, jobs: int, snapshots: int, trees: int) -> dict[str, bytes]:
        """Return a repository in which each of the jobs `job-N` has so many snapshots of so many trees."""
        backend = MemoryBackend()
        repository = Repository.init(backend)
        nodes = [f"n{tree}" for tree in range(trees)]
        groups = [range(trees)[first : first + _TREES_OF_GROUP] for first in range(0, trees, _TREES_OF_GROUP)]
        for number in range(jobs * snapshots):
            refs = [self._store_tree(repository) for _ in nodes]
            repository.commit(
                job=f"job-{number % jobs}",
                incarnation=0,
                nodes=node_manifests(nodes, refs, groups),
                indexes=[ref.index for ref in refs if ref.index],
                summary=self.summary,
            )
        return backend.objects

    def _store_tree(self, repository: Repository) -> ManifestRef:
        broker = LocalBroker(ChunkIndex(()))
        with TreeWriter(repository, broker, threads=1, memory=_BUFFERS, sizes=SMALL_SIZES) as writer:
            pages = f"pages/{self.metadata['processes'][0]['pid']}"
            writer.add_stream(pages, BytesSource(os.urandom(_TREE_BYTES)), "pages")
            for name in file_streams_of(self.metadata):
                writer.add_stream(name, BytesSource(b""), "pages", 0)
            return writer.finish(self.metadata)


def restic_objects(folder: Path, snapshots: int) -> dict[str, bytes]:
    """Return a repository of restic with so many snapshots, a power of two, of the same files.

    A backup takes a second. So `restic tag` rewrites all snapshots, and the old ones are put back.
    """
    files = folder / "files"
    files.mkdir(parents=True)
    (files / "pages").write_bytes(os.urandom(_TREE_BYTES))
    restic = Restic(folder / "restic")
    restic.store(files)
    stored = restic.folder / "snapshots"
    for doubling in range(snapshots.bit_length() - 1):
        shutil.copytree(stored, folder / "old", dirs_exist_ok=True)
        restic.run("tag", "--add", str(doubling))
        shutil.copytree(folder / "old", stored, dirs_exist_ok=True)
    paths = (path for path in restic.folder.rglob("*") if path.is_file())
    return {str(path.relative_to(restic.folder)): path.read_bytes() for path in paths}
