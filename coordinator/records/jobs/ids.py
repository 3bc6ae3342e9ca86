"""Which job ids an owner may claim. All owners share one set of ids, so the part before the first dot names
the owner.
"""

from __future__ import annotations

import hashlib
import pwd
import re

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.errors import CwError, ExitCode

LONGEST_ID = 64
_HASH_DIGITS = 20


class NameNotYoursError(CwError):
    """All users share the names of jobs and snapshots, so yours must begin with `{prefix}`.

    Fix: give {option} {prefix}{name}
    """

    code = "name-not-yours"
    exit_code = ExitCode.NOT_PERMITTED


def id_prefixes(uid: int) -> list[str]:
    """Return the prefixes, without their dot, that a user's job ids and snapshot names may have: user name
    and uid.
    """
    with dropping(KeyError):
        name = pwd.getpwuid(uid).pw_name
        # No dots: the ids of a user `ann.lee` would begin with the prefix of the user `ann`.
        if re.fullmatch(r"[A-Za-z][\w-]*", name, re.ASCII):
            return [name, str(uid)]
    return [str(uid)]


def owner_by_prefix(job: str) -> str | None:
    """Return the owner `uid:N` of the local user whose name or uid is the id's prefix, or None."""
    prefix, dot, _ = job.partition(".")
    with dropping(KeyError, OverflowError):
        if dot:
            account = pwd.getpwuid(int(prefix)) if prefix.isdigit() else pwd.getpwnam(prefix)
            return of_uid(account.pw_uid)
    return None


def is_named_for(job: str, owner: str) -> bool:
    """Return whether a job id begins with the prefix of `owner`: a user's name or uid, or a Kubernetes
    namespace, followed by a dot.
    """
    kind, _, name = owner.partition(":")
    prefixes = id_prefixes(int(name)) if kind == "uid" and name.isdigit() else [name]
    return job.startswith(tuple(f"{prefix}." for prefix in prefixes))


def is_shared(job: str, owner: str, other_owner: str) -> bool:
    """Return whether two owners may both use a job id, because it begins with the name of each. That happens
    if a user and a Kubernetes namespace have the same name.
    """
    return is_named_for(job, owner) and is_named_for(job, other_owner)


def shorten_id(name: str) -> str:
    """Shorten a generated job id to the longest allowed length. A shortened one ends in a hash of the whole,
    so it stays distinct.
    """
    if len(name) <= LONGEST_ID:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:_HASH_DIGITS]
    return f"{name[: LONGEST_ID - _HASH_DIGITS - 1]}-{digest}"
