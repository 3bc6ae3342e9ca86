"""The newest release's commands, options, codes, settings, API, metrics and chart values still exist.

A name may go only with an upgrade step in the changelog.
"""

from __future__ import annotations

from pathlib import Path

from tests.release import chart, offered
from tests.release.installation import TODAY, output_of, surface_of
from tests.release.scenario import metric_facts
from tests.support.release.losses import assert_announced, lost_facts

PROJECT = Path(__file__).parents[2]


def test_nothing_that_the_release_offered_is_lost_without_an_upgrade_step() -> None:
    today = surface_of(TODAY)
    today["findings"] = today.pop("words")  # a code may move from a call into a table
    today["metrics"] = metric_facts(TODAY, PROJECT)
    today["chart"] = chart.value_facts(PROJECT)
    assert_announced(loss for part, now in today.items() for loss in lost_facts(part, offered(part), now))


def test_the_documented_way_to_the_net_plugin() -> None:
    program = "from cw_snapshot.snapshot.native import net_plugin; print(net_plugin(), end='')"
    assert Path(output_of(TODAY, "-I", "-c", program)).is_file()
