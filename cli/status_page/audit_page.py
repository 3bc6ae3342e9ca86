"""Render the report of `network audit` as one HTML document. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from cw_snapshot.cli.base.tables import truncate
from cw_snapshot.cli.status_page.fabric_picture import network_section
from cw_snapshot.cli.status_page.markup import Html, document, tag
from cw_snapshot.cli.status_page.texts import LONGEST, count_text, utc_text
from cw_snapshot.coordinator.fabric.audit import NetworkAudit
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.snapshot.findings import Finding, Severity

TITLES = {
    "cluster": "Cluster",
    "machines": "Machines",
    "nics": "NICs",
    "idle": "Probes on the idle network",
    "bandwidth": "Bandwidth",
    "loaded": "Probes under load",
}
_TONES = {Severity.OK: "safe", Severity.WARNING: "watch", Severity.REFUSAL: "risk"}
_MARKS = {Severity.OK: "ok", Severity.WARNING: "warning", Severity.REFUSAL: "failure"}


def headline(found: NetworkAudit) -> str:
    counts = Counter(finding.severity for finding in found.all_findings)
    bad = [
        count_text(counts[one], _MARKS[one]) for one in (Severity.REFUSAL, Severity.WARNING) if counts[one]
    ]
    return " and ".join(bad) or "All checks pass"


def render(found: NetworkAudit) -> bytes:
    """Return the page, in UTF-8. The parts with the worst findings come first."""
    counts = f"{count_text(len(found.nodes), 'node')}, {count_text(len(found.nics), 'NIC')}"
    header = tag(
        "header",
        tag("p.dim", tag("b", "cw-snapshot"), f" network audit · {utc_text(found.at)} UTC"),
        tag(f"h1.{_TONES[_worst(found.all_findings)]}", headline(found)),
        tag("p.dim", f"{truncate(compress(found.nodes), LONGEST)} · {counts} · {found.seconds:.0f} s"),
    )
    sections = [
        tag("section", tag("h2", TITLES[part]), tag("div.card.lines", *_rows(own)), id=part)
        for part, own in sorted(found.findings.items(), key=lambda item: -_worst(item[1]))
    ]
    main = tag("main", network_section(found.idle) if found.idle else "", *sections)
    return document(f"{headline(found)} · cw-snapshot network audit", header, main)


def _worst(findings: Sequence[Finding]) -> Severity:
    return max(finding.severity for finding in findings)


def _rows(findings: Sequence[Finding]) -> list[Html]:
    return [
        tag(
            "div",
            tag(
                f"p.{_TONES[one.severity]}", tag("b", _MARKS[one.severity]), " ", truncate(one.what, LONGEST)
            ),
            tag("small", truncate(one.evidence, LONGEST)) if one.evidence else "",
            tag("small", f"Fix: {one.fix}") if one.fix and one.severity else "",
        )
        for one in sorted(findings, key=lambda one: -one.severity)
    ]
