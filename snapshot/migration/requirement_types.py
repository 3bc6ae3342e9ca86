"""The declared type of what a migration's source tells its target before the dump."""

from __future__ import annotations

from typing import NotRequired, TypedDict

from cw_snapshot.snapshot.tree_metadata import FileJson, LiveSocketJson, MetadataParts, PlatformJson


class ExclusiveFileJson(TypedDict):
    """An open file that source and target can't both hold: one with an exclusive lock, or a FIFO."""

    path: str
    dev: int
    ino: int
    locked: bool
    by: str
    """The process and descriptor, for a message."""


class TreeRequirements(MetadataParts):
    """What a running tree needs of a node. Its `gpu` and `container` lack what only a dump finds out."""

    platform: PlatformJson
    processes: int
    bytes: int
    image_bytes: int
    sockets: list[LiveSocketJson]
    mapped: list[str]
    """The paths that must exist on the target."""
    held: list[ExclusiveFileJson]
    read: NotRequired[list[FileJson]]
    tmpdirs: NotRequired[list[str]]
    # In a container:
    paths: NotRequired[list[str]]
    charged_bytes: NotRequired[int]
    """What the tree will count against the new container's memory limit."""
    threads: NotRequired[int]
