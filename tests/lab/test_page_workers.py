"""Page workers on agents: their claims go to the other nodes, and their packs through the caches."""

from __future__ import annotations

import pytest

from tests.engine import Engine
from tests.lab.caches import cached_cluster, store_away
from tests.lab.conftest import MakeLab
from tests.lab.test_cache import ONE_EACH, read_from, roll_back

pytestmark = [pytest.mark.root, pytest.mark.lab]


def test_what_workers_store_is_in_the_caches_and_in_the_store(
    engine: Engine, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_PAGE_WORKER_SIZE", "2M")
    cluster = cached_cluster(engine, make_lab, nodes=2)
    cluster.train("n1,n2", run=ONE_EACH, world=2)
    assert cluster.take()["recoverable_seconds"] is not None
    engine.verify_all()
    with store_away(engine):
        report = roll_back(cluster, "n1", "n2")
    assert all("cache" in sources for sources in read_from(report).values())
