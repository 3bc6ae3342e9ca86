"""Says after a take whether the job's files would let it resume after a node's death (P16, P17)."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from posixpath import basename
from typing import NoReturn

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.operations.files.other_jobs import folders_of_others
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.operation_types import FileForecastJson
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.changes import harmless
from cw_snapshot.snapshot.files.changes.forecast import TreeForecast
from cw_snapshot.snapshot.files.changes.rule import TreeFileChanges, objections
from cw_snapshot.snapshot.files.later.folders import JobFolders
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

_LOOKUP_SECONDS = 5
_LONGEST_WITHOUT_LOOKUP = 4 * 3600
_LONGEST_EVIDENCE = 600

OtherJobsLookup = Callable[[], Mapping[str, JobFolders] | None]
"""Returns the owner's other known jobs; None if they can't be listed."""


def look_up_others(commit: Commit, store: JobRecords, repository: Repository) -> dict[str, JobFolders] | None:
    """An `OtherJobsLookup` for a new snapshot. It gives up soon, since the job's next operation waits."""
    lookup = runtime.in_background(partial(folders_of_others, commit, runtime.time(), store, repository))
    with dropping(CwError, OSError):  # a TimeoutError too
        return lookup.result(_LOOKUP_SECONDS)
    return None


def slurm_logs(commit: Commit) -> set[str]:
    """Return the files that get a Slurm step's output, as for `harmless.is_listed`. No tree has them open."""
    copy = summary_of(commit).get("record_copy")
    steps = copy["record"].get("steps", ()) if copy else ()
    logs = {path for step in steps if step["id"] == commit.job for path in step["logs"]}
    # A container may have the logs in another folder than its node.
    return logs | set(map(basename, logs))


def job_forecast(
    trees: Sequence[TreeForecast], other_jobs: OtherJobsLookup, logs: Collection[str] = ()
) -> FileForecastJson:
    """Apply the rule for changed files to what a job's trees have changed lately."""
    forecast: FileForecastJson = {}
    files = [_without_logs(tree["files"], logs) for tree in trees]
    unlisted = [path for tree in trees for path in tree["unlisted"]]
    if unlisted:
        forecast["unlisted"] = unlisted[0][:_LONGEST_EVIDENCE]
    databases = [tree["database"] for tree in trees if tree["database"]]
    if databases:
        return {**forecast, "database": databases[0][:_LONGEST_EVIDENCE]}

    try:
        lines = objections(files, _interrupt)
    except _OtherJobsNeededError:
        others = other_jobs() if _is_lookup_due(trees[0]) else None
        forecast["other_jobs"] = "unknown" if others is None else "known"
        lines = [] if others is None else objections(files, lambda: others)
    return {**forecast, "change": lines[0][:_LONGEST_EVIDENCE]} if lines else forecast


def _without_logs(files: TreeFileChanges, logs: Collection[str]) -> TreeFileChanges:
    return {
        **files,
        "changes": [change for change in files["changes"] if not harmless.is_listed(change["path"], logs)],
        "put_back": [path for path in files["put_back"] if not harmless.is_listed(path, logs)],
    }


class _OtherJobsNeededError(Exception):
    """The rule can't decide by the job's own places."""


def _interrupt() -> NoReturn:
    raise _OtherJobsNeededError


def _is_lookup_due(tree: TreeForecast) -> bool:
    """Return whether the tree's age has doubled, or hours have passed. A lookup reads the records of all
    jobs, which the thousand jobs of a sweep in one folder must not do at each take.
    """

    def period(age: float) -> tuple[int, float]:
        _, doublings = math.frexp(min(age, _LONGEST_WITHOUT_LOOKUP))
        return doublings, age // _LONGEST_WITHOUT_LOOKUP

    return not tree["previous_age"] or period(tree["age"]) != period(tree["previous_age"])


def warnings_of(forecast: FileForecastJson) -> list[Finding]:
    """Return the take's warnings about a forecast. A database has its own already."""
    warnings = []
    if "change" in forecast:
        what = (
            "the job's files keep changing in a way that a restore can't undo: after a node's failure, the "
            "job would have to start from the beginning"
        )
        warnings.append(
            Finding("changing-files", Severity.WARNING, what, forecast["change"], harmless.ADVICE)
        )
    if "unlisted" in forecast:
        what = "a folder that has just changed could not be listed: a restore of this snapshot is refused"
        fix = f"keep fewer files there, or name the folder in {harmless.VARIABLE}"
        warnings.append(Finding("unlisted-folder", Severity.WARNING, what, forecast["unlisted"], fix))
    return warnings
