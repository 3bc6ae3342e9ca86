"""The checkpoint that costs as much as a snapshot, against sums done by hand."""

from __future__ import annotations

from pytest import approx

from cw_snapshot.coordinator.policy.config.model import OptimalInterval
from cw_snapshot.coordinator.policy.explain.own_checkpoints import compare_with_checkpoints


def bounds(least: str, most: str) -> OptimalInterval:
    return OptimalInterval.model_validate({"mtbf_per_node": "100h", "min": least, "max": most})


def test_at_a_fixed_interval() -> None:
    found = compare_with_checkpoints(
        bounds("1000s", "1000s"), pause=20, interval=1000, durable=121, mtbf=1e5, seen_bytes=1010
    )
    assert found.cost == approx(0.02 + 0.005 + 0.00121)
    assert (found.break_even_seconds, found.break_even_bytes) == (approx(21), 210)


def test_checkpoints_get_their_own_best_interval() -> None:
    """There a pause of C costs about sqrt(2 C / mtbf)."""
    found = compare_with_checkpoints(
        bounds("10m", "20h"), pause=2, interval=8000, durable=4000, mtbf=1e6, seen_bytes=0
    )
    assert found.break_even_seconds == approx(found.cost**2 * 1e6 / 2, rel=0.02)
    assert found.break_even_bytes is None
