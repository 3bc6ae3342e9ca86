"""Reads two facts from the texts of a `tcp-outside` finding, which reports a connection that leaves the job.

A finding's JSON has no fields for them, since releases up to 0.2.0 (commit 56b7c01c) refuse unknown ones.
Today's agents send the ends beside the findings (`OutsideEnds`).
"""

from __future__ import annotations


def connection_ends(evidence: str) -> tuple[str, str]:
    """Return the local and the remote end from evidence that ends with `LOCAL -> REMOTE`."""
    words = evidence.split()
    return words[-3], words[-1]


def variant_from_words(code: str, fix: str) -> str:
    """Return the variant of a finding that came without one. Only an idle connection's finding has no fix."""
    return "idle" if code == "tcp-outside" and not fix else ""
