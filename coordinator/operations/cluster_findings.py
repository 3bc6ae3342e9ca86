"""Each node's preflight findings, judged across the cluster. Pure.

To a single node, a connection to another tree of the job looks external.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

Findings = Sequence[Mapping[str, Any]]
"""As :meth:`cw_snapshot.snapshot.findings.Finding.to_json` writes them."""

_OUTSIDE = "tcp-outside"


def without_inner_connections(
    findings: Mapping[str, Findings], former: Mapping[str, str]
) -> dict[str, list[Mapping[str, Any]]]:
    """Drop findings about connections with both ends in the job.

    :param findings: by tree.
    :param former: addresses of earlier allocations, and where they lead. A socket that dialled one still
        shows it.
    """

    def now(endpoint: str) -> str:
        host, _, port = endpoint.rpartition(":")
        return f"{former.get(host, host)}:{port}"

    def ends(finding: Mapping[str, Any]) -> tuple[str, str]:
        """The evidence ends with `LOCAL -> REMOTE` (snapshot/network/socket_peers.py, TcpConnection)."""
        words = finding["evidence"].split()
        return words[-3], now(words[-1])

    inner = {ends(finding) for found in findings.values() for finding in found if finding["code"] == _OUTSIDE}
    return {
        tree: [f for f in found if f["code"] != _OUTSIDE or ends(f)[::-1] not in inner]
        for tree, found in findings.items()
    }
