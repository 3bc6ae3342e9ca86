"""Refuses the commands that a newer command has overtaken.

Commands on a job carry an *epoch*, a number that grows from one command to the next. A job's *fence* is the
epoch of the newest command that has taken the job over. A slow command with a lower epoch is refused.
The agent also keeps the epoch of the newest operation on each tree, which orders those that move no fence,
such as takes.
"""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.epochs import Epochs
from cw_snapshot.coordinator.records.jobs.local import (
    check_name,
)
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry


class OldEpochError(CwError):
    """This operation on job {job} was refused, because a newer operation has already begun on this node. This
    operation has number {epoch}, and the newer operation has number {seen}.

    Fix: run the command again.
    """

    code = "old-epoch"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


class EpochGate:
    """One agent's fences and epochs, which are kept on disk. A command without an epoch sends 0."""

    def __init__(self, state_dir: Path) -> None:
        self._tree_epochs = Epochs(state_dir / "epochs.json")
        self._tree_epochs.trim()
        self._fences = Epochs(state_dir / "fences.json")

    def fence(self, job: str) -> int:
        return self._fences.newest(job)

    def newest_epoch(self, job: str) -> int:
        return self._tree_epochs.newest_of_trees(job)

    def advance_fence(self, job: str, epoch: int) -> None:
        if epoch:
            with dropping(OSError):  # a full disk must not keep a job from being stopped
                self._fences.begin(check_name("job id", job), epoch)

    def refuse_if_fenced(self, job: str, epoch: int) -> None:
        """Raise OldEpochError if a newer command has taken the job over."""
        if not epoch:
            return
        fence = self.fence(job)
        if fence > epoch:
            raise OldEpochError(epoch=epoch, job=job, seen=fence)

    def take_over(self, job: str, epoch: int) -> None:
        """Give the job to the command with this epoch, or raise OldEpochError."""
        self.advance_fence(job, epoch)
        self.refuse_if_fenced(job, epoch)

    def admit(self, begin: wire.Begin) -> None:
        """Record an operation as the newest on its tree, or raise OldEpochError."""
        if begin.HasField("take"):
            self.refuse_if_fenced(begin.job, begin.epoch)
        else:
            self.take_over(begin.job, begin.epoch)
        key = f"{begin.job}/{begin.tree}"
        was_accepted = self._tree_epochs.begin(key, begin.epoch)
        if not was_accepted:
            raise OldEpochError(epoch=begin.epoch, job=begin.job, seen=self._tree_epochs.newest(key))
