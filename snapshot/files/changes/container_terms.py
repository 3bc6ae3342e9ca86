"""Applies the rule for changed files to those that a restore writes itself, in a container."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.changes import footprint
from cw_snapshot.snapshot.files.changes.rule import FilesChangedError, JobGap
from cw_snapshot.snapshot.files.container.resume_terms import ResumeTerms
from cw_snapshot.snapshot.files.later import folders
from cw_snapshot.snapshot.files.take.mtimes import SECOND

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata


def resume_terms(metadata: TreeMetadata, gap: JobGap) -> ResumeTerms | None:
    """Return None for a snapshot without a footprint."""
    recorded = metadata.get(footprint.KEY)
    if recorded is None:
        return None
    harmless = footprint.harmless_files(recorded)
    # The container's own folders are not in the footprint.
    working = metadata["directories"]
    job = folders.of_commands(working, (process.get("cmdline", ()) for process in metadata["processes"]))
    places = [path for path in (*working, *job["outputs"]) if path not in folders.NOBODYS]

    def may_be_result(path: str) -> bool:
        return folders.covers(places, path) and not harmless.has_file(path)

    began_at = recorded["began_ns"] / SECOND
    return ResumeTerms(began_at, gap.snapshot_at, gap.ended_at, may_be_result, FilesChangedError)
