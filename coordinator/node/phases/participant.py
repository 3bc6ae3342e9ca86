"""The interface of one tree's part in a take, restore or migration. The barrier decides when a phase runs; a
participant runs it.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.quiesce import QuiesceReply, QuiesceReport
from cw_snapshot.coordinator.records.jobs.local import JobStore
from cw_snapshot.coordinator.records.operations.recording import Operation
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.interfaces import ChunkBroker

if TYPE_CHECKING:
    from cw_snapshot.coordinator.dataplane.cache.repeating_backend import UploadRepeats
    from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
    from cw_snapshot.coordinator.dataplane.dedup.member import GroupMember


@dataclass(frozen=True, slots=True)
class OperationContext:
    """What a participant needs from the process that runs it (an agent's worker, or the user's command):
    settings, job records, the repository, and callbacks to the coordinator.
    """

    settings: Settings
    store: JobStore
    repository: Callable[[], Repository]
    broker: ChunkBroker
    """Answers a take's *claims*: which of its chunks this tree must store, since no other tree does."""
    progress: Callable[[int, int], None]
    """A callback that a running phase calls with the bytes that it has processed and its total bytes. It
    raises if the operation was abandoned, which ends the phase.
    """
    op: Operation | None = None
    """The operation's record, in whose folder logs are kept. A dry run has none."""
    name: str = ""
    """The name of the folder for this participant's temporary files; unique on this machine."""
    stage: Callable[[str], None] = lambda _: None
    """A callback that shows the user the name of the step that the operation begins, such as `pages`. It is
    never called while the job is paused.
    """
    begun: float = field(default_factory=runtime.monotonic)
    confer: Callable[[QuiesceReport], QuiesceReply] | None = None
    """Sends this participant's report in one round of the search for a quiesce point, and returns the
    coordinator's reply; raises if none will come. None if there is no agent.
    """
    behind: Callable[[], WriteBehindBackend] | None = None
    """For a take into this node's cache: returns the storage backend that writes to the cache, and uploads to
    the store in the background.
    """
    open_caches: Callable[[], Backend] | None = None
    """For a restore from the agents' caches: opens another backend for them. It can be pickled."""
    source_bytes: Mapping[str, int] | None = None
    """For a restore from the agents' caches: the bytes of snapshot data read so far, keyed by where they came
    from (a cache, or the store).
    """
    group: GroupMember | None = None
    """For a take whose claims stay in a group of trees: the same object as `broker`."""
    repeats: UploadRepeats | None = None
    """For a take by an agent's worker: decides whether the backend of `repository` repeats a request."""

    @property
    def guard_log(self) -> Path:
        return self.op.folder / "guard.log" if self.op else Path(os.devnull)

    def keep_log(self, log: Path | None, error: BaseException | None) -> None:
        """Save criu's log with the operation's record. Never raises and never blocks."""
        if self.op is not None:
            self.op.keep_log(log, error)


class Participant(ABC):
    """One tree's part of an operation. Call `run_phase` for each phase in order, then `finish`; or `undo` at
    any point.
    """

    stopped_since: float | None = None
    """The time (CLOCK_MONOTONIC) since which this tree has been stopped, waiting for the job's other trees to
    finish a phase; None while it is not waiting.
    """
    pause_limit = 0.0
    """The most seconds that the tree may wait, stopped, for the other trees. Then its worker undoes the
    operation by itself.
    """
    aborted = False
    """True once the coordinator has sent ABORT. ABORT follows all its other commands, so this participant
    then knows every phase that the others were told to run.
    """

    @abstractmethod
    def run_phase(self, phase: Phase) -> JsonObject:
        """Run one phase, and return its result for the coordinator."""

    @abstractmethod
    def finish(self, *, durable: bool) -> None:
        """Clean up after the last phase."""

    @abstractmethod
    def undo(self, error: BaseException | None = None) -> None:
        """Undo this tree's part of a failed operation: resume the tree after a take, or kill it if it is half
        restored. Raises if the job was harmed.
        """

    def finish_undo(self) -> None:  # noqa: B027
        """Finish undoing a failed operation with the work that needs the other participants, such as
        recreating NCCL communicators. Raises if the job was harmed.

        A worker calls this after it has reported its failure to the coordinator, since the others would
        otherwise not know that they must undo too.
        """

    def receive_input(self, data: Any) -> None:  # noqa: B027
        """Keep the input that the coordinator has sent for the next phase.

        :param data: parsed JSON. Each kind of participant declares its type.
        """

    def interrupt(self, why: str) -> None:  # noqa: B027
        """Stop waiting for other nodes, because no further phase will come. This is called from another
        thread.
        """

    def settle(self) -> None:
        """Wait to learn whether the migration for which this tree is paused was committed or aborted. Then
        resume this copy of the tree if it is the one that lives on, or else kill it.
        """
        raise NotImplementedError
