"""The operators that a script runs between regions. A replay runs them too, unless they read tainted data."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_unflatten

from . import marks, results
from .step_log import StepLog


class JournalingMode(TorchDispatchMode):  # type: ignore[misc]
    """Journals each operator that reads a tainted tensor, and answers it from the journal in a replay."""

    def __init__(self, log: StepLog) -> None:
        super().__init__()
        self._log = log

    def __torch_dispatch__(self, operator: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        log, kwargs = self._log, kwargs or {}
        worst = max(map(marks.level_of, marks.tensors_in((args, kwargs))), default=marks.CLEAN)
        if worst == marks.CLEAN:
            return operator(*args, **kwargs)
        if operator.is_view or torch.Tag.inplace_view in operator.tags:
            view = operator(*args, **kwargs)
            for copy in (one for one in marks.tensors_in(view) if marks.level_of(one) == marks.CLEAN):
                marks.mark(copy, marks.HOLLOW if log.skipping else worst)
            return view
        if "c10d" in operator.namespace or torch.Tag.nondeterministic_seeded in operator.tags:
            self.note_read(worst, str(operator))
            result = operator(*args, **kwargs)
            for tensor in marks.tensors_in(result):
                marks.mark(tensor, marks.TAINTED)
            return result
        return self._journaled(operator, args, kwargs, worst)

    def note_read(self, level: int, reader: str) -> None:
        """Note that values of this level go where a replay can't follow them."""
        if level == marks.HOLLOW:
            self._log.refuse(f"{reader} reads a tensor that was not computed")
        if level == marks.TAINTED:
            self._log.cannot_skip(f"{reader} reads weights, gradients or activations")

    def _journaled(self, operator: Any, args: Any, kwargs: Any, worst: int) -> Any:
        log, name = self._log, str(operator)
        written = marks.tensors_in(
            [
                args[at] if at < len(args) else kwargs.get(argument.name)
                for at, argument in enumerate(operator._schema.arguments)
                if argument.alias_info and argument.alias_info.is_write
            ]
        )
        for tensor in written:
            self._check_write(tensor, name)
        note = log.expect(name, name)
        clears = "zero_." in name and all(one.nbytes == marks.storage_of(one).nbytes() for one in written)
        if log.skipping or (worst == marks.HOLLOW and not clears):
            if note is None:
                log.refuse(f"{name} reads a tensor that was not computed")
            log.notes.append((name, note))
            return _rebuild(note, written)
        result = operator(*args, **kwargs)
        leaves, form = tree_flatten(result)
        made = list({id(one): one for one in (*written, *marks.tensors_in(leaves))}.values())
        places = {id(one): at for at, one in enumerate(made)}
        entries = [results.describe(one, log.step) for one in made]
        if note and note[0] != entries:
            log.refuse(f"{name} gives another value than in the first run")
        slots = [(True, places[id(one)]) if torch.is_tensor(one) else (False, one) for one in leaves]
        log.notes.append((name, (entries, tree_unflatten([_Slot(*one) for one in slots], form))))
        return result

    def _check_write(self, tensor: Any, name: str) -> None:
        role, log = marks.role_of(tensor), self._log
        if role == "state":
            log.cannot_skip(f"{name} changes the weights outside the optimizer's step")
            log.unusable = log.stop
        elif not role and getattr(marks.storage_of(tensor), "cw_step", log.step) < log.step - 1:
            log.cannot_skip(f"{name} keeps a large running value of the weights or activations")


class _Slot:
    """A part of an operator's result: the position of a tensor among the note's entries, or a plain value."""

    def __init__(self, is_tensor: bool, value: Any) -> None:
        self.is_tensor, self.value = is_tensor, value


def _rebuild(note: Any, written: list[Any]) -> Any:
    entries, (slots, form) = note[0], tree_flatten(note[1])
    made = list({id(one): one for one in written}.values())
    for tensor, entry in zip(made, entries):
        if entry.data is None:
            marks.mark(tensor, marks.HOLLOW)
        else:
            marks.overwrite(tensor, entry.data)
    made += [results.rebuild(entry, with_graph=False) for entry in entries[len(made) :]]
    return tree_unflatten([made[slot.value] if slot.is_tensor else slot.value for slot in slots], form)
