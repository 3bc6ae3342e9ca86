"""Runs or skips regions: outermost model calls, backward passes, clipping and pipelines' steps.

The first run journals a note for each region. Its key identifies the inputs, and its value has the results
and side effects. A replay compares the key, and rebuilds the results without the call. A side effect that a
note can't hold makes the step a stop, which a replay must compute.

Start at `RegionRunner.run`. `_describe` makes a note's value, and `_skip` reverses that.

A region that a rescue interrupts has no results. Its note is a *census*, a digest of the script's Python
state, which the replay compares when it gets there (`state/census.py`).

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import io
import types
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Callable, NamedTuple

import torch

from .plan import UNWATCHED_STEPS
from .proof import values_entry
from .reads_after_step import ReadsAfterStep
from .state import devices, marks, results
from .state.call_values import ResultPickler, ResultUnpickler, flatten, plain_value
from .state.census import first_difference, take_census
from .state.changing_line import ChangingLineFinder
from .state.gradients import hollow_gradient, taint_gradients
from .state.kept import KeptTensors
from .state.objects import SCALARS
from .state.stale_gradients import StaleGradients
from .state.training_state import TrainingState
from .state.watch import ABSENT, StateWatch, WatchReading
from .step_log import StepLog

FORWARD = "forward"
COMPILED = "a compiled function"
CLIPPING = "clipping"
SHARDED_UPDATE = "the update of sharded weights"
"""The only region that may change the weights and the optimizer's state."""
PIPELINE = "a pipeline's step"
_WITH_BACKWARD = ("backward", PIPELINE)
_DDP = torch.nn.parallel.DistributedDataParallel


class _Interrupted(NamedTuple):
    """The note of the region in which a survivor was rescued."""

    census: dict[str, int | str]


