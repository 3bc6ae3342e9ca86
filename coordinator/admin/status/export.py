"""Exporting a snapshot to folders that plain criu can restore."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import numpy as np

from cw_snapshot.coordinator.dataplane.manifests import open_tree
from cw_snapshot.coordinator.operations.containers import check_targets
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.protocol.messages.records import JobFields
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.images.export.folder import CriuExport
from cw_snapshot.snapshot.tree_metadata import as_tree_metadata
from cw_snapshot.storage.catalog.kinds import EntryKind, require_kind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.manifest import ZERO, Extents
from cw_snapshot.storage.pages import PAGE_SIZE, Run
from cw_snapshot.storage.read.reader import TreeReader

_PAGES = "pages/"
"""The name prefix under which a tree's manifest lists the memory of each process; the pid follows."""


class ExportExistsError(CwError):
    """{path} exists already; nothing was overwritten.

    Fix: name another folder, or remove it.
    """

    code = "export-exists"
    exit_code = ExitCode.REFUSED


class ExportFolderForeignError(CwError):
    """The export created the folder {path}, and then found that the folder has another owner or is not empty.
    Its owner is uid {uid}. Nothing was written.

    Fix: export to a folder that only you can write, on a file system that preserves file ownership.
    """

    code = "export-folder-foreign"
    exit_code = ExitCode.REFUSED


class ExportTooLargeError(CwError):
    """The images need {needed} MiB, and {path} has {free} MiB free; nothing was written.

    Fix: name a folder with more free space, or export one node at a time with --node.
    """

    code = "export-too-large"
    exit_code = ExitCode.REFUSED


class NodeNotInSnapshotError(CwError):
    """The snapshot {snapshot} has no node {node}.

    Fix: give --node one of the names listed here.
    """

    code = "node-not-in-snapshot"
    exit_code = ExitCode.NOT_FOUND


def export_snapshot(
    repository: Repository,
    commit: Commit,
    folder: Path,
    nodes: Sequence[str] = (),
    *,
    threads: int,
    phase: Callable[[str], None],
    progress: Callable[[int, int], None],
) -> dict[str, Path]:
    """Write one folder of images per node, named after the node. Each folder is renamed into place last, so a
    folder that exists is complete.

    :param folder: the destination; created if missing.
    :param nodes: the nodes to export; empty for all.
    :raises ExportExistsError, ExportTooLargeError, NodeNotInSnapshotError: before anything is written.
    """
    require_kind(commit, EntryKind.SNAPSHOT)
    # Refuse a snapshot that needs a container to restore into: the exported script would restore it on the
    # host.
    check_targets(commit)
    names = participant_names([node.node for node in commit.nodes])
    unknown = sorted(set(nodes) - set(names))
    if unknown:
        raise NodeNotInSnapshotError(snapshot=commit.snapshot, node=unknown[0], evidence=names)
    chosen_nodes = {
        name: node for name, node in zip(names, commit.nodes, strict=True) if not nodes or name in nodes
    }
    folders = {name: folder / name for name in chosen_nodes}
    for path in folders.values():
        if path.exists():
            raise ExportExistsError(path=path)

    summary = summary_of(commit)
    job: JobFields = summary.get("cluster_job") or summary.get("job") or {}
    readers = {name: open_tree(repository, node.ref) for name, node in chosen_nodes.items()}
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _refuse_if_too_large(folder, readers.values())

    for name, reader in readers.items():
        phase(name)
        partial_folder = folder / f".{name}.partial"
        shutil.rmtree(partial_folder, ignore_errors=True)  # left by a killed export
        partial_folder.mkdir(mode=0o700)
        try:
            with _open_new_folder(partial_folder) as safe_path:
                export = CriuExport(safe_path, as_tree_metadata(reader.metadata))
                _export_tree(reader, export, threads, progress)
                export.finish(f"{commit.job}/{commit.snapshot}, node {name}", job.get("user"))
            partial_folder.rename(folders[name])
        except BaseException:
            shutil.rmtree(partial_folder, ignore_errors=True)
            raise
    return folders


@contextmanager
def _open_new_folder(path: Path) -> Iterator[Path]:
    """Open the folder that we have just created, and yield a /proc path to it that nobody can redirect."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        # Whoever can write to the parent may have swapped in another folder, to read the job's memory.
        if os.fstat(fd).st_uid != os.geteuid() or os.listdir(fd):
            raise ExportFolderForeignError(path=path, uid=os.fstat(fd).st_uid)
        yield Path(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)


def _refuse_if_too_large(folder: Path, readers: Iterable[TreeReader]) -> None:
    pages = 0
    for reader in readers:
        for stream in reader.streams.values():
            has_data = stream.extents["chunk"] != ZERO
            pages += int(stream.extents["pages"][has_data].sum(dtype=np.uint64))
    space = os.statvfs(folder)
    free_bytes = space.f_bavail * space.f_frsize
    if pages * PAGE_SIZE > free_bytes:
        raise ExportTooLargeError(path=folder, needed=pages * PAGE_SIZE >> 20, free=free_bytes >> 20)


def _export_tree(
    reader: TreeReader, export: CriuExport, threads: int, progress: Callable[[int, int], None]
) -> None:
    """Write one tree of a snapshot as images that plain criu can restore. The skeleton's images are written
    first, because they say where in the exported files each page of memory belongs.
    """
    sizes = {name: stream.size for name, stream in reader.streams.items() if stream.size is not None}
    with ExitStack() as stack:
        file_sinks = {
            name: stack.enter_context(closing(sink)) for name, sink in export.file_sinks(sizes).items()
        }
        reader.restore_pages(file_sinks, threads=threads)
    with ExitStack() as stack:
        sinks = {}
        for name, stream in reader.streams.items():
            if name.startswith(_PAGES):
                pid = int(name.removeprefix(_PAGES))
                data_runs = _runs(stream.extents, zero=False)
                zero_runs = _runs(stream.extents, zero=True)
                sink = export.memory_sink(pid, data_runs, zero_runs)
                sinks[name] = stack.enter_context(closing(sink))
        reader.restore_pages(sinks, threads=threads, progress=progress)


def _runs(extents: Extents, *, zero: bool) -> list[Run]:
    """Return the stored ranges of a process's memory or a file that hold data, or with `zero` those that are
    all zeros, as (start, bytes).
    """
    chosen_extents = extents[(extents["chunk"] == ZERO) == zero]
    sizes = chosen_extents["pages"].astype(np.int64) * PAGE_SIZE
    return list(zip(chosen_extents["start"].tolist(), sizes.tolist(), strict=True))
