"""Drop the findings about connections between two trees of a job, which look external to each. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from cw_snapshot.coordinator.protocol.messages.records import FindingJson
from cw_snapshot.snapshot.findings import TCP_OUTSIDE
from cw_snapshot.snapshot.network.tcp.digests import ConnectionEnd


def without_inner_connections(
    findings: Mapping[str, list[FindingJson]],
    ends: Mapping[str, Sequence[ConnectionEnd]],
    former: Mapping[str, str],
    redirected_ports: Mapping[str, str] | None = None,
) -> dict[str, list[FindingJson]]:
    """Return each tree's findings, without those about a connection whose other end is reported too.

    A socket still shows the address that it has dialled, so two tables give its peer's present address.

    :param ends: each tree's `outside_ends`.
    :param former: by an address that the job had before a restore.
    :param redirected_ports: by an ADDRESS:PORT that has migrated.
    """
    unmatched: dict[tuple[str, int], ConnectionEnd] = {}  # by tree and index of the finding
    for tree, tree_findings in findings.items():
        indexes = [index for index, finding in enumerate(tree_findings) if finding["code"] == TCP_OUTSIDE]
        unmatched |= {(tree, index): end for index, end in zip(indexes, ends[tree], strict=True)}

    inner = set()
    for table in (former, redirected_ports) if redirected_ports else (former,):
        present = {key: (local, _translated(remote, table)) for key, (local, remote) in unmatched.items()}
        reported = set(present.values())
        for key, (local, remote) in present.items():
            if (remote, local) in reported:
                inner.add(key)
                del unmatched[key]

    return {
        tree: [finding for index, finding in enumerate(tree_findings) if (tree, index) not in inner]
        for tree, tree_findings in findings.items()
    }


def _translated(endpoint: str, table: Mapping[str, str]) -> str:
    host, _, port = endpoint.rpartition(":")
    return f"{table.get(endpoint) or table.get(host, host)}:{port}"
