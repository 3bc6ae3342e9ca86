"""Nodes of several kinds, and what a snapshot from one of them needs."""

from __future__ import annotations

from cw_snapshot.coordinator.policy.fleet.node_fit import SnapshotNeeds, TreeNeeds
from cw_snapshot.coordinator.protocol.messages.checkup import NodeKind


def kind(model="H100", flags="avx2", driver="580.95.05", uuid="GPU-1", criu="4.1", ignored=()) -> NodeKind:
    return {
        "platform": {"machine": "x86_64", "kernel": "6.1", "criu": criu, "instructions": flags.split()},
        "ignored_flags": list(ignored),
        "gpus": [{"uuid": uuid, "name": model, "total": 80}] if model else [],
        "driver": driver,
    }


def needs_from(node: NodeKind, node_count=1, saved_seconds=1000) -> SnapshotNeeds:
    return SnapshotNeeds(
        [TreeNeeds(node["platform"], node["gpus"], node["driver"])], node_count, saved_seconds
    )
