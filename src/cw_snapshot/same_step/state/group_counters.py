"""Finds the *counters*: scalars that an optimizer's step assigns in its `param_groups`.

Schedule-free AdamW and Prodigy have them. Scalars in the part of `state` that belongs to no parameter count
too. A same-step recovery skips the optimizer's steps, and so must assign the counters itself
(docs/internals/same-step.md).

A step's journal record is sent before the optimizer runs, so the counters go into the next step's record.
Those of the last skipped step come from a survivor, together with the weights.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

Counters = dict[tuple[int, str], Any]
"""Values by the position of their dict among those of all optimizers, and their key."""
_SCALARS = (type(None), bool, int, float, str)


class GroupsBeforeStep:
    """A copy of the `param_groups` before a step. It covers all optimizers, since one may step another."""

    def __init__(self, optimizers: Sequence[Any] = ()) -> None:
        self._groups = [(group, dict(group)) for group in _groups(optimizers)]
        """Each living dict, with its copy."""

    def _assigned(self) -> Counters:
        """Return the scalars that have been assigned since, in place of scalars or under new keys."""
        assigned: Counters = {}
        for position, (group, old) in enumerate(self._groups):
            for key, value in group.items():
                if not (isinstance(value, _SCALARS) and isinstance(old.get(key), _SCALARS)):
                    continue
                if key not in old or old[key] is not value:
                    assigned[position, key] = value
        return assigned

    def changed(self) -> Counters:
        """Return the scalars with a new value. Whether an equal value is the same object differs by run."""
        changed: Counters = {}
        for (position, key), value in self._assigned().items():
            _, old = self._groups[position]
            if key not in old or repr(value) != repr(old[key]):
                changed[position, key] = value
        return changed

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Undo the assignments of scalars during the body, which looks for any other change."""
        counters = self._assigned()
        for position, key in counters:
            group, old = self._groups[position]
            if key in old:
                group[key] = old[key]
            else:
                group.pop(key, None)
        try:
            yield
        finally:
            for (position, key), value in counters.items():
                group, _ = self._groups[position]
                group[key] = value


def assign_counters(optimizers: Sequence[Any], counters: Counters) -> None:
    groups = _groups(optimizers)
    for (position, key), value in counters.items():
        groups[position][key] = value


def _groups(optimizers: Sequence[Any]) -> list[dict[str, Any]]:
    """Return the dicts that may hold counters: all `param_groups`, then the state of no parameter."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    for optimizer in optimizers:
        shared_state = [value for key, value in optimizer.state.items() if not isinstance(key, torch.Tensor)]
        if shared_state:
            groups += [optimizer.state, *(part for part in shared_state if isinstance(part, dict))]
    return groups
