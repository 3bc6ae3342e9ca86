"""The JSON description of a snapshot's trees, for `show --json` and bug reports."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

import numpy as np

from cw_snapshot.coordinator.dataplane.manifests import open_tree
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
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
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


def tree_documents(repository: Repository, commit: Commit, redactor: Redactor | None) -> dict[str, ShownTree]:
    """Describe every tree of a snapshot. The key is the node's name, plus the tree's number if a node had
    several.
    """
    names = participant_names([node.node for node in commit.nodes])
    return {
        name: tree_document(open_tree(repository, node.ref), redactor)
        for name, node in zip(names, commit.nodes, strict=True)
    }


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
