"""A take's warnings about temporary files that a restore may lack."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from functools import partial

from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.records import is_within
from cw_snapshot.snapshot.files.temporary import listing
from cw_snapshot.snapshot.files.temporary.listing import ListedEntry
from cw_snapshot.snapshot.files.temporary.locations import SHARED_MEMORY
from cw_snapshot.snapshot.files.temporary.ownership import TemporaryFileOwnership
from cw_snapshot.snapshot.files.temporary.selection import (
    MOST_BYTES,
    is_dispensable,
)
from cw_snapshot.snapshot.findings import LEFT_BEHIND, LOSS, Finding, Severity
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists

_MOST_WARNINGS = 16
_LACKING = Finding(
    LEFT_BEHIND,
    Severity.WARNING,
    "temporary files of the job are left behind, and another node won't have them",
    fix=f"the limit for each node is {listing.MOST_ENTRIES} files, and {MOST_BYTES >> 20} MiB for those that "
    "can't be streamed. If the job needs more, keep them outside TMPDIR, on a shared file system",
)
_LOST = replace(_LACKING, what="the snapshot lacks temporary files of the job", variant=LOSS)
_CACHE_LACKING = replace(_LACKING, what="a temporary cache of the job is left behind, wholly or in part")
_MAYBE_LACKING = replace(
    _LACKING,
    what="temporary files that may be the job's are left behind",
    fix="give the job a TMPDIR of its own: `export TMPDIR=$(mktemp -d)` in its script",
)
_NOT_REMADE = replace(
    _LACKING,
    what="the job's user could not make its TMPDIR again, so a restore needs that folder",
    fix="have it made before the restore, or let users create folders beside it",
)


def left_behind(
    unstored: Iterable[ListedEntry], unfinished: dict[str, str], lost: Collection[str]
) -> list[Finding]:
    """Return a warning for each of the job's outermost entries that is not stored whole.

    :param lost: those of them that lack more than caches.
    """
    sizes: dict[str, list[int]] = {}
    for entry in unstored:
        if not is_dispensable(entry.path):
            sizes.setdefault(entry.top, []).append(entry.stat.st_size)
    reasons = {top: f"{len(files)} file(s) with {sum(files)} bytes" for top, files in sizes.items()}
    reasons |= {
        top: "not all could be listed" for path, top in unfinished.items() if not is_dispensable(path)
    }
    return [
        replace(_LOST if top in lost else _CACHE_LACKING, evidence=f"{top}: {reasons[top]}")
        for top in sorted(reasons, key=lambda top: (top not in lost, top))[:_MOST_WARNINGS]
    ]


def doubts(
    file_ownership: TemporaryFileOwnership,
    argument_paths: Iterable[str],
    held: Collection[str],
    access: OwnerAccess,
) -> list[Finding]:
    """Warn about unstored entries that may be the job's, and about TMPDIRs that can't be recreated."""
    lines = [
        f"{folder} is too full to search" for folder in sorted(file_ownership.too_full - file_ownership.own)
    ]

    # A job that has its own TMPDIR uses that, and not /tmp.
    has_own_tmpdir = not file_ownership.own.isdisjoint(file_ownership.tmpdirs)
    doubtful = [
        path for path in file_ownership.undecided if is_within(path, SHARED_MEMORY) or not has_own_tmpdir
    ]
    if file_ownership.uid != 0:  # root's files may be those of any service
        lines += sorted(doubtful)[:_MOST_WARNINGS]

    # The job may need what its arguments name, even though it has not created that.
    foreign_arguments = [
        path for path in sorted(argument_paths)[:_MOST_WARNINGS] if not file_ownership.is_own(path)
    ]
    closed = [path for path in foreign_arguments if path not in held and path not in file_ownership.tmpdirs]
    lines += [path for path in closed if access.call(partial(exists, path, access.root))]
    batch_tmpdirs = (location.path for location in file_ownership.locations if location.of_batch_job)
    denied = [path for path in batch_tmpdirs if access.call(partial(access.why_cannot_create, path))]
    return [
        *(replace(_MAYBE_LACKING, evidence=line) for line in lines),
        *(replace(_NOT_REMADE, evidence=path) for path in denied),
    ]
