"""Records the end of a protected task."""

from __future__ import annotations

import os

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.lifecycle.notice import holds_signal
from cw_snapshot.coordinator.records.jobs.standbys import write_exit_status
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from cw_snapshot.coordinator.slurm.node.caller import CallingTask
from cw_snapshot.coordinator.slurm.node.handlers import trees_of_task
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import procfs


def record_end(caller: CallingTask, wait_status: int, *, by_itself: bool) -> None:
    """Write a task's exit status. If rank 0 has succeeded, also enter that in its job's record.

    :param by_itself: the task has got no SIGTERM. After one, many programs exit with 0 although unfinished.
    """
    for view in trees_of_task(caller.settings, caller.facts.rank, caller.peer.pid, caller.peer.starttime):
        # A restored tree has a cw-init of its own, which writes the status.
        if view.record.init == caller.peer.pid:
            write_exit_status(view.record, wait_status)

    step = caller.step.step
    # A task that fails may have lost a peer with its node. If the script goes on, the runner sees that.
    has_succeeded = by_itself and wait_status == 0 and caller.alone.facts.rank == 0
    has_handled_signal = not by_itself and os.WIFEXITED(wait_status)
    may_outlast_rank_0 = not by_itself and caller.facts.rank > 0
    has_failed = by_itself and wait_status != 0 and not caller.facts.is_saved
    is_noted = any((has_succeeded, has_failed, has_handled_signal, may_outlast_rank_0))
    record = caller.job_record() if is_noted else None
    if record is None:
        return
    if has_failed:
        _await_exit_question(caller, record)
    # With a save, doubt would have a finished step's exit withheld, and its job requeued.
    if has_succeeded and step not in record.saves and _may_be_interrupted(caller, record):
        return

    # A node without its slurmd passes on no signal, and the other ranks may have told this one to stop.
    if has_succeeded and step in record.saves and caller.facts.size > 1:
        with dropping(SlurmRefusedError):
            job = slurm_queue.single_job(record.number)
            has_succeeded = job is None or job.attempt == record.attempt

    def note_end(stored: SlurmJobRecord) -> None:
        save = stored.saves.get(step)
        # Another rank may have got its signal first, and have told this one to stop.
        may_have_signal = save and save.state.notice.has_handler and not holds_signal(save.state, now)
        if has_succeeded and not may_have_signal:
            stored.finish(step, has_other_ranks=caller.facts.size > 1, member=caller.alone.step.step)
        if has_failed:
            stored.note_failure(step)
        if may_outlast_rank_0:
            stored.note_signalled_end(step)
        if has_handled_signal and stored.running_step(step) and step not in stored.signalled:
            stored.signalled.append(step)

    now = runtime.time()
    caller.documents.change_if_needed(record, note_end)


def _await_exit_question(caller: CallingTask, record: SlurmJobRecord) -> None:
    """Have a failed task ask before it exits, if a node may be the cause (`on_fault.py`)."""
    if caller.facts.is_marked and record.judges_failure_of(caller.step.step):
        local_tasks.leave_mark(caller.peer.pid, local_tasks.JUDGED)


def _may_be_interrupted(caller: CallingTask, record: SlurmJobRecord) -> bool:
    """Return whether rank 0 may have exited at the word of a peer, which has got Slurm's SIGTERM first.

    Its step then stays unfinished. That requeues no job, and the runner sees it if the script goes on.
    """
    step = record.resumed_steps.get(caller.step.step)
    step = step or next((step for step in record.current if step.step == caller.step.step), None)
    if step is None or (step.size == 1 and not step.has_handler):
        return False
    try:
        job = slurm_queue.single_job(record.number)
    except CwError:
        return step.has_handler
    if job is None:
        return False
    if job.attempt != record.attempt:
        return True
    if job.preempted:
        return step.has_handler
    # The wrapper waits for us only briefly. After that, this very exit may have ended the job.
    return not job.holds_nodes and procfs.is_running(caller.peer.pid, caller.peer.starttime)
