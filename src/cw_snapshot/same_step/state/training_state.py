"""The weights, optimizer states and buffers of a rank: what a replay does not compute, but is given.

An entry is a dict with one parameter, under the key `_WEIGHT`, and the parts of its optimizer state. A file
of tensors has for each entry a pickled header and the tensors' bytes. It ends with the entries' offsets.

`TrainingState` finds and marks this state (`taint`), follows writes to it between optimizer steps, takes its
`fingerprints`, and has `save` for a donor and `load` for a replay. Buffers may differ between ranks, so they
go into each rank's journal and not into the file. `marks.py` lists the `cw_*` attributes of storages.

A rescue comes in the middle of a step, but must save the state after the last optimizer step:

    what has happened since                   what is saved
    the glue has written a weight             the new values, and the number of writes (`writes`, `ahead`)
    a region has written a weight             a copy from the end of the last step (`_copies`)
    the glue has swapped weights for a call   a copy from before the swap (`_swapped`)

There is a fingerprint for each parameter and moving average. Each step covers another slice of the gradient
(1/4096 of it, at least 256 elements), and every eighth step a slice of the weight and its optimizer state
too. Successive slices lie far apart, so that a few steps sample all parts of a tensor.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import functools
import json
import math
import operator
import pickle
import threading
import weakref
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import IO, Any, NamedTuple

import torch

from . import devices, marks
from .group_counters import Counters, GroupsBeforeStep, assign_counters
from .optimizer_order import OptimizerOrder
from .swapped_weights import SwappedWeights
from .weight_copies import WeightCopies

_LEAST_SLICE = 256
"""The fewest elements in a slice."""
_SLICES = 4096
"""A large tensor has about this many slices. Each step's fingerprint covers another slice."""
_GOLDEN_SECTION = (math.sqrt(5) - 1) / 2
_VERSION = operator.attrgetter("_version")
_STATE_SAMPLED_EVERY = 8
"""A fingerprint covers a weight and its optimizer state only once in so many steps.

Each step covers the gradients, and equal gradients keep the rest equal.
"""
_SMALL_BUFFER_BYTES = 1 << 16
_HEADER_MAGIC = b"cw-head1"
"""Follows a donor's entry, with its header's checksum.

The older release a357bd17 writes and reads neither, so a header without this magic is accepted unchecked.
"""
_WEIGHT = ""
"""An entry's key for the parameter or average itself."""
_GRADIENT = "gradient"
_COUNTERS = "counters"
"""The names of the parts that an entry has only after some steps."""


