"""Findings: the results of preflight and other checks of a job or a machine, each with evidence and a fix."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import TypedDict

from cw_snapshot._text import first_lines

NOT_RESTORABLE = "not-restorable"
"""The code of findings that say a snapshot could not be restored. `take --stop` then leaves the job alive."""
LEFT_BEHIND = "volatile-files"
"""The code of findings about temporary files that don't come with the job."""
LOSS = "loss"
"""The variant of the findings about state that a snapshot lacks, and that a restored job would not miss in
time. Such a snapshot counts as not restorable.
"""
HALF_WRITTEN = "half-written"
"""The code of findings that say the job was taken in the middle of a save."""
DATABASE = "database"
"""The code of findings about an open database that the job writes. Their evidence is a path."""
_MAX_EVIDENCE = 3
"""How many pieces of evidence are shown when identical findings are merged; 512 ranks would list 512
descriptors.
"""
TCP_OUTSIDE = "tcp-outside"
"""The code of findings about a TCP connection whose other end is not in the tree."""
IDLE = "idle"
"""The variant of a `tcp-outside` finding about a connection without a transfer."""
BETWEEN_STEPS = "cut-between-steps"
"""The code of the finding that a tree was paused between two training steps, and saved without the free
blocks of its GPU memory allocator.
"""
WITHIN_STEP = "cut-within-step"
"""The code of the finding that a tree asked to be paused between two steps, but was taken like any other."""
_NOTES = frozenset({"short-transfer", "gpus", "nccl-costs", BETWEEN_STEPS})
"""The codes of the warnings that healthy jobs get too. They are labelled "note" instead of "warning", since
nothing needs fixing.
"""


class FindingJson(TypedDict, total=False):
    """A `Finding` in records and messages. It has `variant` and `ends` only if they are set."""

    code: str
    severity: str
    what: str
    evidence: str
    fix: str
    variant: str
    ends: list[str]


class Severity(IntEnum):
    """How bad a finding is."""

    OK = 0
    WARNING = 1
    """The operation works, at the cost that the finding states."""
    REFUSAL = 2
    """A take would fail: it is refused before anything is stopped."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check: what was found, the evidence for it, and what to do about it.

    `what`, `evidence` and `fix` are for people. Code decides by `code` and by the fields after those. `pid`,
    `target` and `inconclusive` stay in the process that made the check.
    """

    code: str
    """The identifier of this kind of finding, which stays the same across releases, for example
    `io-uring`.
    """
    severity: Severity
    what: str
    evidence: str = ""
    """Where the check found the problem: a pid, descriptor or path."""
    fix: str = ""
    pid: int = field(default=0, compare=False)
    """The process that it is about; 0 if the check does not say."""
    target: str = field(default="", compare=False)
    """The descriptor or mapping that it is about, as /proc names it, such as `socket:[123]`."""
    inconclusive: bool = field(default=False, compare=False)
    """Whether it says only that the check could not be made."""
    variant: str = field(default="", compare=False)
    """Which problem it is, if several that need different fixes have this code. A running job's checks show
    one finding for each code and variant.
    """
    ends: tuple[str, str] | None = field(default=None, compare=False)
    """The local and the remote ADDRESS:PORT of a take's `tcp-outside` connection."""

    def to_json(self) -> FindingJson:
        document: FindingJson = {
            "code": self.code,
            "severity": self.severity.name.lower(),
            "what": self.what,
            "evidence": self.evidence,
            "fix": self.fix,
        }
        if self.variant:
            document["variant"] = self.variant
        if self.ends:
            document["ends"] = list(self.ends)
        return document

    @classmethod
    def from_json(cls, document: FindingJson) -> Finding:
        """Parse what :meth:`to_json` has written, in any release."""
        code = document["code"]
        fix = document.get("fix", "")
        # Records up to 0.3.0 have no variant. They left the fix out only for an idle connection.
        stored_variant = IDLE if code == TCP_OUTSIDE and not fix else ""
        ends = document.get("ends")
        return cls(
            code,
            Severity[document["severity"].upper()],
            document["what"],
            document.get("evidence", ""),
            fix,
            variant=document.get("variant", stored_variant),
            ends=(ends[0], ends[1]) if ends else None,
        )

    def at(self, place: str) -> Finding:
        """Return a copy whose evidence begins with the name of a node or container."""
        return replace(self, evidence=f"{place}: {self.evidence}" if self.evidence else place)

    def __str__(self) -> str:
        text = self.what if not self.evidence else f"{self.what} [{self.evidence}]"
        return f"{text}; fix: {self.fix}" if self.fix else text


def refusal(code: str, what: str, evidence: str, fix: str, *, pid: int = 0, variant: str = "") -> Finding:
    """Return a finding that refuses the take or restore."""
    return Finding(code, Severity.REFUSAL, what, evidence, fix, pid=pid, variant=variant)


def refusals(findings: Iterable[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.severity is Severity.REFUSAL]


def label(finding: Finding) -> str:
    """Return "note" or "warning" for a finding that is no refusal. Warnings are for what the user should act
    on.
    """
    idle_connection = finding.code == TCP_OUTSIDE and finding.variant == IDLE
    healthy = finding.code in _NOTES or idle_connection
    return "note" if healthy and finding.severity is Severity.WARNING else "warning"


def merge_similar(findings: Iterable[Finding]) -> list[Finding]:
    """For display, merge findings that differ only in their evidence."""
    evidence_by_finding: dict[Finding, list[str]] = {}
    for finding in findings:
        evidence_by_finding.setdefault(replace(finding, evidence=""), []).append(finding.evidence)
    return [
        replace(finding, evidence=_join_evidence(evidence))
        for finding, evidence in evidence_by_finding.items()
    ]


def _join_evidence(evidence: Sequence[str]) -> str:
    shown = [text for text in dict.fromkeys(evidence) if text]
    if len(shown) > _MAX_EVIDENCE + 1:
        shown = first_lines(shown, _MAX_EVIDENCE)
    return "; ".join(shown)
