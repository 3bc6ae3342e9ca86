"""Looking at a tree before a take."""

from __future__ import annotations

from cw_snapshot.coordinator.node.operations.refusals import refusals_that_stand
from cw_snapshot.snapshot.findings import Finding, Severity


def test_what_force_does_not_override() -> None:
    own, other = (Finding(code, Severity.REFUSAL, "what") for code in ("own-tree", "io-uring"))
    assert refusals_that_stand([own, other], force=False) == [own, other]
    assert refusals_that_stand([own, other], force=True) == [own]
