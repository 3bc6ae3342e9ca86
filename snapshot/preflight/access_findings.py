"""Findings about the files that a job holds although its owner could not open them again."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cw_snapshot.snapshot.files.access import access_modes, recreated_files
from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.take.required_paths import RequiredPath
from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity
from cw_snapshot.snapshot.images.metadata.describe import RootProcessInfo
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.reasons import advice_of, cause_of


def findings(
    files: Iterable[FileRecord],
    others: Mapping[str, int],
    root: Root,
    job: RootProcessInfo,
    places: Iterable[RequiredPath] = (),
) -> list[Finding]:
    """Return a warning for each file that the job holds but its owner has no permission to open: a restore on
    this node would be refused for it.

    :param others: for each folder, FIFO and device that the job holds, by path, the access(2) bits that it
        needs (`access_modes.of_non_regular_files`).
    """
    try:
        access = OwnerAccess(root, job.uid, job.given)
    except procfs.ProcessGoneError:  # the container has ended, and its rights with it
        return []
    access_by_path = dict(others)
    for record in files:
        access_by_path[record.path] = access_by_path.get(record.path, 0) | access_modes.of_record(record)
    code = NOT_RESTORABLE if access.sandbox else "needs-trust"
    what = "the job holds a file that its owner could not open now, so a restore would be refused"
    refused = [*access.refusals(access_by_path), *recreated_files.refusals(places, access)]
    warnings = []
    for refusal in refused:
        evidence = f"{refusal.record.path}: {cause_of(refusal.why)}"
        warnings.append(Finding(code, Severity.WARNING, what, evidence, advice_of(refusal.why)))
    return warnings
