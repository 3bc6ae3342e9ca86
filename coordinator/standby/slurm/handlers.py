"""Tells whether a Slurm task handles SIGTERM. Slurm signals only a task's first process."""

from __future__ import annotations

import signal

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.local import JobView, tree_store
from cw_snapshot.coordinator.records.jobs.standbys import process_key
from cw_snapshot.snapshot.kernel import orphans, procfs


def trees_of_task(settings: Settings, rank: int, reaper: int, starttime: int) -> list[JobView]:
    """Return the running tree of the task with this cw-reaper; none before its adoption."""
    store = tree_store(settings.state_dir, rank)
    running_trees = store.all_running() if store.state_dir.exists() else []
    return [view for view in running_trees if view.record.standby == process_key(reaper, starttime)]


def has_handler(settings: Settings, rank: int, reaper: int, starttime: int) -> bool:
    with dropping(OSError, procfs.ProcessGoneError):  # it has exited
        # A restored tree is no child of its cw-reaper.
        roots = [view.record.root_pid for view in trees_of_task(settings, rank, reaper, starttime)]
        roots = roots or orphans.children_by_age(reaper)[:1]
        return any(procfs.catches(root, signal.SIGTERM) for root in roots)
    return False
