"""The findings of the preflight checks at a job's start: storing them in its record, and refusing the start
if the setting `strict_start` is on.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.findings import Finding, merge_similar, refusals

if TYPE_CHECKING:
    from cw_snapshot.snapshot.findings import FindingJson

_LONGEST = 600
"""The most characters of a finding's detail text (`evidence`) that a job's record keeps. The job's user can
make it arbitrarily long.
"""


class StartRefusedError(CwError):
    """Job {job} was not started: the checks before the start found problems, and the setting `strict_start`
    is on.

    Fix: resolve each listed finding. To start the job with only warnings, turn `strict_start` off
    (docs/guides/snapshots.md).
    """

    code = "start-refused"
    exit_code = ExitCode.REFUSED
    blames = Blame.NODE


def to_record(job: str, findings: Iterable[Finding], *, strict: bool) -> list[FindingJson]:
    """Convert the preflight findings of a job's start to the JSON objects that the job's record stores.

    :param strict: the setting `strict_start`, which forbids starting a job that has findings.
    :raises StartRefusedError: there are findings, and `strict` is set.
    """
    short_findings = [
        replace(finding, evidence=finding.evidence[:_LONGEST], variant=finding.variant[:_LONGEST])
        for finding in merge_similar(findings)
    ]
    if short_findings and strict:
        raise StartRefusedError(job=job, evidence=list(map(str, short_findings)))
    return [finding.to_json() for finding in short_findings]


def from_record(documents: Iterable[FindingJson], place: str = "") -> list[Finding]:
    """Parse the preflight findings of a job's start, as stored in its record or received from another node.

    :param place: the node or container where they were found, to be added to each finding's text.
    """
    findings = [Finding.from_json(document) for document in documents]
    return [finding.at(place) for finding in findings] if place else findings


def warnings(job: str, documents: Iterable[FindingJson]) -> list[str]:
    """Return a warning line for the user for each preflight finding that was recorded at a job's start."""
    lines = []
    for finding in from_record(documents):
        emphasis = " IS NOT PROTECTED" if refusals([finding]) else ""
        text = f"warning: job {job}{emphasis}: {finding}"
        lines.append(" ".join(text.split()))  # on one line
    return lines
