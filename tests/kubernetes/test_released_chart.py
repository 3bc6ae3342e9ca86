"""A values file that was written for the newest release's chart keeps its meaning."""

from __future__ import annotations

from pathlib import Path

from tests.release import chart, offered
from tests.support.kubernetes.cluster import PROGRAMS
from tests.support.release.losses import Loss, assert_announced


def test_each_value_does_what_it_did() -> None:
    losses = []
    for name, fields in offered("chart-effects").items():
        today = chart.rendered(PROGRAMS / "helm", Path(__file__).parents[2], {name: chart.VALUES[name]})
        assert fields, name
        losses += [Loss(field, (name,)) for field in fields if field not in today]
    assert_announced(losses)
