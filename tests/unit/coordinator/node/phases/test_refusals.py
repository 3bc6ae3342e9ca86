"""Looking at a tree before a take."""

from __future__ import annotations

from cw_snapshot.coordinator.node.phases.refusals import remaining_refusals
from cw_snapshot.snapshot.findings import Finding, Severity


def test_what_force_does_not_override() -> None:
    own, other = (Finding(code, Severity.REFUSAL, "what") for code in ("own-tree", "io-uring"))
    assert remaining_refusals([own, other], force=False) == [own, other]
    assert remaining_refusals([own, other], force=True) == [own]
