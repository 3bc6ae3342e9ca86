"""Opening a tree of a snapshot for reading, with validation of its manifest."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.take.required_paths import closed_files_of
from cw_snapshot.snapshot.images.metadata.schema import CONTAINER_SCHEMA, SCHEMA, find_problem
from cw_snapshot.snapshot.tree_metadata import as_tree_metadata
from cw_snapshot.storage.backends.backend import REQUEST_THREADS, threads_for
from cw_snapshot.storage.backends.layout import manifest_name
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ManifestDamagedError, UnsupportedFormatError
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.read.metadata import load_metadata

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata
    from cw_snapshot.storage.read.reader import TreeReader


def open_tree(repository: Repository, ref: ManifestRef) -> TreeReader:
    """Open a reader for one tree of a snapshot, and validate the metadata in its manifest.

    :raises UnsupportedFormatError: a newer version of cw-snapshot wrote the tree.
    :raises IntegrityError: the manifest can't be trusted.
    """
    # Imported late: a coordinator reads only metadata, and starts sooner without these and numpy.
    from cw_snapshot.snapshot.gpu.arenas import stream_name
    from cw_snapshot.storage.read.reader import TreeReader

    reader = TreeReader(repository, ref)
    name = manifest_name(ref.digest)
    metadata = _check_metadata(reader.metadata, name)

    # Each file whose content the snapshot carries must have its stream.
    file_streams = {name for name, stream in reader.streams.items() if stream.size is not None}
    absent = sorted(file_streams_of(metadata) - file_streams)
    if absent:
        raise ManifestDamagedError(
            name=name, what=f"the stream {absent[0]}, which holds the content of a file, is missing"
        )

    for arena in metadata.get("gpu", {}).get("arenas", ()):
        arena_name = stream_name(arena["pid"], arena["uuid"])
        stream = reader.streams.get(arena_name)
        if stream is None or stream.size != arena["bytes"]:
            raise ManifestDamagedError(
                name=name, what=f"the stream {arena_name} is missing or has another size"
            )
    return reader


def file_streams_of(metadata: TreeMetadata) -> set[str]:
    """Return the names of the streams in which a tree's snapshot carries the contents of files."""
    from cw_snapshot.snapshot.files.container.changes_format import streams_of
    from cw_snapshot.snapshot.files.container.standby_libraries import stored_builds
    from cw_snapshot.snapshot.files.libraries.take import copies_of

    records = [*metadata["files"], *closed_files_of(metadata)]
    carried = {file.get("carried", "") for file in records} - {""}
    carried |= {build.stream(file) for build in stored_builds(metadata) for file in build.sizes}
    return carried | set(copies_of(metadata).values()) | streams_of(metadata)


def metadata_of_tree(repository: Repository, ref: ManifestRef) -> TreeMetadata:
    """Return the validated metadata of one tree. Raises what `open_tree` does."""
    metadata = load_metadata(repository, ref)
    return _check_metadata(metadata, manifest_name(ref.digest))


def metadata_of_trees(repository: Repository, commit: Commit) -> list[TreeMetadata]:
    """Return the validated metadata of each tree of a snapshot. Raises what `open_tree` does."""
    pool = ThreadPoolExecutor(max(REQUEST_THREADS, threads_for(node.size for node in commit.nodes)))
    try:
        return list(pool.map(lambda node: metadata_of_tree(repository, node.ref), commit.nodes))
    finally:
        pool.shutdown(cancel_futures=True)


def _check_metadata(metadata: Mapping[str, object], name: str) -> TreeMetadata:
    schema = str(metadata.get("schema"))
    if schema not in (SCHEMA, CONTAINER_SCHEMA):
        raise UnsupportedFormatError(name=name, found=schema[:80], supported=SCHEMA)
    fault = find_problem(metadata)
    if fault:
        if fault.unknown:
            raise UnsupportedFormatError(name=name, found=f"{schema} with {fault.what}", supported=SCHEMA)
        raise ManifestDamagedError(name=name, what=fault.what)
    return as_tree_metadata(metadata)
