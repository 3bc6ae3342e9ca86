"""Searches the script for Python objects to watch, from time to time.

A search has two passes, in two steps in a row. Only what both find is watched: to hold the rest would keep
activations alive.
"""

from __future__ import annotations

from typing import Any

import torch

from ..plan import UNWATCHED_STEPS
from .objects import ObjectsById, find_state, users_globals
from .open_files import open_files
from .training_state import TrainingState
from .watch import StateWatch

_SEARCH_EVERY = 256
"""Steps between two searches for the objects to watch."""


class PeriodicSearch:
    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self.compiled: dict[Any, Any] = {}
        """The compiled functions that the glue has called. Only a search finds the models that they call."""
        self._next_step = UNWATCHED_STEPS - 1
        self._first_pass: ObjectsById = {}

    def is_due(self, step: int) -> bool:
        return step >= self._next_step

    def begins_at(self, step: int) -> bool:
        return self.is_due(step) and not self._first_pass

    def drop_first_pass(self) -> None:
        self._first_pass = {}

    def run_pass(self, step: int) -> tuple[StateWatch | None, list[Any]]:
        """After a second pass, return the new watch, and the models that were added to the state."""
        state = self._state
        roots = [(type(root).__name__, root) for root in (*state.modules, *state.optimizers)]
        roots += [("a compiled function", function) for function in self.compiled.values()]
        # A rescue saves the optimizers' state, so the search is told that it has seen those dicts already.
        rescued = {id(optimizer.state): ("", None) for optimizer in state.optimizers}
        objects = find_state(roots + users_globals(), state.positions, rescued)
        if not self._first_pass:
            self._first_pass = objects
            return None, []

        lasting = {key: entry for key, entry in objects.items() if key in self._first_pass}
        self._first_pass = {}
        self._next_step = step + _SEARCH_EVERY - 1
        new_models = []
        if self.compiled:
            for _, candidate in lasting.values():
                if isinstance(candidate, torch.nn.Module) and id(candidate) not in state.positions:
                    new_models.append(candidate)
                    state.add_model(candidate)
                    state.taint()
        return StateWatch(state.modules, {**lasting, **rescued, **open_files()}), new_models
