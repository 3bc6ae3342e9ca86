"""What Slurm tells of allocations."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from cw_snapshot.coordinator.host import slurm_allocation
from cw_snapshot.coordinator.host.slurm_allocation import (
    AllocationEndTimes,
    allocation_end,
    query_end_time,
    requeue,
    with_allocation_labels,
)

HERE = {"SLURM_JOB_ID": "12", "SLURM_JOB_PARTITION": "gpu", "SLURM_JOB_USER": "ada", "SLURM_JOB_ACCOUNT": ""}


def test_labels_are_of_this_allocation() -> None:
    first = with_allocation_labels({"team": "nlp"}, HERE)
    assert first == {"team": "nlp", "slurm.job": "12", "slurm.partition": "gpu", "slurm.user": "ada"}
    assert with_allocation_labels(first, {"SLURM_JOB_ID": "13"}) == {"team": "nlp", "slurm.job": "13"}
    assert with_allocation_labels(first, {}) == {"team": "nlp"}
    task = {"SLURM_JOB_ID": "14", "SLURM_ARRAY_JOB_ID": "14", "SLURM_ARRAY_TASK_ID": "0"}
    assert with_allocation_labels({}, task) == {"slurm.job": "14_0"}


def test_the_end_in_the_environment() -> None:
    assert allocation_end({"SLURM_JOB_END_TIME": "1797500899"}) == 1797500899.0
    for wrong in ({}, {"SLURM_JOB_END_TIME": "0"}, {"SLURM_JOB_END_TIME": "soon"}):
        assert allocation_end(wrong) is None


class Controller:
    """Answers questions for ends, and counts them."""

    def __init__(self, end: float | None) -> None:
        self.end, self.now, self.asked = end, 0.0, 0

    def ask(self, job: str) -> float | None:
        assert job == "12"
        self.asked += 1
        return self.end


def test_an_extended_limit_is_known_in_time() -> None:
    """Within a minute when the end is near; and a day needs no more than some dozens of questions."""
    slurm = Controller(86400.0)
    ends = AllocationEndTimes(slurm.ask, lambda: slurm.now)
    while slurm.now < 86400 - 300:
        assert ends.end_time({"slurm.job": "12"}, None) == 86400.0
        slurm.now += 5
    assert slurm.asked < 80
    slurm.end = 90000.0
    slurm.now += 60
    assert ends.end_time({"slurm.job": "12"}, None) == 90000.0
    slurm.end = math.inf
    slurm.now += 400
    assert ends.end_time({"slurm.job": "12"}, None) is None


def test_what_was_told_at_the_begin_counts_until_slurm_answers() -> None:
    slurm = Controller(None)
    ends = AllocationEndTimes(slurm.ask, lambda: slurm.now)
    assert ends.end_time({"slurm.job": "12"}, 7.0) == 7.0
    assert ends.end_time({}, 8.0) == 8.0
    assert slurm.asked == 1
    slurm.end, slurm.now = 9.0, 61.0
    assert ends.end_time({"slurm.job": "12"}, 7.0) == 9.0


@pytest.mark.parametrize(
    ("script", "end"),
    [
        ('[ "$SLURM_TIME_FORMAT $2" = "%s --jobs=12" ] && echo 1797500899', 1797500899.0),
        ("echo NONE", math.inf),
        ("echo 'slurm_load_jobs error: Invalid job id specified' >&2; exit 1", None),
        (None, None),
    ],
)
def test_asking(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str | None, end: float | None
) -> None:
    if script is not None:
        (tmp_path / "squeue").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert query_end_time("12") == end


def test_queueing_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert requeue({}) == "this is not a Slurm job"
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "scontrol" in (requeue(HERE) or "")
    (tmp_path / "scontrol").write_text('#!/bin/sh\n[ "$*" = "requeue 12" ] || { echo no >&2; exit 1; }\n')
    (tmp_path / "scontrol").chmod(0o755)
    assert requeue(HERE) is None
    assert requeue({"SLURM_JOB_ID": "13"}) == "no"
    task = {"SLURM_JOB_ID": "12", "SLURM_ARRAY_JOB_ID": "12", "SLURM_ARRAY_TASK_ID": "0"}
    assert requeue(task) == "no", "12 are all tasks"


def test_outside_of_slurm_there_is_no_step() -> None:
    assert slurm_allocation.step_daemon() is None


@pytest.mark.parametrize("odd", ["\udce9t\udce9", "9" * 400, "1\n", "1\x1b[2J"])
def test_odd_variables_are_ignored(odd: str) -> None:
    names = ["SLURM_JOB_PARTITION", "SLURM_JOB_ID", "SLURM_JOB_END_TIME"]
    environment = dict.fromkeys(names, odd)
    assert (with_allocation_labels({}, environment), allocation_end(environment)) == ({}, None)
    assert slurm_allocation.malformed_variables(environment) == names
    assert slurm_allocation.malformed_variables(HERE) == []
    assert (
        with_allocation_labels({}, HERE | {"SLURM_ARRAY_JOB_ID": "12", "SLURM_ARRAY_TASK_ID": odd}).get(
            "slurm.job"
        )
        is None
    )
    assert AllocationEndTimes(pytest.fail).end_time({"slurm.job": odd}, 7.0) == 7.0


def test_a_job_that_names_anothers_number_does_not_set_its_end() -> None:
    ends = AllocationEndTimes(Controller(None).ask, lambda: 0.0)
    assert [ends.end_time({"slurm.job": "12"}, told) for told in (1.0, 9000.0)] == [1.0, 9000.0]


def test_many_jobs_do_not_multiply_the_wait_for_slurm() -> None:
    slurm = Controller(None)

    def time_out(_: str) -> None:
        slurm.now += 10

    ends = AllocationEndTimes(time_out, lambda: slurm.now)
    assert {ends.end_time({"slurm.job": str(number)}, 7.0) for number in range(100)} == {7.0}
    assert slurm.now == 10
