"""What older releases lack in the record of a job on several nodes, or can't read in it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LATER_FIELDS = ("kind", "should_run", "exit_code", "stopping", "awaits_lease", "folder", "mentioned_paths")
"""The fields that releases up to the second of 0.2.0 (a357bd17) don't know. A migration changes none of
them.
"""


def readable_by_all(migration: Mapping[str, Any]) -> dict[str, Any]:
    """Return an unfinished migration's record (`OpenMigration`) without the fields at which older releases
    fail.

    Its `after` is the job's record as it will be if the migration commits, and `alone` says that the job has
    one container. `witnesses` and `alone` are left out only if they are empty or false.
    """
    newer_fields = ("start_findings", "first_nodes", *LATER_FIELDS)
    after = {name: value for name, value in migration["after"].items() if name not in newer_fields}
    if not after.get("witnesses"):
        after.pop("witnesses", None)
    document = {**migration, "after": after}
    if not document["alone"]:
        del document["alone"]
    return document


def guess_kind(owner: str, user: str) -> str:
    """Return the `kind` of a record that has none. Jobs in containers have an owner and no user, whereas a
    job of `run --user` has both.
    """
    return "containers" if owner and not user else "processes"
