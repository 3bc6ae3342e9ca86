"""The interval that `optimal` chooses."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.policy.schedule.interval import choose_interval, daly_interval, lost_fractions

HOUR = 3600.0


def chosen(pause: float | None, durable: float = 10.0, nodes: int = 1) -> tuple[float, str]:
    found = choose_interval(
        pause=pause, durable=durable, mtbf_per_node=50_000 * HOUR, nodes=nodes, least=600, most=2 * HOUR
    )
    return found.seconds, found.why


def test_known_numbers() -> None:
    """Worked out by hand: a pause of 15 s, a failure of a node in 50 000 h."""
    assert round(daly_interval(15, 50_000 * HOUR / 64) / 60) == 153
    assert round(daly_interval(15, 50_000 * HOUR / 1024) / 60) == 38


@settings(max_examples=100, deadline=None)
@given(pause=st.floats(0.01, 100), mtbf=st.floats(1e5, 1e9), other=st.floats(0.05, 20))
def test_no_other_interval_costs_less(pause: float, mtbf: float, other: float) -> None:
    ideal = daly_interval(pause, mtbf)
    assert sum(lost_fractions(ideal, pause, mtbf)) <= sum(lost_fractions(ideal * other, pause, mtbf)) * 1.01


def test_what_the_user_allows_and_the_store_needs() -> None:
    assert chosen(None)[0] == 600
    assert chosen(15.0)[0] == 2 * HOUR
    assert "more than `max`" in chosen(15.0)[1]
    assert chosen(0.1, nodes=4096) == (600, chosen(0.1, nodes=4096)[1])
    seconds, why = chosen(0.1, durable=1000.0, nodes=4096)
    assert seconds == 2000
    assert "durable" in why
    assert chosen(0.1, durable=10_000.0)[0] == 2 * HOUR
