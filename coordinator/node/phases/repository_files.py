"""Stores a tree's files at rest in the repository, before the pause (docs/internals/files-at-rest.md)."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.dataplane.manifests import file_streams_of
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.take.file_source import FileSource
from cw_snapshot.snapshot.files.take.required_paths import closed_files_of
from cw_snapshot.snapshot.images.metadata.schema import find_problem
from cw_snapshot.snapshot.tree_metadata import as_tree_metadata
from cw_snapshot.storage.write.writer import TreeWriter

if TYPE_CHECKING:
    from collections.abc import Callable

    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_LANE = "files"
"""Files at rest get packs of their own. A pack that they shared with memory pages would soon be mostly
unused, and a take reuses nothing in such a pack.
"""


class RepositoryFiles:
    """The `FileStore` of a take.

    :param before_reading: called before each stream that is not reused.
    """

    def __init__(self, writer: TreeWriter, before_reading: Callable[[], None] = lambda: None) -> None:
        self._writer = writer
        self._before_reading = before_reading
        self._names: set[str] = set()
        self.read_bytes = 0
        """The size of the streams that were not reused, without their holes."""

    def reuse(self, name: str) -> bool:
        is_reused = self._writer.reuse_stream(name)
        if is_reused:
            self._names.add(name)
        return is_reused

    def previous_digest(self, name: str, offset: int) -> str:
        return self._previous_digests.get((name, offset), "")

    @cached_property
    def _previous_digests(self) -> dict[tuple[str, int], str]:
        document = self._writer.previous_metadata
        if find_problem(document):
            return {}
        metadata = as_tree_metadata(document)
        # The `pos` of an open file is its descriptor's. Such a file has a stream of its own.
        digests = {(file.get("carried", ""), 0): file.get("digest", "") for file in metadata["files"]}
        for file in closed_files_of(metadata):
            digests[file.get("carried", ""), file["pos"]] = file.get("digest", "")
        return digests

    def add(self, name: str, source: FileSource | FileContents, path: str) -> None:
        self._before_reading()
        self.read_bytes += sum(size for _, size in source.runs())
        self._names.add(name)
        self._writer.add_stream(name, source, _LANE, source.size)

    def drop_unused(self, metadata: TreeMetadata) -> None:
        """Leave out of the snapshot the streams whose files had changed or were gone by the pause."""
        if self._names:
            self._writer.drop_streams(self._names - file_streams_of(metadata))
