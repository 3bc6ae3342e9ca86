"""The weights, optimizer states and buffers of a rank: what a replay does not compute, but is given.

An entry is a dict with one parameter, under the key `_WEIGHT`, and the parts of its optimizer state.

`TrainingState` finds and marks this state (`taint`), follows writes to it between optimizer steps, takes its
`fingerprints`, and has `save` for a donor and `load` for a replay. Buffers may differ between ranks, so they
go into each rank's journal and not into the file. `marks.py` lists the `cw_*` attributes of storages.

A rescue comes in the middle of a step, but must save the state after the last optimizer step:

    what has happened since                   what is saved
    the glue has written a weight             the new values, and the number of writes (`writes`, `ahead`)
    a region has written a weight             a copy from the end of the last step (`weights`)
    the glue has swapped weights for a call   a copy from before the swap (`_swapped`)

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import json
import pickle
import threading
import weakref
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import IO, Any

import torch

from . import devices, marks
from .group_counters import Counters, GroupsBeforeStep, assign_counters
from .optimizer_order import OptimizerOrder
from .swapped_weights import SwappedWeights
from .weights.fingerprints import sampled_fingerprints
from .weights.optimizers import parameters_of, places_of, state_values
from .weights.region_writes import WatchedWeights
from .weights.tensor_file import SavedEntry, SavedEntryReader, without_checksums, write_entry

_SMALL_BUFFER_BYTES = 1 << 16
_WEIGHT = ""
"""An entry's key for the parameter or average itself."""
_GRADIENT = "gradient"
_COUNTERS = "counters"
"""The names of the parts that an entry has only after some steps."""


def offsets_trailer(offsets: Sequence[int]) -> bytes:
    """Return the end of a file of tensors, given the offset of each entry."""
    text = json.dumps(offsets).encode()
    return text + len(text).to_bytes(8, "little")


