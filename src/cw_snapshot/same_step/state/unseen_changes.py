"""Finds what has happened to kept tensors in earlier steps without the hook's notice (see `kept.py`).

A write by native code shows in a sample of the tensor. A tensor that a region has made is found by a later
search of the heap. Either is a *finding*, whose text becomes the reason of a stop.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence

from . import devices, marks
from .kept_readings import KeptTensor, Sample, is_comparable

_SAMPLED_AT_A_GATE = 16
_SAMPLED_AT_ONCE = 1024
_SAMPLE_ELEMENTS = 1024
_UNSEEN_WRITE = "something writes a kept tensor of shape {} without an operator of torch"


class UnseenChanges:
    """Compares samples of the tensors in `references`, which `KeptTensors` keeps up to date."""

    def __init__(self, references: Mapping[int, KeptTensor]) -> None:
        self._references = references
        self.suspects: dict[int, KeptTensor] = {}
        """The tensors that were written unseen. From then on they are compared whole, and not sampled."""
        self.found_late: dict[int, int] = {}
        """For each tensor that only a later search has found, the step from which it counts as kept."""
        self.to_sample: deque[KeptTensor] = deque()
        self._finding = 0, ""
        """The last step with a finding, and that finding."""

    def sample_at_gate(self, new: list[KeptTensor], step: int) -> str:
        """Sample the `new` tensors, and a few older ones in turn. Return this step's finding, or ""."""
        if not self.to_sample:
            self.to_sample.extend(kept for kept in list(self._references.values()) if kept.since < step - 1)
        count = min(len(self.to_sample), _SAMPLED_AT_A_GATE)
        self.take_samples(new + [self.to_sample.popleft() for _ in range(count)], step)

        if not self.finding_of(step):
            self._finding = step, self.find_new_tensor(step)
            for key in self._due_keys(step):
                self.found_late.pop(key, None)
        return self.finding_of(step)

    def take_samples(self, references: Sequence[KeptTensor], step: int) -> None:
        """Renew the samples. A tensor that has changed without a known write is this step's finding."""
        for kept, sample, shape in self._samples(references):
            if _differs_unseen(kept.sample, sample):
                # First, so that a rescue has either the finding or the earlier sample.
                self._finding = step, self.finding_of(step) or _UNSEEN_WRITE.format(shape)
                self.suspects[kept.key] = kept
            kept.sample = sample

    def finding_of(self, step: int) -> str:
        finding_step, finding = self._finding
        return finding if finding_step == step else ""

    def find_write(self) -> str:
        """Compare all samples without renewing them, and describe an unseen write; "" if there is none."""
        earlier_samples = {kept.key: kept.sample for kept in list(self._references.values())}
        references = [
            kept for kept in map(self._references.get, earlier_samples) if kept and earlier_samples[kept.key]
        ]
        for kept, sample, shape in self._samples(references):
            # An assignment to `.data` drops the sample.
            if kept.sample and _differs_unseen(earlier_samples[kept.key], sample):
                return _UNSEEN_WRITE.format(shape)
        return ""

    def find_new_tensor(self, step: int) -> str:
        """Describe a lasting tensor that only a search has found; "" if there is none."""
        tensors = [kept.tensor() for kept in map(self._references.get, self._due_keys(step)) if kept]
        for tensor in filter(is_comparable, tensors):
            return f"a call of the model, or a thread, has made a kept tensor of shape {list(tensor.shape)}"
        return ""

    def _due_keys(self, step: int) -> list[int]:
        return [key for key, kept_from in list(self.found_late.items()) if kept_from <= step]

    def _samples(
        self, references: Sequence[KeptTensor]
    ) -> Iterator[tuple[KeptTensor, Sample | None, list[int]]]:
        """Yield each tensor that is no suspect, with its present sample and its shape."""
        for start in range(0, len(references), _SAMPLED_AT_ONCE):
            pairs = []
            for kept in references[start : start + _SAMPLED_AT_ONCE]:
                if kept.key in self.suspects:
                    continue
                tensor = kept.tensor()
                if is_comparable(tensor):
                    pairs.append((kept, tensor))
                else:
                    yield kept, None, []
            parts = devices.samples([tensor for _, tensor in pairs], _SAMPLE_ELEMENTS)
            for (kept, tensor), sampled_bytes in zip(pairs, parts):
                # The count is read after the data, so it includes each write that the data shows.
                writes = getattr(marks.storage_of(tensor), "cw_writes", 0)
                yield kept, (writes, zlib.crc32(sampled_bytes)), list(tensor.shape)


def _differs_unseen(old: Sample | None, new: Sample | None) -> bool:
    """Tell whether a tensor's values have changed between two samples, though the hook saw no write."""
    if old is None or new is None:
        return False
    old_writes, old_checksum = old
    new_writes, new_checksum = new
    return old_writes == new_writes and old_checksum != new_checksum
