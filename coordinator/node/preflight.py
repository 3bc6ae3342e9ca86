"""Which refusals of preflight `--force` overrides."""

from __future__ import annotations

from cw_snapshot.snapshot.findings import Finding, refusals

_NEVER_FORCED = {"own-tree", "not-a-job", "container", "namespace-init"}
"""Refusals of preflight: such a take would stop this command itself or the machine, run a container's
programs as root, or make a snapshot that can't be restored."""


def refusals_that_stand(findings: list[Finding], *, force: bool) -> list[Finding]:
    """The refusals that `--force` does not override: all without it."""
    return [f for f in refusals(findings) if not force or f.code in _NEVER_FORCED]
