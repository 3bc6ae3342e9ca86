"""Asks Slurm why its jobs wait, and releases their holds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from cw_snapshot.coordinator.schedulers import slurm_client, slurm_queue

_FIELDS = ("JobID", "JobArrayID", "UserID", "UserName", "State", "Reason", "RestartCnt", "PriorityLong")
_REQUEUE_LIMIT_REASONS = ("JobHoldMaxRequeue", "launch failure limit exceeded requeued held")
"""Slurm 22.05 shows the first, and later versions the second."""


@dataclass(frozen=True, slots=True)
class QueueEntry:
    """The little that is asked about every job that Slurm remembers. See `SqueueJob` for the fields."""

    number: int
    name: str
    uid: int
    user: str
    state: str
    reason: str
    attempt: int
    is_held: bool
    """Whether its priority is 0. The state does not tell: `REQUEUE_HOLD` outlasts a release."""

    @property
    def waits(self) -> bool:
        return self.state in slurm_queue.WAITING

    @property
    def is_at_requeue_limit(self) -> bool:
        """Whether Slurm holds it because of `MaxBatchRequeue`."""
        return self.is_held and self.reason.replace("_", " ") in _REQUEUE_LIMIT_REASONS

    @property
    def is_held_by_owner(self) -> bool:
        return self.is_held and self.reason == slurm_queue.OWNERS_HOLD


def queue_entries(*options: str) -> dict[int, QueueEntry]:
    """Return each job that Slurm remembers.

    :raises SlurmRefusedError: as do all functions that ask Slurm.
    """
    listed = slurm_queue.rows(_FIELDS, "--array", "--states=all", *options)
    entries = (
        QueueEntry(int(job), name, int(uid), user, state, why, int(attempt or 0), priority == "0")
        for job, name, uid, user, state, why, attempt, priority in listed
    )
    return {entry.number: entry for entry in entries}


def release(jobs: Sequence[QueueEntry]) -> None:
    """Release the holds of these jobs. One that fails does not keep Slurm from releasing the others."""
    # By name: the number of an array's last task would release all its tasks.
    names = ",".join(job.name for job in jobs)
    slurm_client.run("release held jobs", "scontrol", "release", names)
