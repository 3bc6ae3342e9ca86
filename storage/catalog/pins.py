"""Pinned snapshots, which neither retention rules nor `rm` delete.

A pin is an empty object `pins/<job>/<snapshot id>`.
"""

from __future__ import annotations

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef, is_snapshot_id


def list_pins(repository: Repository) -> set[SnapshotRef]:
    """Return all snapshots that are pinned (protected from deletion). A pin is an object of its own, so the
    result may include snapshots that no longer exist.
    """
    refs = set()
    for found in repository.backend.list(layout.PINS):
        _, job, *rest = found.name.split("/")
        if len(rest) == 1 and is_snapshot_id(rest[0]):
            refs.add(SnapshotRef(job=job, snapshot=rest[0]))
    return refs


def is_pinned(repository: Repository, ref: SnapshotRef) -> bool:
    return repository.backend.head(pin_name(ref)) is not None


def pin(repository: Repository, ref: SnapshotRef) -> None:
    """Protect a snapshot from deletion by retention rules and `rm`; no error if it is already protected."""
    repository.backend.put(pin_name(ref), b"")


def unpin(repository: Repository, ref: SnapshotRef) -> None:
    """Remove a snapshot's protection from deletion (its pin); no error if it has none."""
    repository.backend.delete(pin_name(ref))


def pin_name(ref: SnapshotRef) -> str:
    """Return the name of the empty object whose existence protects a snapshot from deletion."""
    return f"{layout.PINS}{ref.job}/{ref.snapshot}"
