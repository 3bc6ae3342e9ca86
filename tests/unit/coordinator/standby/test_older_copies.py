"""A node that was counted as dead answers again: which of its trees end."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.jobs import older_copies
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.coordinator.records.owners import owner_of
from tests.support.coordinator.index import record_of

EARLY, BEGAN, LATE = (f"2026-01-01T00:0{minute}:00+00:00" for minute in range(3))


@pytest.mark.parametrize("single", [True, False])
@pytest.mark.parametrize(
    ("started", "runs", "other_owner", "ends"),
    [
        (EARLY, True, False, True),
        (EARLY, False, False, False),
        (EARLY, True, True, False),
        (BEGAN, True, False, False),  # the newer copy has migrated here
        (LATE, True, False, False),
    ],
)
def test_only_an_older_copy_of_the_same_owner_ends(
    tmp_path, monkeypatch, single, started, runs, other_owner, ends
):
    store = JobStore(tmp_path) if single else tree_store(tmp_path, 3)
    record = replace(record_of(store, "job", runs=runs), started=started)
    store.save(record)
    monkeypatch.setattr(older_copies, "stop", stop := MagicMock())
    copy = {"job": "job", "owner": "uid:4242" if other_owner else owner_of(record), "before": BEGAN}
    answer = older_copies.end("n1", Settings(tmp_path), {"jobs": [copy], "successor": "n2"})
    assert (answer["ended"], stop.called) == (["job"] * ends, ends)
