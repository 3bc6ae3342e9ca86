"""Regions: outermost model calls, backward passes and gradient clipping. A replay skips each one whole."""

from __future__ import annotations

import io
import pickle
from typing import Any, Callable

import torch

from . import marks, results
from .step_log import StepLog
from .training_state import TrainingState
from .watch import StateWatch

_SCALARS = (type(None), bool, int, float, str)
_ABSENT = object()


class RegionRunner:
    """Runs regions and journals what they produce, or skips them and produces that from the journal."""

    def __init__(self, log: StepLog, state: TrainingState) -> None:
        self._log, self._state = log, state
        self.watch = StateWatch()
        self.hollow_gradients: dict[int, Any] = {}
        self._replaced: dict[tuple[int, str], Any] = {}
        """The values that the running region has replaced in modules, by position and attribute."""

    def note_assignment(self, module: Any, name: str, value: Any) -> None:
        """Note that a region is about to set a module's attribute.

        Scalars are journaled. DDP also lists its buffers anew in each pass, which a replay may leave out.
        """
        position = self._state.positions.get(id(module))
        if position is not None and (type(value) in _SCALARS or _is_ddp(module)):
            self._replaced.setdefault((position, name), vars(module).get(name, _ABSENT))

    def watched(self, kind: str, call: Callable[[], Any]) -> tuple[Any, dict[tuple[int, str], Any]]:
        """Run a region. Return its result and its assignments. Any other change makes the step a stop."""
        before, self._replaced = self.watch.read(), {}
        result = call()
        assigned = self._assign(self._replaced)
        if path := self.watch.changed_since(before):
            self._log.cannot_skip(f"{kind} changes {path}")
        self._assign(assigned)
        return result, {key: value for key, value in assigned.items() if type(value) in _SCALARS}

    def _assign(self, values: dict[tuple[int, str], Any]) -> dict[tuple[int, str], Any]:
        old = {}
        for (position, name), value in values.items():
            attributes = vars(self._state.modules[position])
            old[position, name], attributes[name] = attributes.get(name, _ABSENT), value
            if value is _ABSENT:
                del attributes[name]
        return old

    def require_computed(self, kind: str, inputs: list[Any]) -> None:
        gradients = [] if kind == "forward" else marks.tensors_in([p.grad for p in self._state.parameters])
        if marks.HOLLOW in map(marks.level_of, inputs + gradients):
            self._log.refuse(f"{kind} gets a tensor that was not computed")

    def run(self, kind: str, call: Callable[[], Any], inputs: list[Any]) -> Any:
        log, clean = self._log, [one for one in inputs if marks.level_of(one) == marks.CLEAN]
        key = kind, [marks.checksum(one) for one in clean]
        note = log.expect(key, kind)
        if log.skipping:
            log.notes.append((key, note))
            return self._skip(*note)
        self.require_computed(kind, inputs)
        generators, versions = results.random_states(), _versions(clean)
        result, assigned = self.watched(kind, call)
        if versions != _versions(clean):
            log.cannot_skip(f"{kind} changes its input")
        made: list[Any] = []
        pickled = io.BytesIO()
        try:
            _ResultPickler(pickled, made).dump((result, assigned))
        except Exception as error:
            log.cannot_skip(f"the result of {kind} can't be journaled: {error}")
        gradients = [at for at, p in enumerate(self._state.parameters) if p.grad is not None]
        for at in gradients:
            marks.mark(self._state.parameters[at].grad, marks.TAINTED, "gradient")
        entries = [results.describe(one, log.step) for one in made]
        produced = entries, results.changed_random_states(generators), gradients
        if note and note[1:] != produced:
            log.refuse(f"{kind} gives another result than in the first run")
        log.notes.append((key, (pickled.getvalue(), *produced)))
        return result

    def _skip(self, pickled: bytes, entries: list[Any], generators: Any, gradients: list[int]) -> Any:
        made = [results.rebuild(entry, with_graph=True) for entry in entries]
        result, assigned = _ResultUnpickler(pickled, made).load()
        self._assign(assigned)
        results.set_random_states(generators)
        for at in gradients:
            one = self._state.parameters[at]
            if at not in self.hollow_gradients:
                self.hollow_gradients[at] = marks.new_hollow(one.shape, one.stride(), one.dtype, "gradient")
            one.grad = self.hollow_gradients[at]
        return result


def _is_ddp(module: Any) -> bool:
    return isinstance(module, torch.nn.parallel.DistributedDataParallel)


def _versions(tensors: list[Any]) -> list[int]:
    return [one._version for one in tensors if not one.is_inference()]


class _ResultPickler(pickle.Pickler):
    """Puts tensors into the list `made`, and only their positions into the pickle."""

    def __init__(self, file: io.BytesIO, made: list[Any]) -> None:
        super().__init__(file)
        self._made = made

    def persistent_id(self, value: Any) -> int | None:
        if not torch.is_tensor(value):
            return None
        if all(one is not value for one in self._made):
            self._made.append(value)
        return next(at for at, one in enumerate(self._made) if one is value)


class _ResultUnpickler(pickle.Unpickler):
    def __init__(self, pickled: bytes, made: list[Any]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._made = made

    def persistent_load(self, position: int) -> Any:
        return self._made[position]
