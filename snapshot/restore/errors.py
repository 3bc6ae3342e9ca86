"""The error by which a restore is refused."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.findings import Finding, merge_similar, refusals


class RestoreRefusedError(CwError):
    """The snapshot can't be restored on this machine; nothing was started.

    Fix: follow the fix that is given with each reason.
    """

    code = "restore-refused"
    exit_code = ExitCode.REFUSED


class SnapshotIncompleteError(CwError):
    """The snapshot lacks a part of the job's state, so the job could end with a wrong result; nothing was
    started.

    Fix: restore an older snapshot, or start the job from the top. If the job can do without what is listed,
    add `--files rewind`.
    """

    code = "snapshot-incomplete"
    exit_code = ExitCode.REFUSED
    blames = Blame.FILES


def raise_if_refused(findings: Sequence[Finding]) -> None:
    """Raise :class:`RestoreRefusedError` if one of the findings is a refusal."""
    reasons = refusals(findings)
    if reasons:
        raise RestoreRefusedError(evidence=[str(reason) for reason in merge_similar(reasons)])
