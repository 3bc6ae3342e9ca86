"""What a tree reports about its TCP connections in a take on several nodes (docs/internals/tcp.md).

Instead of a list, each tree sends a *digest*: counters in which the two ends of a connection cancel out. The
coordinator adds the digests up. A connection whose counters balance is *matched*: its peer is in the job.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.dataplane.outlines import outline_of
from cw_snapshot.coordinator.protocol.messages.take import TreeOutline
from cw_snapshot.snapshot.findings import TCP_OUTSIDE, Finding
from cw_snapshot.snapshot.network.tcp import digests

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import SocketEndsJson, TreeMetadata


class TreeConnections:
    """Finds those of a tree's connections that may lead out of the job. Only they are sent to the
    coordinator. Call the methods in their order.
    """

    def __init__(self) -> None:
        self._findings: list[Finding] = []
        self._at_preflight: list[digests.ConnectionEnd] = []
        """The connection of each finding."""
        self._dumped: list[digests.ConnectionEnd] = []
        self.unbalanced: Collection[int] = range(digests.COUNTERS)
        """The coordinator's answer to the digests. Without one, every connection is reported."""

    def hold_back(self, findings: Sequence[Finding]) -> list[Finding]:
        """Keep preflight's findings about connections that leave this tree, and return the others."""
        self._findings = [finding for finding in findings if finding.code == TCP_OUTSIDE]
        self._at_preflight = [finding.ends for finding in self._findings if finding.ends]
        return [finding for finding in findings if finding.code != TCP_OUTSIDE]

    def digest(self, dumped: Iterable[SocketEndsJson]) -> str:
        """Return the digest of those connections, and of the ones in criu's images."""
        self._dumped = [(sock["local"], sock["remote"]) for sock in dumped if sock["state"] == "established"]
        self._at_preflight = _with_real_peers(self._at_preflight, self._dumped)
        return digests.digest_of(self._at_preflight, self._dumped)

    def unmatched_findings(self) -> list[Finding]:
        """Return the findings that were held back, but for those that the digests have shown to be wrong."""
        return [
            finding
            for finding, end in zip(self._findings, self._at_preflight, strict=True)
            if not digests.is_matched(end, self.unbalanced)
        ]

    def within_job(self) -> set[digests.ConnectionEnd]:
        """Return the dumped connections whose other end is known to be in the job."""
        own_ends = set(self._dumped)
        return {
            (local, remote)
            for local, remote in own_ends
            if (remote, local) in own_ends or digests.is_matched((local, remote), self.unbalanced)
        }

    def outline(self, metadata: TreeMetadata) -> TreeOutline:
        """Return the outline of the tree that was stored with this metadata."""
        return outline_of(metadata, self.within_job())


def _with_real_peers(
    at_preflight: Sequence[digests.ConnectionEnd], dumped: Sequence[digests.ConnectionEnd]
) -> list[digests.ConnectionEnd]:
    """Return preflight's connections as the images name them. A socket still shows the old address of a peer
    that has migrated, and would never cancel that peer's end.
    """

    def without_peer(end: digests.ConnectionEnd) -> tuple[str, str]:
        local, remote = end
        return local, remote.rpartition(":")[2]

    unchanged = set(dumped).intersection(at_preflight)
    renamed = {without_peer(end): end for end in dumped if end not in unchanged}
    return [end if end in unchanged else renamed.get(without_peer(end), end) for end in at_preflight]
