"""What a node finds against a wrapped task."""

import subprocess

import pytest

from cw_snapshot.coordinator.policy.fleet.reasons import SLURM_TEXTS
from cw_snapshot.coordinator.slurm.node import obstacles


@pytest.mark.parametrize(
    ("variables", "is_batch", "code"),
    [({}, True, "old-plugin"), ({}, False, None), ({"SLURM_CW_SNAPSHOT_HOST": "n1"}, True, None)],
)
def test_a_script_needs_a_plugin_that_lets_it_start_steps_after_a_move(
    monkeypatch, variables, is_batch, code
):
    monkeypatch.setattr(obstacles, "hard_refusals", lambda _: [])
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["/bin/sh", "-c", "echo; read line"], env=variables, **pipes) as task:
        task.stdout.readline()
        reason = obstacles.of_wrapped(task.pid, task.pid, is_batch=is_batch)
    assert (reason and reason.code) == code
    assert code is None or code in SLURM_TEXTS