class RegionRunner:
    """Runs regions and journals what they produce, or skips them and produces that from the journal."""

    def __init__(self, log: StepLog, state: TrainingState, late: ReadsAfterStep, kept: KeptTensors) -> None:
        self._log = log
        self._state = state
        self._late_reads = late
        self._kept = kept
        self._kinds_of_calls: set[tuple[Any, ...]] = set()
        self._meshes: list[Any] = []
        """The device meshes of the results so far. The journal names them by position."""
        self.watch = StateWatch()
        self.hollow_gradients: dict[Any, Any] = {}
        """The placeholders that skipped backward passes reuse, by the parameter's position and layout."""
        self.repeated_calls: list[tuple[Any, str, Any, Any]] = []
        """Methods of modules that the running region has called, and that a replay calls in its place."""
        self.changing_lines = ChangingLineFinder()
        self._running: tuple[Any, WatchReading] | None = None
        """The key of the region that runs, and the watched state before it."""
        self._unchecked_weight_versions: list[int] | None = None
        """The weights' versions before a region, until its writes are checked."""

    def notes_so_far(self) -> list[Any]:
        """Return the notes of the step under way, for a rescue. A running region gets a census."""
        running = self._running
        notes = list(self._log.notes)
        for index, note in enumerate(notes):
            if not devices.has_arrived(note):  # its copy from a GPU may wait for the dead rank for ever
                return notes[:index]
        if running is None:
            return notes
        key, before = running
        if not devices.has_arrived(key):
            return notes

        try:
            census = take_census(self._state.modules, self._state.positions)
            changed_names = {name for _, name in self.watch.assigned_since(before)}
        except RuntimeError:  # the region still runs, and has changed a container
            return notes
        has_moved_on = running is not self._running or len(notes) != len(self._log.notes)
        if has_moved_on:
            return notes
        # A replay takes its census before the region, so leave out what the region has assigned since.
        # A path reads `a.b` or `len(a.b)`.
        unchanged = {
            path: entry
            for path, entry in census.items()
            if changed_names.isdisjoint(path.strip(")").split("."))
        }
        return [*notes, (key, _Interrupted(unchanged))]

    def has_spoiled_weights(self) -> bool:
        """Tell a rescue whether an unfinished region has written weights that `WeightCopies` lacks."""
        before = self._unchecked_weight_versions
        if before is None:
            return False
        _, all_have_copies = self._state.weights.find_writes(before, self._kept.weights_written_so_far())
        return not all_have_copies

    @contextmanager
    def repeated(self, module: Any, name: str, args: Any, kwargs: Any) -> Iterator[None]:
        """Run a method of a module that a replay calls in place of the running region."""
        self.repeated_calls.append((module, name, args, kwargs))
        with self._kept.repeated_in_replay(self._log.guard):
            yield

    def collect_changes(self, kind: str, before: WatchReading) -> dict[tuple[int, str], Any]:
        """Return a region's assignments to modules. Any change that can't be journaled makes a stop."""
        assigned = {}
        change = self._kept.end_region()
        path = self.watch.changed_since(before)
        if path:
            self._stop_for_change(kind, path, path)
        for (position, name), value in self.watch.assigned_since(before).items():
            module = self._state.modules[position]
            is_plain = type(value) in SCALARS or value is ABSENT
            if is_plain or self._can_journal(value):
                assigned[position, name] = value
            # DDP is exempt, because it assigns a new list of its buffers in its calls.
            elif not isinstance(module, _DDP):
                self._stop_for_change(kind, f"{type(module).__name__}.{name}", (position, name))
        # The first reason for a stop counts, and those above name the object better. So this comes last.
        if change:
            self._log.cannot_skip(f"{kind} {change}")
        return assigned

    def _stop_for_change(self, kind: str, name: str, changed_object: Any) -> None:
        why = f"{kind} changes {name}"
        self._log.cannot_skip(why, self.changing_lines.note_change(kind, why, changed_object))

    def _can_journal(self, value: Any) -> bool:
        if isinstance(value, types.MethodType):  # Lightning redirects `forward` for each call
            return id(value.__self__) in self._state.positions
        if isinstance(value, (torch.device, torch.dtype)):  # Lightning moves a metric that it logs
            return True
        is_small_tensor = type(value) is torch.Tensor and value.numel() <= results.SMALL
        return is_small_tensor and marks.level_of(value) == marks.CLEAN

    def require_computed(self, kind: str, tensors: list[Any]) -> None:
        """Refuse the replay if a real call would get placeholders in place of values."""
        if self._state.ahead or marks.HOLLOW in map(marks.level_of, tensors):
            self._log.refuse(f"{kind} gets a tensor that was not computed, because its step was skipped")

    def _settle_weight_writes(self, kind: str) -> None:
        """Make this step a stop if a region has touched more than the parameters' gradients."""
        log = self._log
        before = self._unchecked_weight_versions
        written = self._kept.take_written_weights()
        are_accepted = before is None or self._state.weights.accept_writes(before, written)
        if not are_accepted:
            log.cannot_skip(f"{kind} changes the weights")
            log.unusable = log.stop
        self._unchecked_weight_versions = None
        if kind in _WITH_BACKWARD and self._state.has_other_gradients():
            log.cannot_skip(f"{kind} computes the gradient of a tensor that is not a parameter")

    def run(self, kind: str, call: Callable[[], Any], arguments: Any, callbacks: Sequence[Any] = ()) -> Any:
        """Run `call` and journal it, or in a skipped step return its result from the journal.

        :param arguments: those of the call, which a replay compares with the first run's.
        :param callbacks: as for `StateWatch.read`.
        """
        log = self._log
        state = self._state
        stale_gradients = StaleGradients(())
        with log.guard:
            leaves = flatten(arguments, [])
            inputs = [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)]
            key = kind, [self._comparable_input(kind, leaf) for leaf in leaves]
            self._late_reads.note(inputs, kind)
            state.note_leaves(inputs)
            state.note_region()
            note = self._take_first_run_note(key, kind)
            if log.skipping:
                log.notes.append((key, note))
                return self._skip(*note)

            # Read all that the call could change, to compare it afterwards.
            stale_gradients = self._before_real_call(kind, inputs)
            users_code = kind != CLIPPING
            versions = _versions(inputs)
            generators = results.read_generators() if users_code else None
            before = self.watch.read(users_code=users_code, callbacks=callbacks)
            call = self.changing_lines.with_tracer_if_due(kind, call, self.watch, before)
            self.repeated_calls = []
            self._running = (key, before)
            self._note_kind_of_call(kind)
            self._kept.begin_region(inputs, optimizer=kind == SHARDED_UPDATE, backward=kind == "backward")

        # Outside of the guard: the call's errors are the script's own.
        try:
            result = call()
        except results.SkippedGraphError as error:
            log.refuse(str(error))
        except BaseException as error:
            with log.guard:
                self._kept.end_region()
                self._settle_weight_writes(kind)
            # The NaN in hollow gradients may have caused the error. Then the replay is at fault, and is
            # refused.
            if stale_gradients.tensors:
                self.require_computed(kind, stale_gradients.tensors)
            log.cannot_skip(f"{kind} raises {type(error).__name__}")
            raise

        self._running = None
        if not log.ban:
            with log.guard:
                assigned = self.collect_changes(kind, before)
                leaves_after = flatten(arguments, [])
                if versions != _versions(inputs) or not _same_leaves(leaves, leaves_after):
                    log.cannot_skip(f"{kind} changes its input")
                self._settle_weight_writes(kind)
                produced = self._describe(kind, (result, assigned, self.repeated_calls), generators)
                if kind == CLIPPING:
                    self.require_computed(kind, stale_gradients.written())
                stale_gradients.keep_hollow(accumulated=kind in _WITH_BACKWARD)
                if note:  # the proof of a replay compares all but the pickle
                    log.require_same(kind, note[1:], produced[1:])
                log.notes.append((key, produced))
        return result

    def _take_first_run_note(self, key: Any, kind: str) -> Any:
        """Return the first run's note of this call. A call that a rescue interrupted has only a census."""
        note = self._log.expect(key, kind)
        if not isinstance(note, _Interrupted):
            return note
        why = first_difference(note.census, take_census(self._state.modules, self._state.positions))
        if why:
            self._log.refuse(why)
        return None

    def _note_kind_of_call(self, kind: str) -> None:
        """Ask for a search of the heap after each new kind of call.

        A first evaluation, for example, is where a library makes the tensors that it then keeps.
        """
        call_kind = kind, torch.is_grad_enabled(), torch.is_inference_mode_enabled()
        if call_kind not in self._kinds_of_calls:
            self._kinds_of_calls.add(call_kind)
            self._kept.search_due |= self._log.step > UNWATCHED_STEPS

    def _before_real_call(self, kind: str, inputs: list[Any]) -> StaleGradients:
        """Record the weights' versions and the use of gradients. Return the gradients that are hollow."""
        is_proof = bool(self._log.first_run)
        if is_proof:
            self.require_computed(kind, inputs)
        self._unchecked_weight_versions = (
            None if kind in (CLIPPING, SHARDED_UPDATE) else self._state.weights.versions()
        )
        if kind not in (FORWARD, CLIPPING, SHARDED_UPDATE):
            self._log.determinism.begin_backward()
        if kind != FORWARD:
            self._state.order.note_change_of_gradients()
        if kind in (*_WITH_BACKWARD, "autograd.grad"):
            self._state.order.note_backward(inputs)
        return StaleGradients(self._state.parameters if is_proof and kind != FORWARD else ())

    def _comparable_input(self, kind: str, leaf: Any) -> Any:
        """Return what stands for an input in a note's key; None if a replay would lack its values."""
        if not isinstance(leaf, torch.Tensor):
            return plain_value(leaf)
        if not marks.is_plain(marks.local(leaf)):
            self._log.cannot_skip(f"{kind} gets a {type(leaf).__name__} with layout {leaf.layout}")
        elif marks.level_of(leaf) == marks.CLEAN:
            if leaf.requires_grad and leaf.numel() == 1:  # a loss is recomputed, and may need the tolerance
                return values_entry(leaf, devices.values_of(marks.local(leaf)))
            return devices.checksum_of(leaf)
        return None

    def _describe(
        self, kind: str, outcome: Any, generators: results.GeneratorReading | None
    ) -> tuple[Any, ...]:
        """Return the value of a region's note. Its four parts are the arguments of `_skip`."""
        log = self._log
        pickled = io.BytesIO()
        pickler = ResultPickler(pickled, self._state, self._meshes)
        known_meshes = len(self._meshes)
        try:
            pickler.dump(outcome)
        except Exception as error:  # a class's own `__reduce__` may raise anything
            log.cannot_skip(f"the result of {kind} can't be recorded in the journal: {error}")
        if len(self._meshes) > known_meshes:
            log.cannot_skip(f"{kind} returns the first DTensor of a device mesh")
        gradients = []
        if kind in (*_WITH_BACKWARD, COMPILED):
            gradients = taint_gradients(self._state.parameters, log.step)

        whole = sum(tensor.nbytes for tensor in pickler.tensors) <= self._late_reads.whole_bytes
        entries = [
            results.describe(tensor, log.step, (len(log.notes), position), whole=whole)
            for position, tensor in enumerate(pickler.tensors)
        ]
        self._kept.add(pickler.tensors, is_result=True)
        advanced_generators = results.changed_random_states(generators) if generators else {}
        return pickled.getvalue(), entries, advanced_generators, gradients

    def _skip(
        self, pickled: bytes, entries: list[Any], generators: results.RandomStates, gradients: list[Any]
    ) -> Any:
        """Repeat a region's side effects from its note, and return its result."""
        state = self._state
        step = self._log.step
        note_index = len(self._log.notes) - 1
        tensors = [
            results.rebuild(entry, step, (note_index, position), with_graph=True)
            for position, entry in enumerate(entries)
        ]
        self._kept.add(tensors, is_result=True)
        result, assigned, calls = ResultUnpickler(pickled, state, self._meshes, tensors).load()
        for (position, name), value in assigned.items():
            attributes = vars(state.modules[position])
            if value is ABSENT:
                attributes.pop(name, None)
            else:
                attributes[name] = value
        for module, name, args, kwargs in calls:
            getattr(module, name)(*args, **kwargs)
        results.set_random_states(generators)
        for position, layout in gradients:
            if (position, layout) not in self.hollow_gradients:
                self.hollow_gradients[position, layout] = hollow_gradient(state.parameters[position], layout)
            state.parameters[position].grad = self.hollow_gradients[position, layout]
            marks.storage_of(state.parameters[position].grad).cw_step = step
        return result


def _versions(tensors: list[Any]) -> list[int]:
    return [tensor._version for tensor in tensors if not tensor.is_inference()]


def _same_leaves(before: list[Any], after: list[Any]) -> bool:
    """Compare by identity, but integers by value: `flatten` makes a new one for each container's length."""
    if len(before) != len(after):
        return False
    return all(
        old is new or (type(old) is type(new) is int and old == new) for old, new in zip(before, after)
    )
