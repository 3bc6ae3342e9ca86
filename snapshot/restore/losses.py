"""Refuses a snapshot whose take has found that it lacks a part of the job's state."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.files.temporary import unstored
from cw_snapshot.snapshot.restore.errors import SnapshotIncompleteError

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_MOST_LINES = 8
_CHECKING = (FilePolicy.CHECK, FilePolicy.REFUSE)


def refusing_losses(metadata: TreeMetadata, access: OwnerAccess, policy: FilePolicy) -> list[str]:
    """Return a line for each of the first few things that a restore on this node would lack; none if a person
    has overridden the check.
    """
    return _losses(metadata, access) if policy in _CHECKING else []


def check_losses(metadata: TreeMetadata, access: OwnerAccess, policy: FilePolicy) -> list[str]:
    """Return a note about each loss that a person has accepted.

    :raises SnapshotIncompleteError: nobody has.
    """
    losses = _losses(metadata, access)
    if losses and policy in _CHECKING:
        raise SnapshotIncompleteError(evidence=losses)
    return losses


def _losses(metadata: TreeMetadata, access: OwnerAccess) -> list[str]:
    return [*metadata.get("losses", ()), *unstored.missing(metadata, access)][:_MOST_LINES]
