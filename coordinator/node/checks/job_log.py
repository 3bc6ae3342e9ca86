"""Writes to a running job's log which findings are new, and which are withdrawn."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.job_output import tell_job
from cw_snapshot.coordinator.records.jobs import running_findings, start_findings
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding


def log_changes(record: JobRecord, before: Sequence[Finding], after: Sequence[Finding]) -> None:
    """Log the difference between two lists of shown findings. A failure is ignored: `ps` has them too.

    It may block for as long as nobody reads a container's output.
    """
    lines = [
        f"job {record.id}: no longer found: {finding.what}" for finding in before if finding not in after
    ]
    new = running_findings.to_json(finding for finding in after if finding not in before)
    lines += start_findings.warnings(record.id, new)
    with dropping(OSError, CwError):  # the job has ended
        tell_job(lines, record.standby, record.root_pid)
