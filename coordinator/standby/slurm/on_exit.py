"""Decides whether a task that has exited hides that from Slurm for now. In any doubt it does not.

A batch script goes on when its step exits, and the job then ends for good. So while the job is to be
requeued, our wrapper cw-task withholds the exit. The requeue's SIGTERM ends that wait.
"""

from __future__ import annotations

from functools import partial

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.standby.slurm.caller import CallingTask, SingleFlightCache
from cw_snapshot.coordinator.standby.slurm.saver_start import keep_saver

_OVERTIME_SECONDS = 60
"""Slurm ends a job up to half a minute after its deadline. If it has not by now, it has changed its mind."""
_verdicts = SingleFlightCache[bool]()


def must_withhold(caller: CallingTask, _wait_status: int) -> bool:
    key = (caller.daemon, caller.facts.rank == 0)
    return _verdicts.get(key, partial(_decide, caller), caller.poll_seconds)


def _decide(caller: CallingTask) -> bool:
    record = caller.job_record()
    if record is None or not awaits_requeue(record, caller.step.step, runtime.time()):
        return False
    keep_saver(caller, record, caller.documents)
    return True


def awaits_requeue(record: SlurmJobRecord, step: str, now: float) -> bool:
    """Return whether the job is to be requeued for this step, or that is not decided yet."""
    save = record.saves.get(step)
    # A step that has finished by itself lets its script go on.
    if save is None or record.running_step(step) is None:
        return False
    return record.save != "failed" and now < save.state.notice.deadline + _OVERTIME_SECONDS
