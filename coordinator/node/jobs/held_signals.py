"""Lets a wrapped pod deliver the stop signal that it has held back, once its run is saved.

The pod would also learn that from its driver, but the whole job stays paused until it asks.
"""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.pod_refusals import has_stop_signal
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer, TreeQuestion
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry
from cw_snapshot.snapshot.kernel import procfs


def release(_node: str, settings: Settings, question: TreeQuestion) -> NoAnswer:
    """Answer the question `release-signal`, once the tree has its signal, or at once if none is held."""
    standby = tree_store(settings.state_dir, question["tree"]).find(question["job"]).record.standby
    if StandbyRegistry(settings.state_dir).release_signal(standby):
        await_delivery(standby)
    return {}


def await_delivery(standby: str) -> None:
    """Wait a moment at most, until the standby with this key has passed its stop signal on."""
    deadline = runtime.monotonic() + deadlines.SIGNAL_DELIVERY.total_seconds()
    with dropping(OSError, procfs.ProcessGoneError):
        while not has_stop_signal(standby) and runtime.monotonic() < deadline:
            runtime.sleep(deadlines.POLL.total_seconds())
