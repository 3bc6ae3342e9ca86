"""Finds the nodes whose agents have another version than this program.

Such an agent describes its node and witnesses leases, and refuses every other call
(`protocol/wire/service.py`). That refusal shows that the node is up, and its jobs may well run.
"""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.errors.versions import VersionDiffersError


def other_versions(answers: Mapping[str, object]) -> dict[str, str]:
    """Return each node whose answer or error shows another version than ours, with that version."""
    versions: dict[str, str] = {}
    for node, answer in answers.items():
        if isinstance(answer, VersionDiffersError):
            versions |= answer.versions
        elif isinstance(answer, wire.NodeFacts) and answer.version != this_build().version:
            versions[node] = answer.version
    return versions


def refuse_other_versions(answers: Mapping[str, object]) -> None:
    """Raise one `VersionDiffersError` for all nodes whose answer or error shows another version."""
    versions = other_versions(answers)
    if versions:
        raise VersionDiffersError(versions=versions, ours=this_build().version)
