"""The recorded reasons why unchanged jobs of Slurm or Kubernetes are not protected.

A job's own reason is part of its record. A node that has failed its self-check has a document of its own,
which counts against all its jobs. A healthy node has none, so one short listing serves any cluster.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import msgspec

from cw_snapshot.coordinator.protocol.lifecycle.protection import UnprotectedReason
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.records.store.typed import list_as

__all__ = ["CANNOT_READ", "CANNOT_RESTORE", "UnprotectedReason", "publish_node_fault", "read_node_faults"]

CANNOT_RESTORE = "node-cannot-restore"
CANNOT_READ = "node-cannot-read"
_NODE_FAULTS = "node-faults"


@dataclass(frozen=True, slots=True)
class _NodeFaultDocument:
    node: str
    reason: UnprotectedReason
    version: Literal[1] = 1


def publish_node_fault(store: ClusterStore, node: str, reason: UnprotectedReason | None) -> None:
    """Record why a node could resume no job, or with None that it can."""
    document = msgspec.to_builtins(_NodeFaultDocument(node, reason)) if reason else None
    store.update(f"{_NODE_FAULTS}/{digest(node)}.json", lambda _: document)


def read_node_faults(store: ClusterStore) -> dict[str, UnprotectedReason]:
    """Return the faults by node."""
    return {fault.node: fault.reason for fault in list_as(store, _NODE_FAULTS, _NodeFaultDocument).values()}
