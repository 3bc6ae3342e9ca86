"""The weights, optimizer states and buffers of a rank: what a replay does not compute, but is given."""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Iterator, Sequence
from typing import IO, Any

import torch

from . import marks

_SLICE_BYTES = 1 << 16
"""How much of each tensor a step's fingerprint covers. The next step covers the next slice."""


class TrainingState:
    """The models and optimizers that a rank has called. Parameters are known by their position."""

    def __init__(self) -> None:
        self.modules: list[Any] = []
        self.positions: dict[int, int] = {}
        """The position of each module, by its id."""
        self.optimizers: list[Any] = []
        self.parameters: list[Any] = []

    def add_model(self, model: Any) -> None:
        for module in model.modules():
            if self.positions.setdefault(id(module), len(self.modules)) == len(self.modules):
                self.modules.append(module)

    def buffers(self) -> list[Any]:
        return [one for module in self.modules for one in module._buffers.values() if one is not None]

    def _entries(self) -> Iterator[dict[str, Any]]:
        """Yield each parameter's optimizer state, with the parameter itself under ""."""
        for parameter in self.parameters:
            entry = {"": parameter}
            for number, optimizer in enumerate(self.optimizers):
                entry.update((f"{number}.{k}", v) for k, v in optimizer.state.get(parameter, {}).items())
            yield entry

    def taint(self) -> None:
        """Find all parameters, and mark them, their optimizer states and the buffers."""
        found = [one for module in self.modules for one in module._parameters.values() if one is not None]
        found += [one for each in self.optimizers for group in each.param_groups for one in group["params"]]
        self.parameters = list({id(one): one for one in found}.values())
        for tensor in marks.tensors_in(list(self._entries())):
            marks.mark(tensor, marks.TAINTED, "state")
        for tensor in self.buffers():
            marks.mark(tensor, marks.TAINTED, "buffer")

    def fingerprints(self, step: int) -> list[int]:
        """Return a checksum for each parameter, of a slice of it, its optimizer state and its gradient."""
        found = []
        for entry in self._entries():
            value = 0
            for tensor in marks.tensors_in([entry, entry[""].grad]):
                data = marks.bytes_of(tensor)
                begin = step % max(1, -(-len(data) // _SLICE_BYTES)) * _SLICE_BYTES
                value = zlib.crc32(data[begin : begin + _SLICE_BYTES], value)
            found.append(value)
        return found

    def save(self, file: IO[bytes]) -> list[int]:
        """Write each parameter with its optimizer state, and return the offset of each."""
        offsets = []
        for entry in self._entries():
            offsets.append(file.tell())
            pickle.dump({name: _header(value) for name, value in entry.items()}, file)
            for value in entry.values():
                if torch.is_tensor(value):
                    file.write(marks.bytes_of(value))
        return offsets

    def load(self, sources: Sequence[tuple[IO[bytes], int]]) -> None:
        """Overwrite each parameter and its optimizer state from a donor's file, at an offset.

        :raises ValueError: the file is damaged, or its state has another form.
        """
        if len(sources) != len(self.parameters):
            raise ValueError(f"{len(sources)} parameters were rescued, not {len(self.parameters)}")
        for position, (entry, (file, offset)) in enumerate(zip(self._entries(), sources)):
            file.seek(offset)
            headers = pickle.load(file)  # noqa: S301 - written by a rank of this job
            if headers.keys() != entry.keys():
                raise ValueError(f"the optimizer's state of parameter {position} has other entries")
            for name, header in headers.items():
                if torch.is_tensor(value := entry[name]):
                    marks.overwrite(value, file.read(value.nbytes))
                elif header[0] == "value":
                    number, _, key = name.partition(".")
                    value = self.optimizers[int(number)].state[entry[""]][key] = header[1]
                if _header(value) != header:
                    raise ValueError(f"the rescued state of parameter {position} is damaged")


def _header(value: Any) -> tuple[Any, ...]:
    if torch.is_tensor(value):
        return "tensor", tuple(value.shape), value.dtype, marks.checksum(value)
    return "value", value
