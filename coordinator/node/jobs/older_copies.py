"""Ends this node's trees of jobs that have gone on elsewhere while the node was silent.

A tree must run at most once (P10 in docs/reference/promises.md). The question names the node on which the
jobs have gone on (`successor`), and when each did (`before`). A tree that started earlier is an *older copy*.
"""

from __future__ import annotations

from datetime import timedelta

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.topics import OlderCopiesAnswer, OlderCopiesQuestion, OlderCopy
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_stores
from cw_snapshot.coordinator.records.jobs.standbys import mark_replaced, replaced_by
from cw_snapshot.coordinator.records.jobs.termination import stop
from cw_snapshot.coordinator.records.owners import owner_of


def end(node: str, settings: Settings, question: OlderCopiesQuestion) -> OlderCopiesAnswer:
    """Answer the question `end-older-copies`. It may be repeated, and then has the same answer."""
    stores = [JobStore(settings.state_dir), *tree_stores(settings.state_dir).values()]
    ended_jobs = set()
    for copy in question["jobs"]:
        for store in stores:
            if _end_if_older(node, settings, store, copy, question["successor"]):
                ended_jobs.add(copy["job"])
    return {"ended": sorted(ended_jobs)}


def _end_if_older(node: str, settings: Settings, store: JobStore, copy: OlderCopy, successor: str) -> bool:
    """End the store's tree if it belongs to the older copy. Return whether it was ended so, now or before."""
    job = copy["job"]
    if not store.knows(job):
        return False
    view = store.find(job)
    # Without a shared store, another owner may use the same id on this node.
    if owner_of(view.record) != copy["owner"]:
        return False
    if view.record.started >= copy["before"]:
        return False
    if not view.runs:
        return replaced_by(view.record) == successor  # our first answer may have been lost
    with audit.action(settings, "stop", job=job, nodes=[node], owner=copy["owner"]):
        with dropping(OSError):  # a full disk must not keep two copies running
            mark_replaced(view.record, successor)
        stop(store, job, timedelta())
    return True
