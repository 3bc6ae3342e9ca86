"""Drop the findings about connections between two trees of a job, which look external to each. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.protocol.messages.records import FindingJson


def without_inner_connections(
    findings: Mapping[str, list[FindingJson]],
    former: Mapping[str, str],
    redirected_ports: Mapping[str, str] | None = None,
) -> dict[str, list[FindingJson]]:
    """Return each tree's findings, without those about a connection whose other end is reported too.

    A socket still shows the address that it has dialled, so two tables give its peer's present address.

    :param former: by an address that the job had before a restore.
    :param redirected_ports: by an ADDRESS:PORT that has migrated.
    """
    unmatched = {
        (tree, index): finding["ends"]
        for tree, tree_findings in findings.items()
        for index, finding in enumerate(tree_findings)
        if "ends" in finding
    }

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
