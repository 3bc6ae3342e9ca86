"""The owner of a snapshot: `uid:N` or `kubernetes:NAMESPACE`. If the owner is unknown, it is root.

A job is identified by owner and id, so two owners' snapshots under one id belong to two jobs.
"""

from __future__ import annotations

import pwd
import sys
from typing import TYPE_CHECKING, Generic, TypeVar, cast

if sys.version_info >= (3, 11):
    from typing import TypedDict
else:  # typing's TypedDict can't be generic yet
    from typing_extensions import TypedDict

if TYPE_CHECKING:
    from cw_snapshot.storage.format.commit import Commit

ROOT = "uid:0"
LATEST = "latest:"


class OwnerFields(TypedDict, total=False):
    """The fields of a job's record that say whose job it is."""

    owner: str
    user: str


_Local = TypeVar("_Local", bound=OwnerFields)
_Cluster = TypeVar("_Cluster", bound=OwnerFields)


class OwnedSummary(TypedDict, Generic[_Local, _Cluster], total=False):
    """The fields of a commit's summary (the coordinator's JSON about the take) that say who owns the
    snapshot. The storage package reads only these; the types of the summary's other fields are declared in
    the coordinator package.
    """

    owner: str
    """The snapshot's owner, `uid:N` or `kubernetes:NAMESPACE`. Only set if the job runs in containers; for
    other jobs the owner is read from the copy of the job's record in the same commit.
    """
    job: _Local | None
    """A copy of the job's record from the state directory, for a job on one machine. None for a tree that
    cw-snapshot did not start, and for a job in a cluster.
    """
    cluster_job: _Cluster


def of_uid(uid: int) -> str:
    return f"uid:{uid}"


def of_account(user: str) -> str | None:
    """Return the owner string `uid:N` for a user name or uid on this machine, or None for an unknown name."""
    is_uid = user.isascii() and user.isdigit()
    try:
        return of_uid(int(user) if is_uid else pwd.getpwnam(user).pw_uid)
    except (KeyError, ValueError):
        return None


def of_user(user: str) -> str:
    """Return the owner string `uid:N` of a job that was started with `run --user USER`. It is root's if
    `user` is empty or unknown on this machine.
    """
    if not user:
        return ROOT
    return of_account(user) or ROOT


def owner_text(owner: str) -> str:
    """Return an owner for people, such as `ada (uid:1000)` if this machine knows that user."""
    uid = owner.removeprefix("uid:")
    try:
        return f"{pwd.getpwuid(int(uid)).pw_name} ({owner})" if uid != owner else owner
    except (KeyError, ValueError, OverflowError):
        return owner


def owner_of_commit(commit: Commit) -> str:
    summary = cast("OwnedSummary[OwnerFields, OwnerFields]", commit.summary)
    owner = summary.get("owner")
    if owner:
        return str(owner)
    job = summary.get("cluster_job") or summary.get("job") or {}
    return str(job.get("owner") or of_user(job.get("user", "")))


def latest(job: str, owner: str = "") -> str:
    """Return the token `latest:JOB[@OWNER]`, which names a job's newest snapshot or operation."""
    return f"{LATEST}{job}@{owner}" if owner else LATEST + job


def parse_latest(token: str) -> tuple[str, str | None]:
    """Return the job id and owner in `latest:JOB[@OWNER]`. OWNER may also be a user name or uid."""
    job, separator, owner = token.removeprefix(LATEST).partition("@")
    if not separator:
        return job, None
    return job, of_account(owner) or owner
