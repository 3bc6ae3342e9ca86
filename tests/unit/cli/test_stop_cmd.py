"""`stop` of a job that has ended, and of one that comes back."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.records.operations.recording import operation
from tests.support.cli.fixtures import Run


def test_ended(run: Run, ended_job: JobRecord) -> None:
    """What a script wants is true already."""
    done = run("stop", "done", "--json")
    assert done.code == 0
    assert (done.json["state"], done.json["exit_code"]) == ("ended", 7)
    assert run("stop", "nobody").code == 6


@pytest.mark.parametrize("grace", ["soon", "-1s"])
def test_grace(run: Run, ended_job: JobRecord, grace: str) -> None:
    done = run("stop", "done", f"--kill-after={grace}")
    assert done.code == 2
    assert "--kill-after" in done.err


def test_dead_nodes_of_a_job_that_has_none(run: Run, ended_job: JobRecord) -> None:
    assert run("stop", "done", "--assume-dead", "n1").code == 2


def test_a_grace_that_is_too_long(run: Run, ended_job: JobRecord) -> None:
    done = run("stop", "done", "--kill-after", "99999999999999d")
    assert done.code == 2
    assert "--kill-after" in done.err


def test_of_a_job_that_is_being_restored(run: Run, ended_job: JobRecord, state: Path) -> None:
    """It would run again in a moment."""
    with operation(Settings(state_dir=state), "restore", "done", {}) as op:
        refused = run("stop", "done", "--json")
        assert (refused.code, refused.json["code"]) == (3, "job-is-restored")
        assert op.id in refused.json["fix"]
    assert run("stop", "done").code == 0
