"""Stores one tree's data in a take, and tells the coordinator what was stored."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import asdict
from typing import cast

from cw_snapshot.coordinator.host.thread_priority import normal_priority
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.node.phases.repository_files import RepositoryFiles
from cw_snapshot.coordinator.node.phases.upload import (
    TreeUpload,
    tree_writer,
)
from cw_snapshot.coordinator.protocol.messages import take as take_messages
from cw_snapshot.coordinator.protocol.messages.records import (
    WriteStatsJson,
)
from cw_snapshot.coordinator.protocol.messages.take import (
    StoredPages,
)
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.snapshot.tree_metadata import TreeMetadata, as_tree_metadata
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory


class TakeStorage:
    """Call :meth:`store_files` and :meth:`begin` after preflight, then :meth:`finish` and :meth:`result` in
    the phase PAGES, and :meth:`close` in any case.
    """

    def __init__(self, request: NodeTakeRequest, context: OperationContext, owner: str) -> None:
        self._request = request
        self._context = context
        self._upload: TreeUpload | None = None
        self._is_closed = False
        repository = context.repository()
        self._known_chunks = _broker(request, repository, context.broker)
        self.writer = tree_writer(
            repository,
            self._known_chunks,
            context.settings,
            lambda stats: context.progress(stats.seen_bytes, self._total_bytes),
            owner,
            restorable=False,
            repeats=context.repeats,
        )
        self._files = RepositoryFiles(self.writer, self._wait_for_group)

    @property
    def _total_bytes(self) -> int:
        """The bytes that have been queued for storing so far."""
        return self._files.read_bytes + (self._upload.total if self._upload else 0)

    @property
    def previous_metadata(self) -> TreeMetadata | None:
        """That of the tree in the job's previous snapshot, if that could be read."""
        manifest = self._known_chunks.previous
        return as_tree_metadata(manifest.metadata) if manifest else None

    def _wait_for_group(self) -> None:
        if self._context.group:
            self._context.group.wait_until_connected()

    def store_files(self, tree_take: TreeTake) -> None:
        """Store the tree's files that are at rest, while it runs."""
        repeats = self._context.repeats
        if repeats:
            repeats.job_runs = not self._request.stop
        try:
            # A job that is being saved has a deadline. Any other gets the processors first.
            with normal_priority() if self._request.stop else nullcontext():
                tree_take.stream_files(self._files)
        finally:
            if repeats:
                repeats.job_runs = False

    def begin(self, tree_take: TreeTake, spare_bytes: int) -> None:
        """Get ready to store a tree. Uploads may use the `spare_bytes` of memory that its shadows leave."""
        self.writer.allow_more(spare_bytes)
        self.writer.is_save = self._request.stop
        self._upload = TreeUpload(
            tree_take, self.writer, self._context.settings.threads, self._request.tree, self._files
        )

    @property
    def upload(self) -> TreeUpload:
        assert self._upload is not None, "`begin` comes first"
        return self._upload

    def finish(self) -> ManifestRef:
        """Store all that was not stored in the pause, and then the manifest."""
        if self._context.repeats:
            self._context.repeats.job_runs = not self._request.stop
        self._wait_for_group()
        return self.upload.finish()

    def findings(self) -> list[Finding]:
        """Return a warning if the tree could not agree with its group on who stores which chunk."""
        group = self._context.group
        if not (group and group.trouble):
            return []
        what = "data that this node shares with other nodes is uploaded more than once"
        fix = "let the nodes reach every TCP port of each other's agent address"
        return [Finding("claims-link", Severity.WARNING, what, group.trouble, fix)]

    def result(self, manifest: ManifestRef, extra_memory_bytes: int, seconds: float) -> StoredPages:
        """Describe the stored tree. First check its packs in the store, or list them in the node's cache."""
        writer = self.writer
        group = self._context.group
        result: StoredPages = {
            "manifest": manifest.digest,
            "size": manifest.size,
            "index": manifest.index,
            "locations": manifest.locations,
            "metadata": manifest.metadata,
            "stats": cast(WriteStatsJson, asdict(writer.stats)),
            "extra_memory_bytes": extra_memory_bytes,
            "seconds": round(seconds, 3),
        }
        if manifest.folders is not None:
            result["folders"] = sorted(manifest.folders)
        if group:
            result["sample"] = group.sample.hex()

        if self._context.behind is None:  # without a cache, all is uploaded by now
            result["unmarked_after"] = writer.unmarked_after()
            result["packs_exist"] = writer.packs_exist()
            return result
        cache_backend = self._context.behind()
        result["share"] = cache_backend.share(manifest, writer.needed_packs, writer.folder)
        return {"uncached": cache_backend.troubles[0], **result} if cache_backend.troubles else result

    def drain_cache(self) -> take_messages.PacksChecked:
        """Wait until the store has all that went into the node's cache."""
        assert self._context.behind is not None
        self._context.behind().drain(self._context.progress)
        return {"unmarked_after": self.writer.unmarked_after(), "packs_exist": self.writer.packs_exist()}

    def close(self) -> None:
        if self._upload is not None:
            self._upload.close()
        if not self._is_closed:
            self.writer.close()
            self._is_closed = True
            if self._context.behind:
                self._context.behind().close()


def _broker(request: NodeTakeRequest, repository: Repository, shared: ChunkBroker) -> KnownChunks:
    """Return the broker that tells the writer which chunks to store.

    It skips the chunks that earlier takes have stored, and asks the `shared` broker about the rest.
    """
    previous_take = request.previous
    previous_manifest = None
    if previous_take:
        previous_manifest = ManifestRef(
            previous_take["manifest"],
            previous_take["size"],
            locations=previous_take["locations"],
            peers=tuple(previous_take["peers"]),
            folders=frozenset(previous_take["folders"] or ()) or None,
        )
    history = TreeHistory(
        request.job,
        request.tree,
        previous_manifest,
        request.group.trees if request.group else (),
        previous_take["group_number"] if previous_take else None,
    )
    return KnownChunks(repository, history, shared)
