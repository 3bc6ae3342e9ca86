"""One member's part of an operation. The barrier decides when a phase is done; a work does it."""

from __future__ import annotations

import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.local import JobStore
from cw_snapshot.coordinator.records.operations.recording import Operation
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.interfaces import ChunkBroker

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cache.write_backend import WriteBehindBackend


@dataclass(frozen=True, slots=True)
class OperationContext:
    """What a work needs around it, in a worker and in the command alike."""

    settings: Settings
    store: JobStore
    repository: Callable[[], Repository]
    broker: ChunkBroker
    progress: Callable[[int, int], None]
    """Receives bytes done and total bytes. May raise to end the phase."""
    op: Operation | None = None
    """Keeps the logs. A plan has none."""
    name: str = ""
    """Name of the work folder; unique on this machine."""
    stage: Callable[[str], None] = lambda _: None
    """Shows the user which stage is starting. Never called in the pause."""
    begun: float = field(default_factory=time.monotonic)
    confer: Callable[[Facts], Facts] | None = None
    """One round with all other members; raises if no reply will come. None if there is no agent."""
    behind: Callable[[], WriteBehindBackend] | None = None
    """For a take into the cache: the backend of `repository`."""
    source_bytes: Mapping[str, int] | None = None
    """For a restore from caches: what `repository` has read so far, by source."""

    @property
    def guard_log(self) -> Path:
        return self.op.folder / "guard.log" if self.op else Path(os.devnull)

    def keep_log(self, log: Path | None, error: BaseException | None) -> None:
        """Save criu's log with the operation's record. Never raises and never blocks."""
        if self.op is not None:
            self.op.keep_log(log, error)


class Participant(ABC):
    """`do` for each phase in order, then `finish`; or `undo` at any point."""

    stopped_since: float | None = None
    """CLOCK_MONOTONIC since which the tree waits for the others; None while it does not."""
    pause_limit = 0.0
    """Seconds after that at which a worker undoes the work by itself."""
    aborted = False
    """The coordinator has said ABORT, so this member has heard every phase that any other has."""

    @abstractmethod
    def run_phase(self, phase: Phase) -> Facts:
        """Do one phase."""

    @abstractmethod
    def finish(self, *, durable: bool) -> None:
        """Clean up after the last phase."""

    @abstractmethod
    def undo(self, error: BaseException | None = None) -> None:
        """Resume a taken tree, or kill a half-restored one. Raises if the job was harmed."""

    def finish_undo(self) -> None:  # noqa: B027
        """Under an agent: the rest of :meth:`undo`, which waits for other members. It follows this member's
        vote, or they would not know. Raises if the job was harmed."""

    def receive_input(self, facts: Facts) -> None:  # noqa: B027
        """Take note of what other members have reported, before the phase that needs it."""

    def interrupt(self, why: str) -> None:  # noqa: B027
        """From another thread: no further phase will come, so stop waiting for other nodes."""

    def settle(self) -> None:
        """In a move, after YIELD: wait for the verdict and obey it."""
        raise NotImplementedError
