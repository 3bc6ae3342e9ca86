"""Tie a phase to the type of its result, for the participant that runs it and the coordinator alike."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Generic, TypeVar

from cw_snapshot.coordinator.protocol.barrier import Phase

JsonObject = Mapping[str, object]
"""The type of any JSON message between the coordinator and a participant while it is in transit. Every
declared message type fits it, and mypy lets nothing be read from it until it is cast to one of them.
"""
PhaseHandler = Callable[[], JsonObject | None]
"""The type of a participant's function that runs one phase. It returns the JSON result for the coordinator,
or None if there is nothing to report.
"""

ResultT = TypeVar("ResultT", bound=JsonObject)


class PhaseKey(Generic[ResultT]):
    """Pairs a phase with the type of the JSON result that participants return for it, so that mypy checks
    both the sender and the reader. A phase that returns nothing needs no such key.
    """

    def __init__(self, phase: Phase) -> None:
        self.phase = phase

    def run_by(self, handler: Callable[[], ResultT]) -> dict[Phase, PhaseHandler]:
        """Return `{phase: handler}`, for a participant's table of the function that runs each phase; mypy
        checks that the handler returns this phase's type of result.
        """
        return {self.phase: handler}
