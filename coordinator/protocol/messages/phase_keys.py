"""Tie a phase to the type of its result, for the participant that runs it and the coordinator alike."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Generic, TypeVar

from cw_snapshot.coordinator.protocol.barrier import Phase

JsonObject = Mapping[str, object]
"""A message while the transport carries it. Every declared message fits it, and nothing can be read from
it without saying which message it is."""
PhaseHandler = Callable[[], JsonObject | None]
"""Runs one phase on a node. None stands for an empty result."""

ResultT = TypeVar("ResultT", bound=JsonObject)


class PhaseKey(Generic[ResultT]):
    """A phase of one kind of operation, with the type of its result. Phases without a result need none."""

    def __init__(self, phase: Phase) -> None:
        self.phase = phase

    def run_by(self, handler: Callable[[], ResultT]) -> dict[Phase, PhaseHandler]:
        """Return the entry for a participant's table of handlers; mypy checks the handler's result."""
        return {self.phase: handler}
