"""How `status` words a recovery."""

import pytest

from cw_snapshot.coordinator.admin.status.recoveries import recovery_text

RECOVERY = {"outage_seconds": None, "redone_seconds": 1.4, "redone_steps": 3}


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({}, "1.4 s (3 steps) of work lost"),
        ({"skipped_steps": 0}, "1.4 s (3 steps) of work lost"),
        (
            {"skipped_steps": 254},
            "caught up by skipping 254 finished steps and computing 1.4 s (3 steps) again",
        ),
    ],
)
def test_steps_that_a_replay_computes_are_not_called_lost(more, expected):
    operation = {"moves": {"n2": "n3"}, "snapshot": "s", "recovery": RECOVERY | more}
    assert recovery_text(operation) == f"n2 -> n3; {expected}; from s"
