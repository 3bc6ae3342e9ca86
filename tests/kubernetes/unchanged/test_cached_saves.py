"""A pod that the scheduler preempts leaves its save in its node's cache."""

from __future__ import annotations

import pytest

from tests.support.kubernetes.cluster import NODES, until
from tests.support.kubernetes.deployment import on_node
from tests.support.kubernetes.disruptions import assert_no_step_is_lost_or_repeated, preempt, start, stepping
from tests.support.kubernetes.pods import node_of

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(900)]


@pytest.mark.every_case
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.usefixtures("caches")
def test_a_preempted_run_goes_on_and_its_save_becomes_durable(site, labelled, size) -> None:
    team = labelled()
    first = start(team, "job", size)
    job = f"{team.name}.{team.records()[0]['run']['name']}"
    preempt(team, first[0])
    stepping(team, size, [first[0]])
    assert_no_step_is_lost_or_repeated(team, size)

    cache = site.cluster.folder / node_of(first[0]) / "var/lib/cw-snapshot/cache" / job
    assert list(cache.glob("*/checksums_*")), "only a cached save has those"
    until("its agent has uploaded it", lambda: list(cache.glob("*/durable")))
    on_node(site.cluster, NODES[0], "verify", f"latest:{job}")
