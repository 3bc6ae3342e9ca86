"""Each release's commands, options, codes, settings, API, programs, metrics and chart values still exist."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.release import chart, releases_with
from tests.release.installation import TODAY, output_of, surface_of
from tests.release.scenario import metric_facts
from tests.support.release.todays_surface import facts

ON_PURPOSE: dict[str, str] = {
    "commands: cw-snapshot recover: --files defaults to rewind": "jobs died at their own later checkpoints",
    "findings: gpu-memory-tight": "the pause is longer instead, with the warning memory-limit",
    "findings: memory-headroom": "the same",
    "findings: several-users": "such jobs are taken now",
    "native: cw-rewind": "only the same build has started it; cw-resume does its work",
    "settings: max_pause defaults to 0:00:05": "it still does for every job that a release could take",
}
"""What a release had and we do not, with the reason."""


def test_nothing_that_a_release_offered_is_lost() -> None:
    today = surface_of(TODAY)
    today["findings"] = today.pop("words")  # a code may move from a call into a table
    today["metrics"] = metric_facts(TODAY)
    today["chart"] = chart.value_facts(Path(__file__).parents[2])
    lost = {
        fact
        for part, found in today.items()
        for release in releases_with(part)
        for fact in facts(part, release.golden(part)) - facts(part, found)
    }
    assert lost == set(ON_PURPOSE)


@pytest.mark.parametrize("module", ["node_worker", "node.worker", "policy.keeping", "policy.webhook"])
def test_running_agents_and_policy_runners_find_their_programs(module: str) -> None:
    """Without input each fails in its `main`. A shim that only imports would succeed."""
    words = [TODAY, "-I", "-m", f"cw_snapshot.coordinator.{module}"]
    done = subprocess.run(words, input="", capture_output=True, text=True, check=False)
    assert ", in main\n" in done.stderr, done.stderr


def test_the_documented_way_to_the_net_plugin() -> None:
    program = "from cw_snapshot.snapshot.native import net_plugin; print(net_plugin(), end='')"
    assert Path(output_of(TODAY, "-I", "-c", program)).is_file()
