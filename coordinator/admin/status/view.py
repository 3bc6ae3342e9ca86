"""A snapshot prepared for comparison: processes with their commands, mappings and pages.

A tree's manifest lists named streams of data: `pages/PID` is a process's memory, and `image/NAME` a criu
image. Processes that share pages since a fork are a family, whose common pages are stored once, in a stream
of their own. A `PageSpans` says which chunk holds each range of a stream's pages.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.coordinator.dataplane.manifests import open_tree
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.snapshot.memory import family_images
from cw_snapshot.snapshot.memory import image_layout as imaged_memory
from cw_snapshot.snapshot.memory.image_layout import DumpedMapping
from cw_snapshot.storage.catalog.kinds import EntryKind, require_kind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.read import page_diff
from cw_snapshot.storage.read.page_diff import PageSpans
from cw_snapshot.storage.read.reader import TreeReader


@dataclass(frozen=True, slots=True)
class ProcessView:
    """A process of a snapshot."""

    pid: int
    command: tuple[str, ...]
    environment: tuple[str, ...]
    mappings: tuple[DumpedMapping, ...]
    pages: PageSpans
    """All private memory of the process, including pages that it shares copy-on-write with related
    processes.
    """


@dataclass(frozen=True, slots=True)
class FileView:
    """A file that the job had open or mapped."""

    path: str
    size: int


@dataclass(frozen=True, slots=True)
class TreeView:
    """One tree of a snapshot, prepared for comparison."""

    node: str
    processes: tuple[ProcessView, ...]
    files: tuple[FileView, ...]
    streams: tuple[PageSpans, ...]
    """The page ranges, and the chunks that hold them, of each entry of the tree's manifest: a process's
    memory, a criu image or a stored file.
    """


def load_views(
    repository: Repository, first: Commit, second: Commit, *, threads: int
) -> tuple[list[TreeView], list[TreeView]]:
    """Load the trees of two snapshots for comparison. Each distinct chunk gets a number, the same in both
    snapshots, so that memory can be compared by these numbers. Only small criu images are fetched, and no
    pages.
    """
    require_kind(first, EntryKind.SNAPSHOT)
    require_kind(second, EntryKind.SNAPSHOT)
    first_readers = [open_tree(repository, node.ref) for node in first.nodes]
    second_readers = [open_tree(repository, node.ref) for node in second.nodes]
    # One array for each tree, in the order in which `views_of` takes them.
    chunk_numbers = iter(
        page_diff.number_chunks([reader.chunks for reader in first_readers + second_readers])
    )

    def views_of(commit: Commit, readers: list[TreeReader]) -> list[TreeView]:
        names = participant_names([node.node for node in commit.nodes])
        return [
            _view(reader, name, next(chunk_numbers), threads)
            for reader, name in zip(readers, names, strict=True)
        ]

    return views_of(first, first_readers), views_of(second, second_readers)


def _view(reader: TreeReader, node: str, numbers: page_diff.Numbers, threads: int) -> TreeView:
    streams = {name: page_diff.spans(stream.extents, numbers) for name, stream in reader.streams.items()}
    files = reader.metadata["files"]
    paths = {file["id"]: file["path"] for file in files}
    with tempfile.TemporaryDirectory(prefix="cw-diff-") as folder_name:
        folder = Path(folder_name)
        _unpack(reader, folder, threads)
        processes = tuple(
            ProcessView(
                pid=process["pid"],
                command=tuple(process.get("cmdline") or [process.get("comm", "?")]),
                environment=tuple(process.get("environment", [])),
                mappings=tuple(imaged_memory.mappings(folder, process["pid"], paths)),
                pages=_pages(folder, process["pid"], streams),
            )
            for process in reader.metadata["processes"]
            if f"image/mm-{process['pid']}.img" in streams  # a zombie has none
        )
    distinct_files = dict.fromkeys(FileView(file["path"], file["size"]) for file in files)
    return TreeView(node, processes, tuple(distinct_files), tuple(streams.values()))


def _unpack(reader: TreeReader, folder: Path, threads: int) -> None:
    """Write those of a tree's stored images that describe its memory layout into `folder`."""
    names = [name for name in reader.streams if imaged_memory.is_needed(name)]
    (folder / family_images.FOLDER).mkdir()
    for name, content in reader.read_files(names, threads=threads).items():
        kind, _, file = name.partition("/")
        destination = folder / kind if kind == family_images.FOLDER else folder
        (destination / Path(file).name).write_bytes(content)


def _pages(folder: Path, pid: int, streams: Mapping[str, PageSpans]) -> PageSpans:
    """Return a process's own pages, and its part of those that related processes share copy-on-write."""
    stream_name = f"pages/{pid}"
    parts = [streams[stream_name]] if stream_name in streams else []
    share = imaged_memory.family_share(folder, pid)
    if share:
        stored = streams[f"{family_images.FOLDER}/{share.pages}"]
        # The family's stream has its pages back to back. Move them to their addresses (`places`), and keep
        # the ranges that this process still shares (`own`).
        parts.append(page_diff.restrict(page_diff.relocate(stored, share.places), share.own))
    return page_diff.merge_spans(parts)