class SavedEntry(NamedTuple):
    """One entry of a file of tensors: its pickled header, and the tensors whose bytes follow that."""

    header: bytes
    tensors: list[Any]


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
        self._copies = WeightCopies()
        self._swapped = SwappedWeights()

        # The tensors that are followed, and what shows that they have changed.
        self._averages: list[Any] = []
        self._averaged_buffers: list[Any] = []
        self._weights: list[Any] = []
        """The parameters, and then those of the models that are averages."""
        self._former_storages: list[Any] = []
        """Weak references to the storages that regions have taken from parameters in this step."""
        self._leaves: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._storages: list[Any] = []
        """The storage of each of `_weights`."""
        self._sizes: tuple[Any, ...] = ()
        """At the last `retaint`: how many optimizer values, parameters of each group, and modules."""
        self._ids: list[int] = []
        """At the last `retaint`: the ids of the optimizers' values and of the buffers."""
        self._large_buffers: dict[int, Any] = {}
        """The checksum of each large buffer that has never changed, by position; None for the others."""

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
        self._storages = []
        self._weights = []
        self._pending_turn = None
        self._copies = WeightCopies()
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
        return self._average_has_gradient() or any(
            leaf.is_leaf and leaf.grad is not None and not marks.role_of(leaf) for leaf in leaves
        )

    def _average_has_gradient(self) -> bool:
        return any(average.grad is not None for average in self._weights[len(self.parameters) :])

    def buffers(self) -> list[Any]:
        return [
            buffer for module in self.modules for buffer in module._buffers.values() if buffer is not None
        ]

    def buffer_versions(self) -> list[tuple[int, int]]:
        return [(id(buffer), buffer._version) for buffer in self.buffers() if not buffer.is_inference()]

    def _entry(self, parameter: Any) -> dict[str, Any]:
        """Return a parameter's optimizer state, with the parameter itself under `_WEIGHT`."""
        return {_WEIGHT: parameter, **{name: holder[key] for name, holder, key in self._places(parameter)}}

    def _places(self, parameter: Any) -> Iterator[tuple[str, Any, Any]]:
        """Yield the name, the dict and the key of each part of a parameter's optimizer state.

        State that belongs to no parameter goes with its optimizer's first one.
        """
        for number, optimizer in enumerate(self.optimizers):
            parameter_state = optimizer.state.get(parameter, {})
            yield from ((f"{number}.{key}", parameter_state, key) for key in parameter_state)
            first_parameter = next(_parameters_of(optimizer), None)
            if parameter is not first_parameter:
                continue
            for key, value in optimizer.state.items():
                if torch.is_tensor(key):
                    continue
                if isinstance(value, dict):
                    yield from ((f"{number}.state[{key!r}][{inner!r}]", value, inner) for inner in value)
                else:
                    yield f"{number}.state[{key!r}]", optimizer.state, key

    def _whole_averages(self) -> list[Any]:
        return _whole_tensors(self._averages)

    def _journaled_tensors(self) -> list[Any]:
        return self.buffers() + _whole_tensors(self._averaged_buffers)

    def _entries(self) -> Iterator[dict[str, Any]]:
        """Yield the state after the last step: an entry for each parameter, and then for each average."""
        for position, parameter in enumerate(self.parameters):
            entry = {**self._entry(parameter), _WEIGHT: self._copies.of(parameter)}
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
        return [*tensors, *map(marks.local, tensors), *self.buffers(), *self._copies.tensors()]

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

    def _find_weights(self) -> None:
        """List the weights of all models and optimizers, and tell the parameters from the averages."""
        in_models = []
        for module in self.modules:
            in_models += [weight for weight in module._parameters.values() if weight is not None]
        trained = [weight for optimizer in self.optimizers for weight in _parameters_of(optimizer)]
        weights = {id(weight): weight for weight in (*in_models, *trained)}

        parameter_ids = set(map(id, (*self.parameters, *trained)))
        averages = {
            key: weight for key, weight in weights.items() if key not in parameter_ids and _is_average(weight)
        }
        self.parameters = [weight for key, weight in weights.items() if key not in averages]
        self._weights = [*self.parameters, *averages.values()]
        self._storages = list(map(marks.storage_of, self._weights))

    def _optimizer_values(self) -> list[Any]:
        """Return the tensors and scalars in the `state` of all optimizers."""
        values: list[Any] = []
        for optimizer in self.optimizers:
            for entry in optimizer.state.values():
                values.extend(_values(entry))
        return values

    def taint(self) -> None:
        """Find all parameters, and mark them, their optimizer states and the buffers."""
        self._find_weights()
        optimizer_tensors = [part for part in self._optimizer_values() if isinstance(part, torch.Tensor)]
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
        values = self._optimizer_values()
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
        marks_are_stale = has_new_tensors or self.replaced() or self._average_has_gradient()
        if marks_are_stale:
            self.taint()
        return old_sizes[:2] != (len(values), group_sizes)

    def _all_marked(self, values: list[Any]) -> bool:
        return all(marks.role_of(part) for part in values if torch.is_tensor(part))

    def replaced(self, *, only_saved: bool = False) -> bool:
        """Tell whether a parameter has got other memory, as by `weight.data = …`, which is no operator.

        :param only_saved: leave out the parameters in whose place a copy is saved.
        """
        if only_saved:
            pairs = zip(self._weights, self._storages)
            return any(
                marks.storage_of(weight) is not storage and weight not in self._copies
                for weight, storage in pairs
            )
        # A replay does not replace a storage, so whoever still holds the former one would get new values.
        if any(reference() is not None for reference in self._former_storages):
            return True
        current_storages = map(marks.storage_of, self._weights)
        return not all(map(operator.is_, current_storages, self._storages))

    def weight_versions(self) -> list[int]:
        return list(map(_VERSION, self._weights))

    def has_copies_of(self, before: Sequence[int], written: Sequence[Any]) -> bool:
        """Tell whether all state that a region has written has a copy. If not, later steps get one.

        :param before: `weight_versions` before the region.
        :param written: what it has written without a new version, or given new `.data`.
        """
        positions, had_copies = self.written_weights(before, written)
        if not had_copies:
            self._copies.add(
                [self._weights[position] for position in positions if position < len(self.parameters)]
            )
            return False
        return all(map(self._follow_new_data, positions))

    def written_weights(self, before: Sequence[int], written: Sequence[Any]) -> tuple[list[int], bool]:
        """Return the positions of the weights that a region has written, and whether all that it has written
        has a copy. The arguments are those of `has_copies_of`.
        """
        versions = self.weight_versions()
        if before == versions and not written:
            return [], True
        tensor_ids = set(map(id, written))
        storage_ids = {id(marks.storage_of(tensor)) for tensor in written}
        positions = []
        for position, (weight, old_version, new_version) in enumerate(zip(self._weights, before, versions)):
            is_reported = id(weight) in tensor_ids or id(self._storages[position]) in storage_ids
            if old_version != new_version or is_reported:
                positions.append(position)
        weights = [self._weights[position] for position in positions]
        only_weights = storage_ids <= {id(marks.storage_of(weight)) for weight in weights}
        return positions, only_weights and all(map(self._copies.fits, weights))

    def _follow_new_data(self, position: int) -> bool:
        """Accept a parameter's new storage, unless other tensors are known to share it."""
        storage = marks.storage_of(self._weights[position])
        if storage is not self._storages[position]:
            if hasattr(storage, "cw_level") or hasattr(storage, "cw_kept"):
                return False
            self._former_storages.append(weakref.ref(self._storages[position]))
            self._storages[position] = storage
            marks.mark(self._weights[position], marks.TAINTED, "state")
        return True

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
        self._former_storages.clear()
        self.counters = self.groups_before.changed()
        if self._pending_turn:
            self.order.end_step(*self._pending_turn)
        self._copies.renew()
        self.written = devices.mark_streams(self.parameters)

    def fingerprints(self, step: int, *, of_all: bool, spread: bool) -> list[int]:
        """Return a checksum for each parameter, of a slice of its gradient and at times of its state.

        :param spread: whether the slices of successive steps lie far apart. All ranks must choose alike.
        """
        parameters = self.parameters + self._whole_averages()
        sampled = []
        for position, parameter in enumerate(parameters):
            gradient = parameter.grad
            if gradient is not None:
                sampled.append((position, gradient))
        due_positions = (
            range(len(parameters))
            if of_all
            else range(-step % _STATE_SAMPLED_EVERY, len(parameters), _STATE_SAMPLED_EVERY)
        )
        for position in due_positions:
            parts = self._entry(parameters[position]).values()
            sampled += [(position, part) for part in parts if isinstance(part, torch.Tensor)]

        # Without the second term, a weight would miss most of its slices if their number were a multiple of
        # `_STATE_SAMPLED_EVERY`.
        slice_number = step + step // _STATE_SAMPLED_EVERY
        slices = _slices([marks.local(tensor) for _, tensor in sampled], slice_number, spread=spread)
        fingerprints = [0] * len(parameters)
        for (position, _), slice_bytes in zip(sampled, slices):
            fingerprints[position] = zlib.crc32(slice_bytes, fingerprints[position])

        # A region may write any element from the rank's own data, so these are compared whole.
        whole_checksums = [
            (position, devices.checksum_of(parameter))
            for position, parameter in enumerate(parameters)
            if parameter in self._copies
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
            if buffer.nbytes > _SMALL_BUFFER_BYTES and not self._has_buffer_ever_changed(position):
                checksum = devices.checksum_of(buffer)
                first_checksum = self._large_buffers.setdefault(position, checksum)
                if first_checksum == checksum:
                    buffers[position] = buffer.new_empty(0)
                else:
                    self._large_buffers[position] = None
        return list(map(bytes, devices.gather([buffer.reshape(-1) for buffer in buffers])))

    def _has_buffer_ever_changed(self, position: int) -> bool:
        return position in self._large_buffers and self._large_buffers[position] is None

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
                tensor_bytes = {
                    name: marks.bytes_of(part) for name, part in entry.items() if torch.is_tensor(part)
                }
                header = self._header(
                    entry, {name: zlib.crc32(values) for name, values in tensor_bytes.items()}
                )
                file.writelines([header, *tensor_bytes.values(), _header_checksum(header)])
        return offsets

    def saved_entries(self) -> list[SavedEntry]:
        """Return what `save` would write, but without checksums, which cost several times a copy."""
        return [
            SavedEntry(self._header(entry, {}), [part for part in entry.values() if torch.is_tensor(part)])
            for entry in self._entries()
        ]

    def _header(self, entry: Mapping[str, Any], checksums: Mapping[str, int]) -> bytes:
        """Pickle an entry's plain values, and for each tensor its form, checksum and writes in this step."""
        headers = {name: ("value", value) for name, value in entry.items()}
        for name, value in entry.items():
            if torch.is_tensor(value):
                key = id(marks.storage_of(value))
                writes = max(self.writes[key], self.ahead.get(key, 0))
                headers[name] = ("tensor", (_form(value), checksums.get(name), writes))
        return pickle.dumps(headers)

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
            file.seek(offset)
            headers = pickle.load(file)  # noqa: S301 - written by a rank of this job
            header_bytes = file.tell() - offset
            self._load_occasional_parts(entry, headers)
            if headers.keys() != entry.keys():
                raise ValueError(f"the optimizer's state of parameter {position} has other entries")
            places = {name: (holder, key) for name, holder, key in self._places(entry[_WEIGHT])}
            for name, (kind, header) in headers.items():
                if kind == "value":
                    holder, key = places[name]
                    holder[key] = header
                    continue
                tensor = entry[name]
                form, checksum, writes = header
                contents = file.read(marks.local(tensor).nbytes)
                actual_checksum = zlib.crc32(contents) if checksums else None
                if form != _form(tensor) or checksum != actual_checksum:
                    raise ValueError(f"the rescued state of parameter {position} is damaged")
                marks.overwrite(tensor, contents)
                writes_of_storage = ahead.setdefault(id(marks.storage_of(tensor)), writes)
                if writes_of_storage != writes:
                    raise ValueError(
                        f"the surviving ranks that supplied parameter {position} were at different "
                        "points of the step"
                    )
            if checksums:
                _check_header(file, offset, header_bytes)
        for buffer, contents in zip(journaled, buffers):
            marks.overwrite(buffer, contents)

        self.taint()
        self._copies.renew()
        # A tensor that already holds writes of the next step must not be read until the script has caught up.
        self.ahead = {key: writes for key, writes in ahead.items() if writes}
        for tensor in marks.tensors_in(entries):
            marks.mark(tensor, marks.HOLLOW if id(marks.storage_of(tensor)) in self.ahead else marks.TAINTED)

    def _load_occasional_parts(self, entry: dict[str, Any], headers: dict[str, Any]) -> None:
        """Assign the counters among `headers`, and add to `entry` the gradient whose values they have."""
        if _COUNTERS in headers:
            _, self.counters = headers.pop(_COUNTERS)
            assign_counters(self.optimizers, self.counters)
        gradient = entry[_WEIGHT].grad
        if _GRADIENT in headers and gradient is not None:
            entry[_GRADIENT] = gradient
            self.order.held[id(entry[_WEIGHT])] = gradient


def _header_checksum(header: bytes) -> bytes:
    return _HEADER_MAGIC + zlib.crc32(header).to_bytes(4, "little")


def _check_header(file: IO[bytes], offset: int, size: int) -> None:
    """Check the header of the entry whose tensors were just read. It has the state that is no tensor."""
    stored = file.read(len(_header_checksum(b"")))
    file.seek(offset)
    if stored.startswith(_HEADER_MAGIC) and stored != _header_checksum(file.read(size)):
        raise ValueError("the rescued state of an optimizer is damaged")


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


def _parameters_of(optimizer: Any) -> Iterator[Any]:
    for group in optimizer.param_groups:
        yield from group["params"]


def _values(entry: Any) -> Any:
    return entry.values() if isinstance(entry, dict) else (entry,)


def _form(tensor: Any) -> tuple[Any, ...]:
    return tuple(marks.local(tensor).shape), tensor.dtype


@functools.cache
def _slicing(count: int) -> tuple[int, int, int]:
    """Divide `count` elements into slices. Return their size, their number, and the stride from step to step.

    The stride is the golden section of the number, so a few steps sample all parts of a tensor, such as each
    of its experts. Stride and number have no common divisor, so each slice has its turn.
    """
    size = max(_LEAST_SLICE, count // _SLICES)
    slices = (count + size - 1) // size
    stride = round(slices * _GOLDEN_SECTION)
    while math.gcd(stride, slices) > 1:
        stride += 1
    return size, slices, stride


def _slices(tensors: list[Any], number: int, *, spread: bool) -> list[Any]:
    """Return the bytes of each tensor's slice of this number. On the host, that needs no operator."""
    slices: list[Any] = []
    to_gather = {}
    for tensor in tensors:
        if tensor.is_sparse:
            raise TypeError("a gradient is sparse")
        count = tensor.numel()
        begin = 0
        size = count
        if count > _LEAST_SLICE:
            size, slice_count, stride = _slicing(count)
            slice_index = (number * stride if spread else number) % slice_count
            begin = min(slice_index * size, count - size)
        slice_bytes = marks.part_of(tensor, begin, size) if devices.on_host(tensor) else None
        if slice_bytes is None:
            to_gather[len(slices)] = tensor, begin, size
        slices.append(slice_bytes)

    # The slices that can't be read in place are copied together.
    with torch.no_grad():
        views = [_view(tensor, begin, size) for tensor, begin, size in to_gather.values()]
        for position, slice_bytes in zip(to_gather, devices.gather(views)):
            slices[position] = slice_bytes
    return slices


def _view(tensor: Any, begin: int, size: int) -> Any:
    """Return a slice of a tensor's memory, or its first elements if its layout does not allow that."""
    can_slice_memory = tensor.is_contiguous() or (size < tensor.numel() and 0 not in tensor.stride())
    if can_slice_memory:
        return tensor.as_strided((size,), (1,), tensor.storage_offset() + begin)
    return tensor.reshape(-1)[:_LEAST_SLICE]