class TrainingState:
    """The models and optimizers that a rank has called. Parameters are known by their position.

    Moving averages follow the parameters. The glue may write both, and so a rescue may find them some writes
    into the next step. It saves that number, and the replay leaves out so many writes.

    An average stays an average when its model is called, so that the positions are the same on a rank that
    never calls that model. What may be an average of a buffer is the rank's own, and is journaled.
    """

    def __init__(self) -> None:
        # What the script has called.
        self.modules: list[Any] = []
        self.positions: dict[int, int] = {}
        """The position of each module, by its id."""
        self.optimizers: list[Any] = []
        self.parameters: list[Any] = []

        # What a rescue needs to save the state after the last optimizer step.
        self.lock = threading.Lock()
        """Held while the weights or their averages change."""
        self.writes: Counter[int] = Counter()
        """How often the glue has written each storage in this step, by id."""
        self.ahead: dict[int, int] = {}
        """After `load`: how many of this step's writes the donor had already made to each storage, by id.

        The replay omits that many writes, and the storage counts as hollow until then.
        """
        self.written: list[Any] = []
        """The GPUs' events after the last write."""
        self.copied: list[Any] = []
        """The GPUs' events after the mirror's copy of the state."""
        self.order = OptimizerOrder(self.lock)
        self.groups_before = GroupsBeforeStep()
        self.counters: Counters = {}
        """What the last step has changed in the optimizers' `param_groups`."""
        self._pending_turn: tuple[int, int, Sequence[Any]] | None = None
        """The arguments for `OptimizerOrder.end_step`, as noted before the update."""
        self.weights = WatchedWeights()
        self._swapped = SwappedWeights()

        # The tensors that are followed, and what shows that they have changed.
        self._averages: list[Any] = []
        self._averaged_buffers: list[Any] = []
        self._leaves: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._sizes: tuple[Any, ...] = ()
        """At the last `retaint`: how many optimizer values, parameters of each group, and modules."""
        self._ids: list[int] = []
        """At the last `retaint`: the ids of the optimizers' values and of the buffers."""
        self._first_buffer_checksums: dict[int, Any] = {}
        """Of the large buffers, by position."""
        self._changed_large_buffers: set[int] = set()

    # --- following the script -----------------------------------------------------------------

    def add_model(self, model: Any) -> None:
        for module in model.modules():
            if id(module) not in self.positions:
                self.positions[id(module)] = len(self.modules)
                self.modules.append(module)

    def let_go(self) -> None:
        """Keep nothing of the script's alive."""
        self.modules = []
        self.positions = {}
        self.optimizers = []
        self.parameters = []
        self._pending_turn = None
        self.weights = WatchedWeights()
        self._swapped = SwappedWeights()
        self.groups_before = GroupsBeforeStep()
        self.order = OptimizerOrder(self.lock)

    def add_average(self, storage: Any) -> None:
        """Follow a moving average: as a buffer if it has the size of a small one, and otherwise as state."""
        # Only the size can tell what this is an average of. The operator may not have the source as an input
        # (`mul_`), or may update all averages in one call.
        buffer_sizes = set()
        for buffer in self.buffers():
            buffer_sizes.add(buffer.nbytes)
            buffer_sizes.add(buffer.numel() * torch.float32.itemsize)
        is_of_buffer = storage.nbytes() <= _SMALL_BUFFER_BYTES and storage.nbytes() in buffer_sizes
        storage.cw_role = "buffer" if is_of_buffer else "state"
        storage.cw_is_average = True
        averages = self._averaged_buffers if is_of_buffer else self._averages
        averages.append(weakref.ref(storage))

    def note_leaves(self, tensors: Sequence[Any]) -> None:
        """Remember the tensors that get a gradient without being parameters, such as an adversarial input."""
        self.order.note_inputs(tensors)
        for tensor in tensors:
            gets_gradient = tensor.requires_grad and tensor.is_leaf
            if gets_gradient and not marks.role_of(tensor):
                self._leaves[id(tensor)] = tensor

    def note_writes(self, tensors: Sequence[Any]) -> None:
        """Count a write of these tensors by the glue. Call this before the write, with the lock."""
        self._swapped.before_write(tensors, self.writes)
        self.writes.update(id(marks.storage_of(tensor)) for tensor in tensors)

    def note_region(self) -> None:
        self._swapped.note_region(self.writes)

    @property
    def why_no_target(self) -> str:
        """Why no replay can go on from the last step with this rank's state, or ""."""
        return self.order.why_no_target or self._swapped.why_no_target

    @property
    def doubt(self) -> str:
        """Why `why_no_target` will have a reason in some later steps, or ""."""
        return self.order.doubt or self._swapped.doubt

    def has_other_gradients(self) -> bool:
        """Tell whether a tensor that is no parameter has a gradient."""
        leaves = list(self._leaves.values())
        return self.weights.average_has_gradient() or any(
            leaf.is_leaf and leaf.grad is not None and not marks.role_of(leaf) for leaf in leaves
        )

    # --- listing the state --------------------------------------------------------------------

    def buffers(self) -> list[Any]:
        return [
            buffer for module in self.modules for buffer in module._buffers.values() if buffer is not None
        ]

    def buffer_versions(self) -> list[tuple[int, int]]:
        return [(id(buffer), buffer._version) for buffer in self.buffers() if not buffer.is_inference()]

    def _entry(self, parameter: Any) -> dict[str, Any]:
        """Return a parameter's optimizer state, with the parameter itself under `_WEIGHT`."""
        return {
            _WEIGHT: parameter,
            **{name: holder[key] for name, holder, key in places_of(self.optimizers, parameter)},
        }

    def _whole_averages(self) -> list[Any]:
        return _whole_tensors(self._averages)

    def _journaled_tensors(self) -> list[Any]:
        return self.buffers() + _whole_tensors(self._averaged_buffers)

    def _entries(self) -> Iterator[dict[str, Any]]:
        """Yield the state after the last step: an entry for each parameter, and then for each average."""
        for position, parameter in enumerate(self.parameters):
            entry = {**self._entry(parameter), _WEIGHT: self.weights.copies.of(parameter)}
            if id(parameter) in self.order.held:
                entry[_GRADIENT] = self.order.held[id(parameter)]
            if self.counters and position == 0:
                entry[_COUNTERS] = self.counters
            yield self._swapped.unswapped(entry)
        yield from (self._swapped.unswapped({_WEIGHT: average}) for average in self._whole_averages())

    def own_tensors(self) -> list[Any]:
        """Return the parameters with their gradients and optimizer states, and the buffers."""
        entries = [self._entry(parameter) for parameter in self.parameters]
        gradients = [parameter.grad for parameter in self.parameters]
        tensors = marks.tensors_in([entries, gradients])
        return [*tensors, *map(marks.local, tensors), *self.buffers(), *self.weights.copies.tensors()]

    def names(self) -> list[str]:
        """Return a name for each fingerprint."""
        names_by_id: dict[int, str] = {}
        submodule_ids = {id(part) for module in self.modules for part in module.children()}
        models = (module for module in self.modules if id(module) not in submodule_ids)
        for model in models:
            for name, parameter in model.named_parameters():
                names_by_id.setdefault(id(parameter), name)
        names = [
            names_by_id.get(id(parameter), f"a parameter of shape {list(parameter.shape)}")
            for parameter in self.parameters
        ]
        return names + [f"a moving average of {average.nbytes} bytes" for average in self._whole_averages()]

    def checksums(self) -> list[tuple[str, int]]:
        """Return the checksum of each whole tensor, with a name."""
        entries = list(zip(self.names(), self._entries()))
        entries += [("a buffer", {_WEIGHT: buffer}) for buffer in self._journaled_tensors()]
        checksums = []
        for name, entry in entries:
            for key, part in entry.items():
                if torch.is_tensor(part):
                    label = name if key == _WEIGHT else f"the optimizer's {key.split('.', 1)[-1]} of {name}"
                    checksums.append((label, marks.checksum(part)))
        return checksums

    # --- marking the state --------------------------------------------------------------------

    def _find_weights(self) -> None:
        """List the weights of all models and optimizers, and tell the parameters from the averages."""
        in_models = []
        for module in self.modules:
            in_models += [weight for weight in module._parameters.values() if weight is not None]
        trained = [weight for optimizer in self.optimizers for weight in parameters_of(optimizer)]
        weights = {id(weight): weight for weight in (*in_models, *trained)}

        parameter_ids = set(map(id, (*self.parameters, *trained)))
        averages = {
            key: weight for key, weight in weights.items() if key not in parameter_ids and _is_average(weight)
        }
        self.parameters = [weight for key, weight in weights.items() if key not in averages]
        self.weights.watch(self.parameters, list(averages.values()))

    def taint(self) -> None:
        """Find all parameters, and mark them, their optimizer states and the buffers."""
        self._find_weights()
        optimizer_tensors = [part for part in state_values(self.optimizers) if isinstance(part, torch.Tensor)]
        tensors_by_role = {"state": self.parameters + optimizer_tensors, "buffer": self._journaled_tensors()}
        for role, tensors in tensors_by_role.items():
            for tensor in tensors:
                if not marks.is_plain(marks.local(tensor)):
                    raise TypeError(
                        f"the model has a tensor of type {tensor.type()} ({type(tensor).__name__})"
                    )
                marks.mark(tensor, marks.TAINTED, role)

    def retaint(self) -> bool:
        """Do as `taint` after an optimizer's step, unless it has left all in place, as most do.

        Return whether the optimizers' states have new entries.
        """
        values = state_values(self.optimizers)
        group_sizes = [
            len(group["params"]) for optimizer in self.optimizers for group in optimizer.param_groups
        ]
        old_sizes = self._sizes
        self._sizes = (len(values), group_sizes, len(self.modules))
        # By id, so that tensors which the optimizer has replaced are freed.
        old_ids = self._ids
        self._ids = list(map(id, values + self.buffers()))

        # A new tensor may have got the id of a freed one, so the marks of the last two are checked as well.
        has_new_tensors = (
            old_sizes != self._sizes or old_ids != self._ids or not self._all_marked(values[-2:])
        )
        marks_are_stale = has_new_tensors or self.replaced() or self.weights.average_has_gradient()
        if marks_are_stale:
            self.taint()
        return old_sizes[:2] != (len(values), group_sizes)

    def _all_marked(self, values: list[Any]) -> bool:
        return all(marks.role_of(part) for part in values if torch.is_tensor(part))

    def replaced(self, *, only_saved: bool = False) -> bool:
        """Tell whether a parameter has got other memory. With `only_saved`, those with a copy don't count."""
        return self.weights.any_replaced_without_copy() if only_saved else self.weights.any_replaced()

    # --- around the optimizer's step ----------------------------------------------------------

    def await_copy(self) -> None:
        """Call this before a write of the state, which the mirror may still be copying from a GPU."""
        for event in self.copied:
            event.synchronize()

    def before_update(self, optimizer: Any, step: int, *, skipping: bool) -> None:
        position = next(
            position for position, candidate in enumerate(self.optimizers) if candidate is optimizer
        )
        self.order.note_gate(optimizer)
        self.groups_before = GroupsBeforeStep(self.optimizers)
        parameters = () if skipping else self.parameters
        self._pending_turn = (step, position, parameters)

    def begin_step(self) -> None:
        """Take the state after an update as the state that a rescue saves."""
        self._swapped.begin_step(self.writes)
        self.writes.clear()
        self.counters = self.groups_before.changed()
        if self._pending_turn:
            self.order.end_step(*self._pending_turn)
        self.weights.begin_step()
        self.written = devices.mark_streams(self.parameters)

    def fingerprints(self, step: int, *, of_all: bool, spread: bool) -> list[int]:
        """Return a fingerprint for each parameter and average. See `sampled_fingerprints`."""
        parameters = self.parameters + self._whole_averages()
        fingerprints = sampled_fingerprints(parameters, self._entry, step, of_all=of_all, spread=spread)
        # A region may write any element from the rank's own data, so these are compared whole.
        whole_checksums = [
            (position, devices.checksum_of(parameter))
            for position, parameter in enumerate(parameters)
            if parameter in self.weights.copies
        ]
        for position, checksum in whole_checksums:
            fingerprints[position] = zlib.crc32(pickle.dumps(checksum), fingerprints[position])
        if self.counters:
            fingerprints[0] = zlib.crc32(repr(self.counters).encode(), fingerprints[0])
        return fingerprints

    def buffer_values(self) -> list[bytes]:
        """Return the bytes of each buffer; none for a large one that has never changed, such as a mask."""
        buffers = [marks.local(buffer).detach() for buffer in self._journaled_tensors()]
        for position, buffer in enumerate(buffers):
            if buffer.nbytes > _SMALL_BUFFER_BYTES and position not in self._changed_large_buffers:
                checksum = devices.checksum_of(buffer)
                first_checksum = self._first_buffer_checksums.setdefault(position, checksum)
                if first_checksum == checksum:
                    buffers[position] = buffer.new_empty(0)
                else:
                    self._changed_large_buffers.add(position)
        return list(map(bytes, devices.gather([buffer.reshape(-1) for buffer in buffers])))

    # --- the file of tensors ------------------------------------------------------------------

    def tensor_bytes(self) -> int:
        """Return how many bytes `save` writes at least."""
        tensors = (part for entry in self._entries() for part in entry.values() if torch.is_tensor(part))
        return sum(marks.local(tensor).nbytes for tensor in tensors)

    def save(self, file: IO[bytes]) -> list[int]:
        """Write each parameter with its optimizer state, and return the offset of each."""
        offsets = []
        with devices.own_streams(self.parameters, self.written):
            for entry in self._entries():
                offsets.append(file.tell())
                write_entry(file, entry, self._count_writes)
        return offsets

    def saved_entries(self) -> list[SavedEntry]:
        """Return what `save` would write, but without checksums, which cost several times a copy."""
        return [without_checksums(entry, self._count_writes) for entry in self._entries()]

    def _count_writes(self, tensor: Any) -> int:
        key = id(marks.storage_of(tensor))
        return max(self.writes[key], self.ahead.get(key, 0))

    def load(
        self, sources: Sequence[tuple[IO[bytes], int]], buffers: Sequence[bytes], *, checksums: bool = True
    ) -> None:
        """Overwrite each parameter and its optimizer state from a donor's file at an offset, and the buffers.

        :param checksums: false for a version of the mirror, which has none.
        :raises ValueError: the file is damaged, or its state has another form.
        """
        entries = [
            *map(self._entry, self.parameters),
            *({_WEIGHT: average} for average in self._whole_averages()),
        ]
        journaled = self._journaled_tensors()
        ahead: dict[int, int] = {}
        if (len(sources), len(buffers)) != (len(entries), len(journaled)):
            raise ValueError(
                f"{len(sources)} parameters and {len(buffers)} buffers are not what the model has"
            )
        for position, (entry, (file, offset)) in enumerate(zip(entries, sources)):
            reader = SavedEntryReader(file, offset, position, has_checksums=checksums)
            for storage_id, writes in self._load_entry(entry, reader, position):
                if ahead.setdefault(storage_id, writes) != writes:
                    raise ValueError(
                        f"the surviving ranks that supplied parameter {position} were at different "
                        "points of the step"
                    )
            reader.finish()
        for buffer, contents in zip(journaled, buffers):
            marks.overwrite(buffer, contents)

        self.taint()
        self.weights.copies.renew()
        # A tensor that already holds writes of the next step must not be read until the script has caught up.
        self.ahead = {key: writes for key, writes in ahead.items() if writes}
        for tensor in marks.tensors_in(entries):
            marks.mark(tensor, marks.HOLLOW if id(marks.storage_of(tensor)) in self.ahead else marks.TAINTED)

    def _load_entry(
        self, entry: dict[str, Any], reader: SavedEntryReader, position: int
    ) -> list[tuple[int, int]]:
        """Overwrite an entry's parts. Return each tensor's storage id, with the donor's count of writes."""
        parameter = entry[_WEIGHT]
        parts = reader.parts
        if _COUNTERS in parts:
            counters = parts.pop(_COUNTERS)
            assert counters[0] == "value"
            self.counters = counters[1]
            assign_counters(self.optimizers, self.counters)
        if _GRADIENT in parts and parameter.grad is not None:
            entry[_GRADIENT] = parameter.grad
            self.order.held[id(parameter)] = parameter.grad
        if parts.keys() != entry.keys():
            raise ValueError(f"the optimizer's state of parameter {position} has other entries")

        places = {name: (holder, key) for name, holder, key in places_of(self.optimizers, parameter)}
        write_counts = []
        for name, (kind, value_or_header) in parts.items():
            if kind == "value":
                holder, key = places[name]
                holder[key] = value_or_header
            else:
                writes = reader.read_into(entry[name], value_or_header)
                write_counts.append((id(marks.storage_of(entry[name])), writes))
        return write_counts


def _is_average(parameter: Any) -> bool:
    """Tell whether a model's parameter is a moving average, which the glue computes from the weights."""
    storage = marks.storage_of(parameter)
    is_becoming_average = getattr(storage, "cw_of_weights", False) and not hasattr(storage, "cw_role")
    return parameter.grad is None and (is_becoming_average or hasattr(storage, "cw_is_average"))


def _whole_tensors(references: Sequence[Any]) -> list[Any]:
    """Return the bytes of each storage that still exists, as a tensor."""
    storages = (reference() for reference in references)
    return [
        torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
        for storage in storages
        if storage is not None
    ]
