"""The owner of a job, from its record. For the owners of snapshots see
:mod:`cw_snapshot.storage.catalog.owners`.
"""

from __future__ import annotations

from typing import Protocol

from cw_snapshot.storage.catalog.owners import ROOT, of_uid, of_user, owner_of_commit

__all__ = ["ROOT", "OwnedRecord", "of_uid", "of_user", "owner_of", "owner_of_commit"]


class OwnedRecord(Protocol):
    """The fields from which a job's owner is determined. The records of single-node and of multi-node jobs
    both have them.
    """

    @property
    def owner(self) -> str: ...

    @property
    def user(self) -> str: ...


def owner_of(record: OwnedRecord) -> str:
    return record.owner or of_user(record.user)
