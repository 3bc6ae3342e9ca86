from __future__ import annotations

from tests.support.cli.fixtures import Run


def test_the_period_needs_a_unit(run: Run) -> None:
    refused = run("cluster", "savings", "--last", "30")
    assert refused.code == 2 and "30d" in refused.err
