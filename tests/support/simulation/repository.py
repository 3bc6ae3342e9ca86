"""The repository's back end in memory, and stand-ins for the bytes of snapshots.

Commits and the catalog are the real ones. A tree's pages are one object, and its manifest is JSON.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend, StoredObject
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    ChunkMissingError,
    ObjectMissingError,
    StoreFullError,
    StoreUnreachableError,
)
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.write.stats import WriteStats
from tests.support.simulation.network import network
from tests.support.simulation.scheduler import EPOCH, Machine, scheduler

_PATIENCE = 20.0
_RETRY = 2.0


class MemoryBackend(Backend):
    location = "the simulated repository"

    def __init__(self) -> None:
        self.machine = Machine("repository", "127.77.0.251")
        self.objects: dict[str, tuple[bytes, float]] = {}
        self.on_put: Callable[[str, bytes], None] = lambda _name, _data: None
        self.is_full = False

    def _request(self, verb: str, name: str) -> None:
        scheduler.call(f"repository {verb} {name.partition('/')[0]}")
        deadline = scheduler.now + _PATIENCE
        scheduler.sleep(network.latency(scheduler.process.machine, self.machine))
        while not network.connects(scheduler.process.machine, self.machine):
            if scheduler.now >= deadline:
                raise StoreUnreachableError(store=self.location, what="it does not answer")
            scheduler.sleep(_RETRY)

    def put(self, name: str, data: bytes) -> None:
        self.put_if_absent(name, data, replacing=True)

    def put_if_absent(self, name: str, data: bytes, *, replacing: bool = False) -> bool:
        self._request("put", name)
        if self.is_full:
            raise StoreFullError(store=self.location, what="No space left on device")
        if name in self.objects and not replacing:
            return False
        self.objects[name] = bytes(data), self.clock()
        self.on_put(name, bytes(data))
        return True

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        self._request("get", name)
        if name not in self.objects:
            raise ObjectMissingError(name=name, store=self.location)
        return self.objects[name][0][offset:][:length]

    def list(self, prefix: str) -> Iterator[StoredObject]:
        self._request("list", prefix)
        listed = ((name, *self.objects[name]) for name in sorted(self.objects) if name.startswith(prefix))
        return iter([StoredObject(name, len(data), modified) for name, data, modified in listed])

    def head(self, name: str) -> int | None:
        self._request("head", name)
        return len(self.objects[name][0]) if name in self.objects else None

    def delete(self, name: str) -> None:
        self._request("delete", name)
        self.objects.pop(name, None)

    def clock(self) -> float:
        return EPOCH + scheduler.now

    def manifest(self, digest: str) -> dict[str, Any] | None:
        """Return a tree's manifest for a check, which takes no time and meets no fault."""
        stored = self.objects.get(layout.manifest_name(digest))
        return json.loads(stored[0]) if stored else None


backend = MemoryBackend()


def pages_name(digest: str) -> str:
    return f"pages/{digest}"


class Writer:
    """Stands in for the `ParallelWriter` of a tree."""

    def __init__(self, repository: Repository, *_: object, **__: object) -> None:
        self.backend = repository.backend
        self.stats = WriteStats()

    def allow_more(self, _: int) -> None:
        pass

    def unmarked_after(self) -> float:
        return 0.0

    def packs_exist(self) -> bool:
        return True

    def close(self) -> None:
        pass


class Upload:
    """Stands in for `TreeUpload`."""

    total = page_bytes = 0

    def __init__(self, take: Any, writer: Writer, *_: object) -> None:
        self._backend = writer.backend
        self._take = take

    def finish(self) -> ManifestRef:
        self._send_pages()
        self.metadata = self._take.metadata()
        manifest = json.dumps(self.metadata).encode()
        digest = hashlib.sha256(manifest).hexdigest()
        self._backend.put(pages_name(digest), b"")
        self._backend.put(layout.manifest_name(digest), manifest)
        return ManifestRef(digest, len(manifest))

    def _send_pages(self) -> None:
        scheduler.sleep(scheduler.random.uniform(0.1, 2))

    def close(self) -> None:
        pass


class Reader:
    """Stands in for `TreeReader`."""

    def __init__(self, _: Repository, ref: ManifestRef) -> None:
        self.streams: dict[str, object] = {}
        self.metadata = json.loads(backend.get_range(layout.manifest_name(ref.digest)))
        self.metadata["pages"] = pages_name(ref.digest)

    def check(self) -> None:
        if backend.head(self.metadata["pages"]) is None:
            raise ChunkMissingError(count=1, name="the manifest", chunk=self.metadata["pages"])

    def restore_pages(self, *_: object, **__: object) -> None:
        pass


class PageRestore:
    """Stands in for `ParallelRestore`."""

    def __init__(self, _: Repository, reader: Reader, *__: object) -> None:
        self._reader = reader
        self.source_bytes = Counter[str]()

    def start_workers(self, _: object) -> None:
        pass

    def restore_pages(self, *_: object) -> None:
        backend.get_range(self._reader.metadata["pages"])
        scheduler.sleep(scheduler.random.uniform(0.1, 2))

    def close(self) -> None:
        pass


def metadata_of_trees(repository: Repository, commit: Commit) -> list[dict[str, Any]]:
    return [Reader(repository, node.ref).metadata for node in commit.nodes]


class DedupGroup:
    """Stands in for `GroupMember`: trees share no bytes here."""

    port = 0
    trouble = ""
    sample = b""

    def __init__(self, *_: object) -> None:
        pass

    def wait_until_connected(self) -> None:
        pass

    def close(self) -> None:
        pass
