"""How long a write marks a job."""

import pytest

from cw_snapshot.coordinator.policy.jobs.changing_files import ChangingFiles

FORECASTS = {
    ".": {},
    "w": {"change": "rows.csv"},
    "d": {"database": "runs.db"},
    "s": {"change": "rows.csv", "other_jobs": "known"},
    "k": {"other_jobs": "known"},
    "?": {"other_jobs": "unknown"},
}


@pytest.mark.parametrize(
    ("takes", "marked"),
    [
        ("w...", "x..."),
        ("d...", "x..."),
        ("www...", "xxxx.."),
        ("w..w..w...w.....", "x..xxxxxxxxxxxx."),
        ("w...ww....w", "x...xxxxxxx"),
        ("w.........w.", "x.........x."),
        ("s??s?k?", "xxxxx.."),
        ("s?.", "xx."),
        ("w?", "x."),
    ],
)
def test_a_habit_keeps_a_job_marked_and_one_write_does_not(takes, marked):
    state = ChangingFiles()
    verdicts = ""
    for take in takes:
        state = state.after_take(FORECASTS[take])
        verdicts += "x" if state.evidence else "."
    assert verdicts == marked
