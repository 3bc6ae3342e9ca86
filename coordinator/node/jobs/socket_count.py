"""Count a tree's sockets. Each takes time to dump, so the coordinator lengthens the default pause limit of
all nodes according to the tree that has the most.
"""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.messages.topics import SocketsAnswer, TreeQuestion
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.snapshot.preflight.prediction.tree_size import count_sockets


def of_tree(_node: str, settings: Settings, question: TreeQuestion) -> SocketsAnswer:
    """Answer the coordinator's question `sockets`: how many sockets one tree on this node holds."""
    record = tree_store(settings.state_dir, question["tree"]).running(question["job"])
    return {"sockets": count_sockets(record.root_pid)}
