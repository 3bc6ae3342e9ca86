"""Records the end of a protected task."""

from __future__ import annotations

from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.jobs.standbys import process_key, write_exit_status
from cw_snapshot.coordinator.standby.slurm.caller import CallingTask


def record_end(caller: CallingTask, wait_status: int, *, by_itself: bool) -> None:
    """Write a task's exit status. If rank 0 has succeeded, also mark its step as finished.

    :param by_itself: the task has got no SIGTERM. After one, many programs exit with 0 although unfinished.
    """
    key = process_key(caller.peer.pid, caller.peer.starttime)
    store = tree_store(caller.settings.state_dir, caller.facts.rank)
    running_trees = store.all_running() if store.state_dir.exists() else []
    for view in running_trees:
        # A restored tree has a cw-init of its own, which writes the status.
        if view.record.standby == key and view.record.init == caller.peer.pid:
            write_exit_status(view.record, wait_status)

    # A task that fails may have lost a peer with its node. If the script goes on, the runner sees that.
    has_succeeded = by_itself and wait_status == 0
    record = caller.job_record() if has_succeeded and caller.facts.rank == 0 else None
    if record:
        caller.documents.change(record, lambda stored: stored.finish(caller.step.step))
