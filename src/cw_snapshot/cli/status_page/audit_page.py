"""Render the report of `network audit` as one HTML document. No I/O."""

from __future__ import annotations

from cw_snapshot._text import count_text
from cw_snapshot.cli.base.tables import truncate
from cw_snapshot.cli.status_page.fabric_picture import network_section
from cw_snapshot.cli.status_page.findings_page import render_findings, verdict_text
from cw_snapshot.cli.status_page.texts import LONGEST
from cw_snapshot.coordinator.diagnostics.fabric.audit import NetworkAudit
from cw_snapshot.coordinator.schedulers.host_lists import compress

TITLES = {
    "cluster": "Cluster",
    "machines": "Machines",
    "nics": "NICs",
    "idle": "Probes on the idle network",
    "bandwidth": "Bandwidth",
    "loaded": "Probes under load",
}


def headline(audit: NetworkAudit) -> str:
    return verdict_text(audit.all_findings)


def render(audit: NetworkAudit) -> bytes:
    """Return the page, in UTF-8."""
    counts = f"{count_text(len(audit.nodes), 'node')}, {count_text(len(audit.nics), 'NIC')}"
    subject = f"{truncate(compress(audit.nodes), LONGEST)} · {counts} · {audit.seconds:.0f} s"
    picture = network_section(audit.idle) if audit.idle else ""
    return render_findings("network audit", audit.at, subject, audit.findings, TITLES, picture)
