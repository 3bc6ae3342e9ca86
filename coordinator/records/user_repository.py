"""The repository as one ordinary user sees it: other owners' snapshots don't exist."""

from __future__ import annotations

from cw_snapshot.coordinator.records.owners import of_uid, owner_of_commit
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import SnapshotNotFoundError
from cw_snapshot.storage.format.commit import Commit, SnapshotRef


class UserRepository(Repository):
    """A repository that shows only one uid's snapshots. A snapshot whose commit object is damaged has no
    known owner, so it is hidden too: only root sees it.
    """

    def __init__(self, whole: Repository, uid: int) -> None:
        super().__init__(whole.backend, whole.config, whole.opened_by)
        self._owner = of_uid(uid)

    def read_commit(self, ref: SnapshotRef) -> Commit:
        commit = super().read_commit(ref)
        if owner_of_commit(commit) != self._owner:
            raise SnapshotNotFoundError(token=f"{ref.job}/{ref.snapshot}")
        return commit

    def list_snapshots(self, job: str | None = None) -> list[SnapshotRef]:
        # `read_commits` goes through our `read_commit`, and so leaves out other owners' snapshots.
        commits, _ = self.read_commits(super().list_snapshots(job))
        return [commit.ref for commit in commits]
