"""What the tolerance lets pass, and what fingerprints and checksums cover."""

from __future__ import annotations

import io
import pickle
from math import inf, nan
from types import SimpleNamespace

import pytest
import torch

from cw_snapshot.same_step.journal import StepRecord
from cw_snapshot.same_step.proof import DeterminismEvidence, is_close, tolerance_for
from cw_snapshot.same_step.state import results
from cw_snapshot.same_step.state.training_state import TrainingState


def entry(values, dtype=torch.float32):
    return results.describe(torch.tensor(values, dtype=dtype), 1, None)


@pytest.mark.parametrize(
    ("first", "again", "dtype", "passes"),
    [
        (2.0, 2.001, torch.float32, True),
        (2.0, 2.003, torch.float32, False),
        (2.0, 2.016, torch.bfloat16, True),
        (2.0, 2.1, torch.bfloat16, False),
        (1e-9, -3e-9, torch.float32, True),
        (2.0, nan, torch.float32, False),
        ([inf, 1], [inf, 2], torch.float32, False),
        ([inf, nan, 1], [inf, nan, 1.0001], torch.float32, True),
        ([1], [1, 1], torch.float32, False),
        (100_000, 100_001, torch.int64, False),
    ],
)
def test_only_rounded_floats_are_close(first, again, dtype, passes):
    note = [entry(first, dtype)]
    assert is_close(note, [entry(again, dtype)], tolerance_for(note)) == passes


@pytest.mark.parametrize(
    ("fingerprint", "norm", "seen"),
    [
        (7, 2.0, (False, False)),
        (8, 2.0, (True, False)),
        (7, 2.0001, (True, False)),
        (7, 3.0, (False, False)),
        (8, 3.0, (True, True)),
    ],
)
def test_what_a_second_run_of_a_step_shows(fingerprint, norm, seen):
    def record(fingerprint, norm, nonce=b""):
        return StepRecord([], [fingerprint], pickle.dumps([("clipping", [entry(norm)])]) + nonce, [])

    first_run = {5: record(1, 1.0), 6: record(7, 2.0)}
    determinism = DeterminismEvidence()
    determinism.observe(first_run, first_run | {6: record(fingerprint, norm, b"again")})
    assert (determinism.is_refuted, bool(determinism.doubt)) == seen


@pytest.mark.parametrize("expert", range(8))
def test_a_few_steps_fingerprints_reach_each_expert_in_a_tensor(expert):
    state = TrainingState()
    experts = torch.zeros(8, 128, 128)
    experts.grad = torch.zeros_like(experts)
    state.parameters = [experts]

    def fingerprints():
        return [state.fingerprints(step, of_all=False, spread=True) for step in range(2, 22)]

    before = fingerprints()
    experts.grad[expert] = 1
    assert fingerprints() != before


def test_a_donors_optimizer_state_that_is_no_tensor_has_a_checksum_too():
    weight = torch.zeros(3)
    state = TrainingState()
    state.optimizers = [
        SimpleNamespace(state={weight: {"phase": "warm"}}, param_groups=[{"params": [weight]}])
    ]
    state.taint()
    file = io.BytesIO()
    state.save(file)
    state.load([(file, 0)], [])
    with pytest.raises(ValueError, match="damaged"):
        state.load([(io.BytesIO(file.getvalue().replace(b"warm", b"worm")), 0)], [])
