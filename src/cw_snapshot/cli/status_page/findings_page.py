"""Render the findings of a check as one HTML document, with the verdict as its headline. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from cw_snapshot._text import count_text
from cw_snapshot.cli.base.tables import truncate
from cw_snapshot.cli.status_page.markup import Html, document, tag
from cw_snapshot.cli.status_page.texts import LONGEST, utc_text
from cw_snapshot.snapshot.findings import Finding, Severity

_TONES = {Severity.OK: "safe", Severity.WARNING: "watch", Severity.REFUSAL: "risk"}
_MARKS = {Severity.OK: "ok", Severity.WARNING: "warning", Severity.REFUSAL: "failure"}


def verdict_text(findings: Iterable[Finding]) -> str:
    counts = Counter(finding.severity for finding in findings)
    problems = [
        count_text(counts[severity], _MARKS[severity])
        for severity in (Severity.REFUSAL, Severity.WARNING)
        if counts[severity]
    ]
    return " and ".join(problems) or "All checks pass"


def render_findings(
    command: str,
    at: float,
    subject: str,
    parts: Mapping[str, Sequence[Finding]],
    titles: Mapping[str, str],
    picture: str = "",
) -> bytes:
    """Return the page, in UTF-8. The parts with the worst findings come first.

    :param at: when `command` ran, in seconds since the epoch.
    :param subject: a line about what was checked.
    :param titles: the heading of each key of `parts`.
    :param picture: a section that comes before the findings.
    """
    findings = [finding for part_findings in parts.values() for finding in part_findings]
    header = tag(
        "header",
        tag("p.dim", tag("b", "cw-snapshot"), f" {command} · {utc_text(at)} UTC"),
        tag(f"h1.{_TONES[_worst(findings)]}", verdict_text(findings)),
        tag("p.dim", subject),
    )
    sections = [
        tag("section", tag("h2", titles[part]), tag("div.card.lines", *_rows(parts[part])), id=part)
        for part in sorted(parts, key=lambda part: -_worst(parts[part]))
    ]
    title = f"{verdict_text(findings)} · cw-snapshot {command}"
    return document(title, header, tag("main", picture, *sections))


def _worst(findings: Sequence[Finding]) -> Severity:
    return max(finding.severity for finding in findings)


def _rows(findings: Sequence[Finding]) -> list[Html]:
    rows = []
    for finding in sorted(findings, key=lambda finding: -finding.severity):
        mark = tag("b", _MARKS[finding.severity])
        lines = [tag(f"p.{_TONES[finding.severity]}", mark, " ", truncate(finding.what, LONGEST))]
        if finding.evidence:
            lines.append(tag("small", truncate(finding.evidence, LONGEST)))
        if finding.fix and finding.severity != Severity.OK:
            lines.append(tag("small", f"Fix: {finding.fix}"))
        rows.append(tag("div", *lines))
    return rows
