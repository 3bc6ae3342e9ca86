"""The error by which a restore is refused."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, merge_similar, refusals


class RestoreRefusedError(CwError):
    """The snapshot can't be restored on this machine; nothing was started.

    Fix: follow the fix that is given with each reason.
    """

    code = "restore-refused"
    exit_code = ExitCode.REFUSED


def raise_if_refused(findings: Sequence[Finding]) -> None:
    """Raise :class:`RestoreRefusedError` if one of the findings is a refusal."""
    reasons = refusals(findings)
    if reasons:
        raise RestoreRefusedError(evidence=[str(reason) for reason in merge_similar(reasons)])
