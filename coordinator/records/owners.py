"""Whose a job or a snapshot is: `uid:N`, or `kubernetes:NAMESPACE`. What is in doubt is root's."""

from __future__ import annotations

import pwd
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from cw_snapshot.storage.commit import Commit

ROOT = "uid:0"


class Owned(Protocol):
    """The record of a job, on one node or several."""

    @property
    def owner(self) -> str: ...

    @property
    def user(self) -> str: ...


def of_uid(uid: int) -> str:
    return f"uid:{uid}"


def of_user(user: str) -> str:
    """The owner that a name or number, as given to `run --user`, stands for on this machine."""
    try:
        return of_uid(int(user) if user.isascii() and user.isdigit() else pwd.getpwnam(user or "root").pw_uid)
    except (KeyError, ValueError):
        return ROOT


def owner_of(record: Owned) -> str:
    return record.owner or of_user(record.user)


def owner_of_commit(commit: Commit) -> str:
    if owner := commit.summary.get("owner"):
        return str(owner)
    job = commit.summary.get("cluster_job") or commit.summary.get("job") or {}
    return str(job.get("owner") or of_user(job.get("user", "")))
