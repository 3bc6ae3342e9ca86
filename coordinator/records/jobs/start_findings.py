"""The findings of a job's start: as its record keeps them, and as a refusal (docs/guides/snapshots.md)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, merge_similar, refusals

_LONGEST = 600
"""Characters of evidence, which a job's user can make as long as they like."""


class StartRefusedError(CwError):
    """Job {job} was not started: the setting `strict_start` refuses a start with findings.

    Fix: see each finding. To start it with warnings instead, turn `strict_start` off
    (docs/guides/snapshots.md).
    """

    code = "start-refused"
    exit_code = ExitCode.REFUSED


def to_record(job: str, findings: Iterable[Finding], *, strict: bool) -> list[dict[str, Any]]:
    """Findings in the form of a record.

    :param strict: the setting `strict_start`.
    :raises StartRefusedError: there are some, and `strict` is set.
    """
    found = [replace(one, evidence=one.evidence[:_LONGEST]) for one in merge_similar(findings)]
    if found and strict:
        raise StartRefusedError(job=job, evidence=list(map(str, found)))
    return [one.to_json() for one in found]


def from_record(kept: Iterable[Mapping[str, Any]], place: str = "") -> list[Finding]:
    """The findings of a record, or of another node.

    :param place: the node or container, to be named in their evidence.
    """
    found = list(map(Finding.from_json, kept))
    return [one.at(place) for one in found] if place else found


def warnings(job: str, kept: Iterable[Mapping[str, Any]]) -> list[str]:
    """One line for each finding of a record."""
    loud = " IS NOT PROTECTED"
    lines = (f"warning: job {job}{loud if refusals([one]) else ''}: {one}" for one in from_record(kept))
    return [" ".join(line.split()) for line in lines]
