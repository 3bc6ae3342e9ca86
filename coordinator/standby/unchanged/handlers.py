"""Tells whether a wrapped pod's job handles its stop signal. Only its first process gets that signal."""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import procfs


def pod_has_handler(state_dir: Path, job: str, rank: int, standby: str, signal_number: int) -> bool:
    """:param standby: the `process_key` of the pod's cw-standby."""
    # A restored tree is no child of its cw-standby, so only its record names its first process.
    for store in (JobStore(state_dir), tree_store(state_dir, rank)):
        with dropping(CwError, OSError, procfs.ProcessGoneError):  # it is not recorded there, or has exited
            view = store.find(job)
            if view.runs and view.record.standby == standby:
                return procfs.catches(view.record.root_pid, signal_number)
    return False
