"""Pipelines, sharded logits and balanced experts lose a rank, and go on from the mirror, bit-identically.

The quick cases are in `test_mirror.py`, where torch is imported already.
"""

from __future__ import annotations

import pytest

from cw_snapshot.same_step.waiting import is_lost_peer
from tests.support.same_step.replay import skipped


@pytest.mark.slow
@pytest.mark.parametrize(
    ("moment", "habits", "steps"),
    [
        ("backward", "four tensor loss-parallel bias-after", (5, 15)),
        ("forward", "four pipeline bias evaluates", (5, 15)),
        ("backward", "four pipeline tensor loss-parallel", (5, 15)),
        ("backward", "four pipeline ScheduleInterleaved1F1B slow-link", (5, 11)),
        ("gate", "pipeline ScheduleGPipe accumulate bias", (5, 15)),
        ("glue", "pipeline ScheduleLoopedBFS evaluates", (5, 15)),
        ("version", "pipeline ScheduleInterleavedZeroBubble bias", (5, 15)),
        ("optimizer", "pipeline ScheduleZBVZeroBubble reads-stage", (5, 15)),
        ("forward", "pipeline ScheduleDualPipeV", (5, 15)),
        # Step 9 leaves the schedule in evaluation, and step 10 turns it back.
        ("backward", "pipeline evaluates-in-9", (11, 15)),
    ],
)
def test_the_job_goes_on_at_its_step(trial, moment, habits, steps):
    outcome = trial(f"{moment} parallel.py mirror {habits}")
    assert skipped(outcome) == steps
    assert outcome["obstacle"] == outcome["doubt"] == ""


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_death_at_a_random_moment(trial, seed):
    assert skipped(trial(f"{seed} parallel.py mirror any-link pipeline bias evaluates"))[0] == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habit", "why"),
    [
        ("loss-keeps-scores", "a pipeline's step changes loss_fn.scores"),
        ("reads-stage-late", "reads a large result or a gradient after the optimizer's step"),
    ],
)
def test_what_a_skipped_schedule_would_lose_is_named_beforehand(trial, habit, why):
    outcome = trial(f"backward parallel.py mirror pipeline {habit}")
    assert "rollback" in outcome
    assert why in outcome["obstacle"]


@pytest.mark.slow
def test_a_pre_step_hook_that_updates_weights_stays_in_the_step(trial):
    assert skipped(trial("optimizer held pre-hook-descends")) == (5, 16)


def test_a_lost_peer_is_seen_in_the_error_that_a_stage_wraps():
    error = RuntimeError("the stage's pass has failed")
    error.__cause__ = RuntimeError("the shapes don't match")
    assert not is_lost_peer(error)
    error.__cause__ = RuntimeError("Connection closed by peer")
    assert is_lost_peer(error)
