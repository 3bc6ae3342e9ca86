"""Tree 0's standby asks for lease guards while the other standbys may still be starting their trees."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from cw_snapshot.coordinator.node import lease_guard_start
from cw_snapshot.coordinator.records.jobs.local import JobNotFoundError


def test_the_lock_is_left_to_a_standby_that_has_not_started_its_tree(tmp_path, monkeypatch):
    monkeypatch.setattr(lease_guard_start, "job_lock", lambda *_: pytest.fail("the guard took the lock"))
    question = {"lease": {"job": "a"}, "tree": 1, "new": False, "for_standby": True}
    with pytest.raises(JobNotFoundError):
        lease_guard_start.guard("n2", MagicMock(state_dir=tmp_path), question)
