"""Marking snapshots and packs as bad, after a restore failed or a verification found damage.

A snapshot's mark is an empty object. It lives in the repository, so that a job restarted on another machine
does not retry a snapshot that failed here.

Damaged packs are marked for deletion, as in a prune: their chunks stay readable, but takes store them again.
Otherwise one flipped bit in data that a job never changes would damage all its later snapshots.

A damaged pack stays as long as a snapshot needs a damaged chunk that has no other copy.
"""

from __future__ import annotations

from collections.abc import Iterable

from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkDamagedError, PackDamagedError
from cw_snapshot.storage.format.commit import SnapshotRef, check_identity, is_snapshot_id


def mark_bad(repository: Repository, ref: SnapshotRef) -> None:
    """Mark a snapshot as bad (damaged, or it failed to restore), so that `latest:JOB` skips it. Deleting the
    snapshot removes the mark.
    """
    repository.backend.put(layout.mark_name(ref.job, ref.snapshot), b"")


def unmark_bad(repository: Repository, ref: SnapshotRef) -> None:
    """Remove the mark that says that a snapshot is damaged or failed to restore."""
    repository.backend.delete(layout.mark_name(ref.job, ref.snapshot))


def bad_snapshots(repository: Repository, job: str | None = None) -> set[SnapshotRef]:
    """Return the snapshots that are marked as damaged or as having failed to restore, of all jobs
    or of one.
    """
    prefix = layout.BAD
    if job is not None:
        check_identity("job id", job)
        prefix += f"{job}/"
    refs = set()
    for mark in repository.backend.list(prefix):
        parts = mark.name.split("/")  # bad/<job>/<snapshot id>
        if len(parts) == 3 and is_snapshot_id(parts[2]):
            refs.add(SnapshotRef(job=parts[1], snapshot=parts[2]))
    return refs


def quarantine_packs(repository: Repository, problems: Iterable[CwError]) -> None:
    """Mark for deletion every pack that the errors in `problems` report as damaged, so that later takes store
    its chunks again instead of reusing them.

    A prune copies the intact chunks of such a pack to a new one. It deletes the pack once no snapshot needs
    the damaged chunks from it: either those snapshots are gone, or a later take stored the same chunks again.
    """
    damaged = set()
    for problem in problems:
        if isinstance(problem, ChunkDamagedError | PackDamagedError):
            digest = layout.digest_of(problem.fields["name"])
            if digest is not None:
                damaged.add(digest)
    backend = repository.backend
    marked_packs = trash.MarkedPacks(backend, repository.cipher)
    to_mark = sorted(digest for digest in damaged if digest not in marked_packs)
    trash.mark_for_deletion(
        backend, repository.cipher, trash.SHORTEST_GRACE, to_mark, (), large=repository.config.large
    )
