"""Nodes with real caches in one process, for takes and recoveries without jobs or gRPC."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from cw_snapshot.coordinator.cluster.caches.recoverable import RecoverySources, recovery_sources
from cw_snapshot.coordinator.cluster.caches.replication import Replication
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.peers import CacheServer
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
from cw_snapshot.coordinator.node import cache_service
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, new_snapshot_id, node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, tree_of
from cw_snapshot.storage.write.stream_writer import WriterSizes
from cw_snapshot.storage.write.writer import TreeWriter

JOB = "job"
_FILE = 8192


class SimulatedNodes:
    """Stands in for a `Cluster` whose nodes each run one tree. A tree has one file that all have, and `packs`
    files of its own, each in a pack.
    """

    def __init__(self, folder: Path, count: int, packs: int = 1, *, large: bool = False) -> None:
        self.nodes = [f"n{number:04}" for number in range(count)]
        self.store = folder / "store"
        self.repository = Repository.init(open_backend(self.store, create=True), large=large)
        self.settings = Settings(state_dir=folder, repository=str(self.store), cache_size=1 << 30)
        self.message_bytes: Counter[str] = Counter()
        """The bytes of the requests to each node's cache and of its answers."""
        self.zones: dict[str, str] = {}
        self.cache_sizes: dict[str, int] = {}
        """The nodes whose caches have another size."""
        self.generation = 0
        """Changes the content of each tree's own files."""
        self._packs, self._takes, self._last = packs, 0, None
        for node in self.nodes:
            cache_service._servers[node] = CacheServer(self.cache(node), "127.0.0.1")

    def close(self) -> None:
        for node in self.nodes:
            cache_service._servers.pop(node).close()

    def cache(self, node: str) -> NodeCache:
        return NodeCache.of(node, self._settings_of(node))

    def _settings_of(self, node: str) -> Settings:
        size = self.cache_sizes.get(node, self.settings.cache_size)
        return replace(self.settings, state_dir=self.settings.state_dir / node, cache_size=size)

    def address(self, node: str) -> str:
        return f"{self.host(node)}:1"

    def host(self, node: str) -> str:
        return "127.0.0.1"

    @contextmanager
    def connect(self, nodes: Sequence[str]) -> Iterator[dict[str, Any]]:
        def ask(node: str, _topic: object, question: Any, _limit: object) -> Any:
            return partial(self._ask, node, question)

        yield {node: SimpleNamespace(ask_call=partial(ask, node)) for node in nodes}

    def _ask(self, node: str, question: Any) -> Any:
        asked = json.dumps(question)
        answer: Any = cache_service.answer(node, self._settings_of(node), json.loads(asked))
        answered = json.dumps(answer)
        self.message_bytes[node] += len(asked) + len(answered)
        return json.loads(answered)

    def files(self, tree: int) -> dict[str, bytes]:
        seeds = {"common": "common"} | {
            f"own{number}": f"{tree} {number}{'+' * self.generation}" for number in range(self._packs)
        }
        return {name: random.Random(seed).randbytes(_FILE) for name, seed in seeds.items()}  # noqa: S311

    @contextmanager
    def taking(self, *, is_save: bool = False) -> Iterator[tuple[Replication, Commit, dict[str, Any]]]:
        """Store every tree in its node's cache, and yield what the coordinator then has."""
        self._takes += 1
        op: Any = SimpleNamespace(job=JOB, id=f"take-{self._takes}")
        replication = Replication(self, self.settings, op, self.nodes, self.repository)  # type: ignore[arg-type]
        groups = [range(len(self.nodes))[at : at + 8] for at in range(0, len(self.nodes), 8)]
        refs, results = [], {}
        for group in groups:
            broker = LocalBroker(ChunkIndex(()))
            for tree in group:
                node = self.nodes[tree]
                with closing(
                    WriteBehindBackend(
                        str(self.store), self.cache(node).entry(JOB, op.id), 2, is_save=is_save
                    )
                ) as behind:
                    repository = Repository(behind, self.repository.config)
                    known = KnownChunks(repository, TreeHistory(JOB, tree, tree_of(self._last, tree)), broker)
                    sizes = WriterSizes(read_unit=_FILE, pack_target=_FILE // 2)
                    with TreeWriter(repository, known, threads=1, memory=256 << 20, sizes=sizes) as writer:
                        for name, data in self.files(tree).items():
                            writer.add_stream(name, BytesSource(data), "files", len(data))
                        refs.append(writer.finish({}))
                    share = behind.share(refs[-1], writer.needed_packs, writer.folder)
                    results[node] = {"manifest": refs[-1].digest, "share": share}
                    if behind.troubles:
                        results[node]["uncached"] = behind.troubles[0]
                    if not is_save:
                        behind.drain(lambda *_: None)
        now = datetime.now(UTC)
        trees, indexes = (
            node_manifests(self.nodes, refs, groups),
            tuple(ref.index for ref in refs if ref.index),
        )
        yield (
            replication,
            Commit(JOB, new_snapshot_id(now), 0, now, trees, indexes, before=replication.before),
            results,
        )

    def take(self, *, durable: bool = False) -> Commit:
        with self.taking() as (replication, pending, results):
            assert replication.replicate(pending, results), replication.why_not
        replication.drop_older()
        if durable:
            assert self.repository.add_commit(pending)
            replication.committed()
            self._last = pending
        return pending

    def sources(self, alive: Sequence[str]) -> Any:
        return recovery_sources(self.settings, self, JOB, alive)  # type: ignore[arg-type]

    def restore(self, found: RecoverySources, tree: int, node: str) -> set[str]:
        """Read a tree of the newest snapshot on `node`. Return the kinds of sources that it used."""
        commit = found.snapshots[0].commit
        ref = commit.nodes[tree].ref
        told = json.dumps(found.repository.cache_locations(commit.snapshot, ref).to_json())
        self.message_bytes[node] += len(told)
        where = CacheLocations(**json.loads(told))
        with closing(NearestFirstBackend(str(self.store), where, node, self.cache(node))) as near:
            files = self.files(tree)
            assert TreeReader(Repository.open(near), ref).read_files(list(files), threads=1) == files
        return {kind for kind, size in near.source_bytes.items() if size}
