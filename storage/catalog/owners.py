"""Whose a snapshot is: `uid:N`, or `kubernetes:NAMESPACE`. What is in doubt is root's.

A job is named by owner and id: two owners' snapshots under one id are those of two jobs.
"""

from __future__ import annotations

import pwd
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cw_snapshot.storage.format.commit import Commit

ROOT = "uid:0"
LATEST = "latest:"


def of_uid(uid: int) -> str:
    return f"uid:{uid}"


def of_account(user: str) -> str | None:
    """The owner that a user's name or number stands for on this machine; None for an unknown name."""
    try:
        return of_uid(int(user) if user.isascii() and user.isdigit() else pwd.getpwnam(user).pw_uid)
    except (KeyError, ValueError):
        return None


def of_user(user: str) -> str:
    """The owner of a job with this `run --user`."""
    return (user and of_account(user)) or ROOT


def owner_of_commit(commit: Commit) -> str:
    if owner := commit.summary.get("owner"):
        return str(owner)
    job = commit.summary.get("cluster_job") or commit.summary.get("job") or {}
    return str(job.get("owner") or of_user(job.get("user", "")))


def latest(job: str, owner: str = "") -> str:
    """The token for a job's newest snapshot or operation."""
    return f"{LATEST}{job}@{owner}" if owner else LATEST + job


def parse_latest(token: str) -> tuple[str, str | None]:
    """Job id and owner in `latest:JOB[@OWNER]`. OWNER may also be a user's name or number."""
    job, at, owner = token.removeprefix(LATEST).partition("@")
    return job, (of_account(owner) or owner) if at else None
