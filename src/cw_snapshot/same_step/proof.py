"""Decides how closely the values that a recovery computes again must match the journal.

The values must be equal, unless the job has been seen not to be deterministic. A restored rank sees that at
no cost: it computes a step or more from the snapshot before it skips any, and the journal has their first
run.

Invariant: that evidence is gathered before the survivors' weights are installed. So wrong weights can't make
a job look nondeterministic, and thereby loosen the check that should catch them.

A step's record has *fingerprints* of its gradients, and *notes*: a pickled list of (call, result). A random
nonce follows that pickle, and unpickling ignores it. The other terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from .journal import StepRecord
from .state.results import TensorEntry

_TOLERANCE = 1e-3
_TOLERANCES_OF_16_BITS = {torch.float16: 2**-9, torch.bfloat16: 2**-6}
"""Two units in the last place."""
_LEAST_SCALE = 0.01
"""Some values are nothing but rounding errors, such as the gradient of a bias before a normalization."""
_NONCE_BYTES = 8


class DeterminismEvidence:
    """What a rank has seen of whether its job computes the same bits twice."""

    def __init__(self) -> None:
        self.is_refuted = False
        """Whether the job has been seen not to be deterministic."""
        self.doubt = ""
        """A warning for the job's status, if two runs have differed by more than the tolerance."""
        self.nonce = b""
        """Tells this run of the last backward pass from any other. A record's notes end with it."""

    def begin_backward(self) -> None:
        self.nonce = os.urandom(_NONCE_BYTES)

    def has_repeated(self, first: StepRecord | None) -> bool:
        """Return whether the restored rank has itself computed the last backward pass of this record.

        If the nonces are equal, the pass began before the snapshot, and so is no independent second run.
        """
        if first is None:
            return False
        is_same_run = self.nonce and first.notes.endswith(self.nonce)
        return not is_same_run

    def observe(self, first_run: Mapping[int, StepRecord], computed: Mapping[int, StepRecord]) -> None:
        """Compare the steps that a restored rank has computed with their first run, up to a difference."""
        steps = sorted(first_run.keys() & computed.keys())
        for step in steps:
            if not _shows_nondeterminism(first_run[step], computed[step]):
                continue
            self.is_refuted = True
            call = _call_beyond_tolerance(_compared_parts(first_run[step]), _compared_parts(computed[step]))
            # A step is known to have begun with equal weights only if an equal step precedes it.
            if call and step > steps[0]:
                self.doubt = (
                    f"two runs of step {step} have differed in {call} by more than the "
                    "tolerance, so a death may be a rollback; use deterministic kernels"
                )
            return


def _shows_nondeterminism(first: StepRecord, again: StepRecord) -> bool:
    """Return whether two runs of a step differ as nondeterministic kernels would make them."""
    if first.fingerprints != again.fingerprints:
        return True
    if first.notes == again.notes:  # spares the unpickling
        return False
    first_calls = _compared_parts(first)
    repeated_calls = _compared_parts(again)
    if first_calls == repeated_calls:
        return False
    # The gradients are equal. So a difference beyond the tolerance has another cause than rounding, such as
    # an unseeded sample, and is no evidence.
    return not _call_beyond_tolerance(first_calls, repeated_calls)


def values_entry(tensor: Any, data: Any) -> TensorEntry:
    """Return an entry by which `is_close` compares `data` as values of this tensor's type."""
    return TensorEntry(shape=(), stride=(), dtype=tensor.dtype, device=None, requires_grad=False, data=data)


def tolerance_for(notes: Sequence[Any]) -> float:
    """Return a step's relative tolerance. A result of 16 bits passes its rounding on to wider ones."""
    return max([_TOLERANCE, *(_TOLERANCES_OF_16_BITS.get(entry.dtype, 0) for entry in _entries(notes))])


def is_close(first: Any, again: Any, tolerance: float) -> bool:
    """Return whether two parts of notes are equal, apart from the rounding of floating-point tensors."""
    if first == again:
        return True
    if isinstance(first, TensorEntry) and isinstance(again, TensorEntry):
        return _has_close_values(first, again, tolerance)
    if not (isinstance(first, (list, tuple)) and type(first) is type(again)):
        return False
    return len(first) == len(again) and all(is_close(old, new, tolerance) for old, new in zip(first, again))


def _has_close_values(first: TensorEntry, again: TensorEntry, tolerance: float) -> bool:
    has_same_form = first._replace(data=None) == again._replace(data=None)
    has_values = first.data and again.data
    may_be_rounded = has_same_form and has_values and first.dtype.is_floating_point
    if not may_be_rounded:
        return False
    old = _values(first)
    new = _values(again)
    largest_finite = float(old.nan_to_num(nan=0, posinf=0, neginf=0).abs().max())
    scale = max(largest_finite, _LEAST_SCALE)
    return bool(old.shape == new.shape and old.allclose(new, rtol=0, atol=tolerance * scale, equal_nan=True))


def _values(entry: TensorEntry) -> Any:
    contents = pickle.loads(pickle.dumps(entry.data))  # noqa: S301 - this awaits a copy from a GPU
    return torch.frombuffer(bytearray(contents), dtype=torch.uint8).view(entry.dtype).double()


def _entries(value: Any) -> Iterator[TensorEntry]:
    if isinstance(value, TensorEntry):
        yield value
    elif isinstance(value, (list, tuple)):
        for part in value:
            yield from _entries(part)


def _compared_parts(record: StepRecord) -> list[tuple[Any, list[TensorEntry]]]:
    """Return the key and the resulting tensors of each call of a step."""
    notes = pickle.loads(record.notes)  # noqa: S301 - from this job
    return [(key, list(_entries(result))) for key, result in notes]


def _call_beyond_tolerance(first: Sequence[Any], again: Sequence[Any]) -> str:
    """Return the name of the first call that differs by more than the tolerance, or ""."""
    tolerance = tolerance_for(first)
    for old, new in zip(first, again):
        if not is_close(old, new, tolerance):
            key, _ = old
            return str(key[0] if isinstance(key, tuple) else key)
    return ""
