"""Render the report of `gpu-check` as one HTML document. No I/O."""

from __future__ import annotations

from cw_snapshot._text import count_text
from cw_snapshot.cli.status_page.findings_page import render_findings
from cw_snapshot.coordinator.admin.gpu_check.questions import PARTS
from cw_snapshot.coordinator.admin.gpu_check.verdicts import GpuCheckReport


def subject(report: GpuCheckReport) -> str:
    steps = [step for step in report.steps if step.verdict != "skipped"]
    return f"{report.host}, {count_text(len(steps), 'step')}, {sum(step.seconds for step in steps):.0f} s"


def render(report: GpuCheckReport) -> bytes:
    return render_findings("gpu-check", report.at, subject(report), report.findings, PARTS)
