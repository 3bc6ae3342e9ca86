"""The JSON description of a snapshot's trees, for `show --json` and bug reports."""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, TypedDict

import numpy as np

from cw_snapshot.coordinator.dataplane.manifests import metadata_of_trees, open_tree
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.redaction import Redactor
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.snapshot.tree_metadata import (
    FileJson,
    PlatformJson,
    ProcessJson,
    SocketEndsJson,
    StdioJson,
    as_tree_metadata,
)
from cw_snapshot.storage.backends.backend import threads_for
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, NodeManifest
from cw_snapshot.storage.format.manifest import ZERO, ManifestStream
from cw_snapshot.storage.read.reader import TreeReader

if TYPE_CHECKING:
    from cw_snapshot.snapshot.files.container.changes_format import ChangesSummaryJson

_PAGE = 4096


class ProcessMemoryJson(TypedDict):
    data_bytes: int
    zero_bytes: int


class ShownProcess(ProcessJson):
    memory: ProcessMemoryJson


class _ContainerChanges(TypedDict, total=False):
    changes: ChangesSummaryJson


class ShownTree(_ContainerChanges):
    platform: PlatformJson
    processes: list[ShownProcess]
    files: list[FileJson]
    directories: list[str]
    sockets: list[SocketEndsJson]
    stdio: StdioJson
    communicators: str | None


def _nodes_by_name(commit: Commit) -> dict[str, NodeManifest]:
    """The key is the node's name, plus the tree's number if a node had several."""
    return dict(zip(participant_names([node.node for node in commit.nodes]), commit.nodes, strict=True))


def tree_documents(
    repository: Repository, commit: Commit, redactor: Redactor | None, only: Container[str] | None = None
) -> dict[str, ShownTree]:
    """Describe the trees of a snapshot by their names: all, or `only` these."""
    nodes = {name: node for name, node in _nodes_by_name(commit).items() if only is None or name in only}
    names = list(nodes)
    at_once = threads_for(node.size for node in nodes.values())
    documents = {}
    with runtime.thread_pool(at_once) as pool:
        for first in range(0, len(names), at_once):
            batch = names[first : first + at_once]
            readers = pool.map(lambda name: open_tree(repository, nodes[name].ref), batch)
            for name, reader in zip(batch, readers, strict=True):
                documents[name] = tree_document(reader, redactor)
    return documents


def alike_trees(repository: Repository, commit: Commit, redactor: Redactor | None) -> list[list[str]]:
    """Return the names of the trees, grouped by kernel, criu and programs, with the largest group first.

    Only metadata is read. A manifest grows with its tree's memory, to 20 MB for a node with eight GPUs.

    :param redactor: learns the secrets of all trees, since one that is shown may repeat another's.
    """
    groups: dict[object, list[str]] = {}
    variables: set[str] = set()
    command_lines: set[tuple[str, ...]] = set()
    for name, tree in zip(_nodes_by_name(commit), metadata_of_trees(repository, commit), strict=True):
        programs = sorted(process.get("comm", "") for process in tree["processes"])
        groups.setdefault((tree["platform"]["kernel"], tree["platform"]["criu"], *programs), []).append(name)
        for process in tree["processes"]:
            variables.update(process.get("environment", ()))
            command_lines.add(tuple(process.get("cmdline", ())))
    if redactor:
        redactor.environment(variables)
        for words in command_lines:
            redactor.arguments(words)
    return sorted(groups.values(), key=len, reverse=True)


def memory_of(stream: ManifestStream | None) -> ProcessMemoryJson:
    """Return how many bytes of a process's memory in a snapshot are data pages, and how many are
    zero pages.
    """
    if stream is None:
        return {"data_bytes": 0, "zero_bytes": 0}
    pages = stream.extents["pages"].astype(np.int64)
    zero_pages = int(pages[stream.extents["chunk"] == ZERO].sum())
    return {"data_bytes": (int(pages.sum()) - zero_pages) * _PAGE, "zero_bytes": zero_pages * _PAGE}


def tree_document(reader: TreeReader, redactor: Redactor | None) -> ShownTree:
    """Describe one tree: its platform, processes, files and sockets.

    :param redactor: hides what looks secret in environments and command lines; None shows all.
    """
    metadata = as_tree_metadata(reader.metadata)
    processes: list[ShownProcess] = []
    for process in metadata["processes"]:
        description = process.copy()
        if redactor is not None:
            description["environment"] = redactor.environment(process.get("environment", []))
            description["cmdline"] = redactor.arguments(process.get("cmdline", []))
        processes.append({**description, "memory": memory_of(reader.streams.get(f"pages/{process['pid']}"))})

    # A second pass: a secret that one variable's name gives away may also stand in other texts.
    if redactor is not None:
        texts = redactor.hide_known_secrets(
            [[description["environment"], description["cmdline"]] for description in processes]
        )
        for description, redacted in zip(processes, texts, strict=True):
            description["environment"], description["cmdline"] = redacted
    changes: _ContainerChanges = {"changes": metadata["changes"]} if "changes" in metadata else {}
    return {
        "platform": metadata["platform"],
        "processes": processes,
        "files": metadata["files"],
        **changes,
        "directories": metadata["directories"],
        "sockets": metadata["sockets"],
        "stdio": metadata["stdio"],
        "communicators": metadata.get("communicators"),
    }
