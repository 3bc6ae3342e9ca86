"""Follows the glue: the operators that a script runs between regions, such as model calls.

A replay runs the glue too. So the first run journals each operator that reads a tainted tensor. The replay
takes small results from the journal, and makes hollow tensors for the others.

`JournalingMode._follow` sorts each operator into the first case that fits:

    it reads no tainted tensor           it just runs
    it only reads for a save to a file   it runs, and `SavedFiles` journals the save as a whole
    it makes a view                      it runs, also in a replay
    a replay can't repeat its effects    it runs, and the step is a stop
    it is random, or a collective        see `_follow_random_or_collective`
    it is pure                           it is journaled, and a replay rebuilds its results

"State" is what a rescue saves: weights, their averages and optimizer state. `operators/state_writes.py` has
the rules for writing it. `state/marks.py` lists the `cw_*` attributes of storages.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from typing import Any, Callable

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_unflatten

from .operators.calls import PURE, OperatorCall, reads_only_shape, traits_of
from .operators.state_writes import GlueStateWrites, derives_from_weights, is_running_value
from .readers import collectives
from .readers.exported_values import NOT_COMPUTED, ExportedValues
from .readers.saved_files import SavedFiles
from .reads_after_step import ReadsAfterStep
from .state import devices, marks, results
from .state.kept import KeptTensors, note_write
from .state.training_state import TrainingState
from .step_log import StepLog
from .waiting import await_if_peer_lost


class JournalingMode(TorchDispatchMode):  # type: ignore[misc]
    """Journals each operator that reads a tainted tensor, and answers it from the journal in a replay."""

    supports_higher_order_operators = True

    def __init__(self, log: StepLog, state: TrainingState, late: ReadsAfterStep, kept: KeptTensors) -> None:
        super().__init__()
        self._log = log
        self._state = state
        self._late_reads = late
        self._kept = kept
        self._state_writes = GlueStateWrites(log, state)
        self.collectives = collectives.SkippedCollectives(log)
        self.exported = ExportedValues(log, late)
        self.files = SavedFiles(log, late)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(
            hasattr(tensor_class, "to_local") or hasattr(tensor_class, "trigger_wait")
            for tensor_class in types
        ):
            return NotImplemented  # a DTensor, or a collective's result, comes back as plain tensors
        call = OperatorCall(operator, args, kwargs or {})
        if self._log.ban:
            return operator(*args, **call.keywords)
        with self._log.guard:
            written = call.written()
            for tensor in written:  # beforehand too: a rescue's thread may sample it at any moment
                note_write(tensor)
            try:
                result = self._follow(call)
            except Exception as error:
                if error is not call.error:
                    raise
            else:
                self._note_kept(written, result)
                return result
        # The operator has failed, which the script must learn; or the hook has, and is off now.
        if call.error is not None:
            await_if_peer_lost(call.error)
        return call.outcome()

    def _note_kept(self, written: list[Any], result: Any) -> None:
        """Count an operator's writes, and have `KeptTensors` watch its results for changes by regions."""
        for tensor in written:  # the operator may have given it another storage
            note_write(tensor)
        self._kept.add(marks.tensors_in(result))

    def _follow(self, call: OperatorCall) -> Any:
        """Run or replay an operator, as its kind and the marks of its inputs require."""
        log = self._log
        operator = call.operator
        inputs = marks.tensors_in((call.args, call.keywords))
        self._state.note_leaves(inputs)
        name, kind, _ = traits_of(operator)
        # An operator such as `zeros_like` reads no values of its first input, so ignore that input. Weights
        # are the exception: a tensor of their shape is mostly written into them later, and must stay tainted.
        if reads_only_shape(name) and not derives_from_weights(inputs[:1]):
            inputs = inputs[1:]
        # True for a collective in which all ranks send, such as `all_reduce`. A replay skips only those.
        all_send = False
        if kind == "collective":
            all_send = self.collectives.count(operator, call.args, call.keywords)
        highest_level = max(map(marks.level_of, inputs), default=marks.CLEAN)
        if highest_level == marks.CLEAN:
            return call()

        # A replay skips a save as a whole, so the save's own reads need no notes.
        is_part_of_save = self.files.saver and kind in (PURE, "view")
        if is_part_of_save and not _writes_tainted(kind, call):
            self.files.note_read(inputs)
            return call()
        if kind == "view":
            return self._follow_view(name, call, inputs, highest_level)

        written = call.written()
        if any(hasattr(marks.storage_of(tensor), "cw_lent") for tensor in written):
            log.cannot_skip(f"{name} writes a tensor that shares its memory with a NumPy array")
        # Only pure operators may write the weights: the others can give each replica other values.
        changes_state = kind != PURE and "state" in map(marks.role_of, written)
        has_unknown_effect = kind == "opaque" or changes_state or self.files.saver
        if has_unknown_effect or not all(map(marks.is_plain, inputs)):
            self.note_read(highest_level, name)
            if "state" in map(marks.role_of, written):
                log.unusable = log.stop
            result = call()
            for tensor in marks.tensors_in(result):
                results.taint(tensor, log.step)
            return result
        if kind == PURE:
            return self._follow_pure(name, call, inputs, written)
        return self._follow_random_or_collective(kind, all_send, call, inputs, written)

    def _follow_view(self, name: str, call: OperatorCall, inputs: list[Any], level: int) -> Any:
        """Follow an operator that mostly returns a view. Where it has copied, the copy is tainted too."""
        view = call()
        for copy in marks.tensors_in(view):
            if marks.level_of(copy) != marks.CLEAN:  # a true view shares its input's storage and marks
                continue
            self._late_reads.note(inputs, name)
            results.taint(copy, self._log.step)
            marks.storage_of(copy).cw_of_weights = derives_from_weights(inputs)
            marks.mark(copy, marks.HOLLOW if self._log.skipping else level)
        return view

    def _follow_pure(self, name: str, call: OperatorCall, inputs: list[Any], written: list[Any]) -> Any:
        """Follow an operator whose results depend on its inputs alone."""
        state_tensors = []
        for tensor in written:
            is_state = self._state_writes.register(tensor, inputs, name)
            if is_state:
                state_tensors.append(tensor)
        if not state_tensors:
            return self._journaled(name, call, inputs, written)

        # The mirror may still be copying this state, and a rescue reads it under the lock.
        self._state.await_copy()
        devices.wait_for_streams(state_tensors)
        with self._state.lock:
            storage_ids = [id(marks.storage_of(tensor)) for tensor in state_tensors]
            self._state.note_writes(state_tensors)
            none_is_ahead = self._state.ahead.keys().isdisjoint(storage_ids)
            if none_is_ahead:
                result = self._journaled(name, call, inputs, written)
                self._state.written = devices.mark_streams(state_tensors)
                return result
            return self._leave_out(name, call, written)

    def _follow_random_or_collective(
        self, kind: str, all_send: bool, call: OperatorCall, inputs: list[Any], written: list[Any]
    ) -> Any:
        """Follow a random operator or a collective. Their results are not the same on all replicas."""
        log = self._log
        name = traits_of(call.operator).name
        if any(is_running_value(tensor, log.step) for tensor in written):
            log.cannot_skip(f"{name} keeps a large running value of gradients or activations")
        if kind == "random":
            result = self._follow_random(name, call, inputs, written)
        elif all_send:
            result = self._follow_collective(name, call, inputs, written)
        else:
            self.exported.supply([tensor for tensor in inputs if marks.level_of(tensor)], name)
            result = call()
        for tensor in marks.tensors_in([result, written]):
            marks.storage_of(tensor).cw_of_weights = False
        return result

    def _follow_random(self, name: str, call: OperatorCall, inputs: list[Any], written: list[Any]) -> Any:
        """Journal a random operator, and the generators as it leaves them."""
        log = self._log
        states_before = results.read_generators()
        generators = [
            argument
            for argument in (*call.args, *call.keywords.values())
            if isinstance(argument, torch.Generator)
        ]
        has_hollow_input = marks.HOLLOW in map(marks.level_of, inputs)
        result = self._journaled(name, call, inputs, written)
        key = name, "generators"
        note = log.expect(key, name)
        must_replay = log.skipping or has_hollow_input
        if note is not None and must_replay:
            global_states, generator_states = note
            results.set_random_states(global_states)
            for generator, state in zip(generators, generator_states):
                generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
        else:
            note = (
                results.changed_random_states(states_before),
                [bytes(marks.bytes_of(generator.get_state())) for generator in generators],
            )
        log.notes.append((key, note))
        return result

    def _follow_collective(self, name: str, call: OperatorCall, inputs: list[Any], written: list[Any]) -> Any:
        """Journal a collective that all ranks skip. It may still be running, so no value is read."""
        log = self._log
        returns_work = call.operator.namespace == "c10d"
        self._late_reads.note(inputs, name, written)
        note = log.expect(name, name)
        self.collectives.note_skippable(call.operator, call.args, call.keywords)
        if log.skipping:
            log.notes.append((name, note))
            result = _rebuild(note, written, log.step, len(log.notes) - 1)
            return collectives.finished(call.operator, call.args[0]) if returns_work else result
        if marks.HOLLOW in map(marks.level_of, inputs):  # the other ranks may have their values
            self.note_read(marks.HOLLOW, name)
        result = call()
        for tensor in marks.tensors_in([result, written]):
            marks.mark(tensor, marks.TAINTED)
        log.notes.append((name, self._describe(None if returns_work else result, written)))
        return result

    def read(self, tensor: Any, method: str, call: Callable[[], Any]) -> Any:
        """Run a method of a tainted tensor that hands out its values without an operator."""
        if self.files.saver:
            self.files.note_read([tensor])
        elif method in ("numpy", "tolist") and marks.is_plain(tensor):
            return self.exported.read(tensor, f"Tensor.{method}", call)
        else:
            self.note_read(marks.level_of(tensor), f"Tensor.{method}")
        return call()

    def end_step(self) -> None:
        """Make the step a stop if an array or a file of it is not as a replay needs it."""
        self.exported.check_loans()
        self.files.check_step()

    def note_read(self, level: int, reader: str) -> None:
        """Note that values of this level go where a replay can't follow them."""
        if level == marks.HOLLOW:
            self._log.refuse(f"{reader} {NOT_COMPUTED}")
        if level == marks.TAINTED:
            self._log.cannot_skip(f"{reader} reads weights, gradients or activations")

    def _leave_out(self, name: str, call: OperatorCall, written: list[Any]) -> Any:
        """Journal a write whose effect the installed state already holds, without making it again."""
        self._log.expect(name, name)
        result = self._state_writes.leave_out(name, call, written)
        self._log.notes.append((name, self._describe(result, written)))
        self._state_writes.update_ahead(written)
        return result

    def _journaled(self, name: str, call: OperatorCall, inputs: list[Any], written: list[Any]) -> Any:
        """Run an operator and journal its results, or rebuild them from the journal."""
        log = self._log
        # Zeroing a whole storage does not depend on its old values, so they may be hollow.
        clears = "zero_." in name and all(
            tensor.nbytes == marks.storage_of(tensor).nbytes() for tensor in written
        )
        if not clears:
            self._late_reads.note(inputs, name, written)
        # The first run's note of this call. None outside of a replay, or beyond the journal's end.
        note = log.expect(name, name)
        of_weights = derives_from_weights(inputs)
        has_hollow_input = not clears and marks.HOLLOW in map(marks.level_of, inputs)
        must_replay = log.skipping or has_hollow_input
        if note is not None and must_replay:
            if not log.skipping and "state" in map(marks.role_of, written):
                log.refuse(f"{name} {NOT_COMPUTED}")
            log.notes.append((name, note))
            with log.guard:
                result = _rebuild(note, written, log.step, len(log.notes) - 1)
        elif has_hollow_input:
            result = self._run_on_hollow(name, call, written, of_weights)
        else:
            result = call()
            with log.guard:
                produced = self._describe(result, written)
                if note:
                    first_run_entries, _ = note
                    entries, _ = produced
                    log.require_same(name, first_run_entries, entries)
                log.notes.append((name, produced))
        for tensor in marks.tensors_in([result, written]):
            storage = marks.storage_of(tensor)
            storage.cw_of_weights = of_weights
            if clears:
                storage.cw_cleared = log.step
        return result

    def _run_on_hollow(self, name: str, call: OperatorCall, written: list[Any], of_weights: bool) -> Any:
        """Run an operator on the way to a write that will be left out. Its results are hollow."""
        log = self._log
        is_random = traits_of(call.operator).kind == "random"
        may_feed_omitted_write = not is_random and of_weights and self._state.ahead
        if not may_feed_omitted_write or any(map(marks.role_of, written)):
            log.refuse(f"{name} {NOT_COMPUTED}")
        result = call()
        outputs = marks.tensors_in([result, written])
        if not outputs:
            log.refuse(f"{name} {NOT_COMPUTED}")
        # Tainted first, so that the note does not take these meaningless values for true ones.
        for tensor in outputs:
            marks.mark(tensor, marks.TAINTED)
        log.notes.append((name, self._describe(result, written)))
        for tensor in outputs:
            marks.mark(tensor, marks.HOLLOW)
        return result

    def _describe(self, result: Any, written: list[Any]) -> Any:
        """Return an operator's note: an entry for each output, and the result with `_Slot`s for tensors."""
        leaves, tree_spec = ([result], None) if torch.is_tensor(result) else tree_flatten(result)
        outputs = list({id(tensor): tensor for tensor in (*written, *marks.tensors_in(leaves))}.values())
        if not all(map(marks.is_plain, outputs)):
            self._log.cannot_skip("a sparse or quantized tensor is made of weights, gradients or activations")
            for tensor in outputs:
                marks.mark(tensor, marks.TAINTED)
            return [], None
        positions = {id(tensor): index for index, tensor in enumerate(outputs)}
        slots = [_Slot(positions[id(leaf)]) if torch.is_tensor(leaf) else leaf for leaf in leaves]
        log = self._log
        entries = [
            results.describe(tensor, log.step, (len(log.notes), index))
            for index, tensor in enumerate(outputs)
        ]
        return entries, slots[0] if tree_spec is None else tree_unflatten(slots, tree_spec)


