"""Validating a tree's metadata against its declared type, `TreeMetadata`.

Anyone who can write to an unencrypted repository can put anything there. We validate once, when the manifest
is read, so later code can rely on names, types and signs.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from cw_snapshot._system.json_types import DocumentError, UnknownFieldError, checked
from cw_snapshot.snapshot.tree_metadata import TreeMetadata

SCHEMA: Final = "cw-snapshot/tree/1"
CONTAINER_SCHEMA: Final = "cw-snapshot/tree/2"
"""The format version in the metadata of a tree that ran in a container. Old releases, which would restore
such a tree on the host, don't know it and refuse.
"""


@dataclass(frozen=True, slots=True)
class MetadataProblem:
    """Why this version can't use a tree's metadata."""

    what: str
    unknown: bool = False
    """True if the problem is a metadata field that this release of cw-snapshot does not know. A newer release
    may have written it.
    """


def find_problem(document: Mapping[str, object]) -> MetadataProblem | None:
    """Return what is wrong with a tree's metadata, if anything is. The caller has checked that we know its
    format version.
    """
    try:
        metadata = checked(dict(document), TreeMetadata, "its tree")
    except UnknownFieldError as error:
        return MetadataProblem(error.where, unknown=True)
    except DocumentError as error:
        return MetadataProblem(str(error))
    if ("container" in metadata) != (metadata["schema"] == CONTAINER_SCHEMA):
        return MetadataProblem("the tree's schema version contradicts its container record")
    if not metadata["processes"]:
        return MetadataProblem("the tree's metadata lists no processes")
    gpu = metadata.get("gpu", {})
    pids_with_memory = {arena["pid"] for arena in gpu.get("arenas", ())}
    pids_with_gpu = {process["pid"] for process in gpu.get("processes", ())}
    if pids_with_memory - pids_with_gpu:
        return MetadataProblem("the tree's metadata lists GPU memory of a process that uses no GPU")
    return None
