"""Several optimizers, momentum encoders, averages and counters go on as in an undisturbed run."""

from __future__ import annotations

import json

import pytest

from tests.support.same_step.replay import skipped

pytestmark = pytest.mark.slow
MOMENTS = ("forward", "backward", "gate", "optimizer")
"""The rank dies in step 16. At the last moment, the survivor has passed that step's gate."""


@pytest.fixture
def trial(trials, tmp_path):
    def run(moment, habits):
        words = [str(tmp_path), moment, "state_idioms.py", *habits.split()]
        print(json.dumps(words), file=trials.stdin, flush=True)
        outcome = json.loads(trials.stdout.readline())
        assert "error" not in outcome, outcome["error"]
        assert all(len(lines.splitlines()) > 12 for lines in outcome["undisturbed"])
        assert outcome["losses"] == outcome["undisturbed"]
        return outcome

    return run


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize(
    "habits",
    [
        "two-optimizers",
        "two-optimizers zeros counters",
        "gan fresh-batch",
        "new-data",
        "through-data",
        "in-place",
        "average",
        "step-hook",
        "counters",
        "swap",
    ],
)
def test_no_step_is_lost(trial, habits, moment):
    assert skipped(trial(moment, habits))[1] >= 15


@pytest.mark.parametrize("write", ["new-data", "through-data"])
@pytest.mark.parametrize("wait", ["gather-first", "gather-between"])
def test_a_survivor_waits_before_or_within_the_write_of_a_momentum_encoder(trial, write, wait):
    assert skipped(trial("forward", f"{write} {wait}")) == (5, 15)


def test_a_first_write_of_the_weights_in_the_interrupted_call_is_a_rollback(trial):
    assert "changes the weights" in trial("forward", "first-write gather-between")["rollback"]


def test_a_death_after_the_first_evaluation_with_other_weights_loses_no_step(trial):
    assert skipped(trial("backward", "swap once")) == (5, 15)


def test_a_swap_of_weights_that_have_no_copy_is_told_beforehand(trial):
    outcome = trial("backward", "swap decay")
    assert "changed the weights for a call, and back" in outcome["rollback"]
    assert "a death in such a step is a rollback" in outcome["doubt"]


def test_one_element_that_forward_writes_from_a_ranks_own_data_has_no_replica(trial):
    assert "no survivor has a replica" in trial("forward", "in-place own-data")["rollback"]


@pytest.mark.parametrize("seed", ["1", "5"])
def test_an_average_that_only_rank_0_calls_has_replicas(trial, seed):
    """The seeds kill rank 0 and rank 1."""
    assert skipped(trial(seed, "average samples"))


def test_a_gan_goes_on_after_a_whole_iteration(trial):
    assert skipped(trial("optimizer", "gan"))[1] == 16


def test_the_mirror_has_a_version_from_the_end_of_a_gans_iteration(trial):
    outcome = trial("gate", "gan mirror")
    assert skipped(outcome)[1] == 14
    assert outcome["computed_again"] == 1


@pytest.mark.parametrize(
    ("habits", "reason"),
    [
        ("gan", "uses a graph from before another optimizer's step"),
        ("two-optimizers clip-each", "used again"),
    ],
)
def test_a_death_within_such_an_iteration_is_an_early_rollback(trial, habits, reason):
    assert reason in trial("gate", habits)["rollback"]
