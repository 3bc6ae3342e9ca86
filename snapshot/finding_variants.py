"""Marks which of several problems with the same code a finding is about."""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.snapshot.findings import Finding


def as_variant(variant: str, finding: Finding) -> Finding:
    """Return `finding` with its field `variant` set."""
    # An agent of a357bd17 that runs on after an upgrade calls today's checks with its own class `Finding`.
    return replace(finding, variant=variant) if hasattr(finding, "variant") else finding
