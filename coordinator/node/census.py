"""What this node has of a job."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from cw_snapshot.coordinator.protocol.links import Facts
from cw_snapshot.coordinator.records.jobs import tree_stores
from cw_snapshot.coordinator.settings import Settings


def trees(_node: str, settings: Settings, question: Facts) -> Facts:
    """For `job`: its `trees` here, with the fields of `Sighting` in coordinator/recovery/losses.py."""
    job, found = question["job"], []
    for tree, store in tree_stores(settings.state_dir).items():
        if store.knows(job):
            view, wrote = store.find(job), None
            with suppress(OSError):
                wrote = Path(view.record.log).stat().st_mtime
            state = "running" if view.runs else view.state.value
            found.append(
                {"tree": tree, "incarnation": view.record.incarnation, "state": state, "wrote": wrote}
            )
    return {"trees": found}
