"""The topic `sockets`: the default limit of a pause grows with their number, and is the same on all nodes."""

from __future__ import annotations

from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.snapshot.cost.tree_size import count_sockets


def of_tree(_node: str, settings: Settings, question: Facts) -> Facts:
    """For `job` and `tree`: how many `sockets` it holds."""
    record = tree_store(settings.state_dir, question["tree"]).running(question["job"])
    return {"sockets": count_sockets(record.root_pid)}
