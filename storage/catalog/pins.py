"""Pinned snapshots, which neither retention rules nor `rm` delete.

A pin is an empty object `pins/<job>/<snapshot id>`.
"""

from __future__ import annotations

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef, is_snapshot_id


def list_pins(repository: Repository) -> set[SnapshotRef]:
    """Return all pinned snapshots, including deleted ones whose pin remains."""
    refs = set()
    for found in repository.backend.list(layout.PINS):
        _, job, *rest = found.name.split("/")
        if len(rest) == 1 and is_snapshot_id(rest[0]):
            refs.add(SnapshotRef(job=job, snapshot=rest[0]))
    return refs


def is_pinned(repository: Repository, ref: SnapshotRef) -> bool:
    return repository.backend.head(pin_name(ref)) is not None


def pin(repository: Repository, ref: SnapshotRef) -> None:
    """Pin a snapshot; no error if it is already pinned."""
    repository.backend.put(pin_name(ref), b"")


def unpin(repository: Repository, ref: SnapshotRef) -> None:
    """Remove the pin; no error if there is none."""
    repository.backend.delete(pin_name(ref))


def pin_name(ref: SnapshotRef) -> str:
    """Return the name of the object that pins a snapshot."""
    return f"{layout.PINS}{ref.job}/{ref.snapshot}"
