"""Two facts about a `tcp-outside` finding that travel between nodes inside its texts.

Releases up to 56b7c01c refuse a finding's JSON if it has more fields, and send none for these facts.
"""

from __future__ import annotations


def connection_ends(evidence: str) -> tuple[str, str]:
    """Return the local and the remote end from evidence that ends with `LOCAL -> REMOTE`."""
    words = evidence.split()
    return words[-3], words[-1]


def is_idle_connection(fix: str) -> bool:
    """Only the finding about a transfer in progress has a fix."""
    return not fix