def _writes_tainted(kind: str, call: OperatorCall) -> bool:
    return kind != "view" and any(map(marks.level_of, call.written()))


class _Slot:
    """Stands in an operator's result for the tensor at this position of the note's entries."""

    def __init__(self, position: int) -> None:
        self.position = position


def _rebuild(note: Any, written: list[Any], step: int, note_index: int) -> Any:
    """Repeat an operator's writes from its note, and return its result. This reverses `_describe`.

    :param note_index: the note's position in its step.
    """
    entries, result_with_slots = note
    slots, tree_spec = tree_flatten(result_with_slots)
    # The entries begin with the tensors that are written in place. The new tensors follow.
    outputs = list({id(tensor): tensor for tensor in written}.values())
    for index, (tensor, entry) in enumerate(zip(outputs, entries)):
        if entry.data is not None:
            marks.overwrite(tensor, entry.data)
        else:
            marks.mark(tensor, marks.HOLLOW)
            vars(marks.storage_of(tensor)).setdefault("cw_step", step)
            results.note_place(tensor, step, (note_index, index))
    new_indexes = range(len(outputs), len(entries))
    outputs += [
        results.rebuild(entries[index], step, (note_index, index), with_graph=False) for index in new_indexes
    ]
    return tree_unflatten(
        [outputs[slot.position] if isinstance(slot, _Slot) else slot for slot in slots], tree_spec
    )
