"""The time from which a requeued script, or a new container, may have changed a job's files."""

from __future__ import annotations

import subprocess
import time

import pytest

from cw_snapshot.coordinator.host import restart_time


def test_a_container_counts_from_its_start_or_that_of_its_allocation():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        now = time.time()
        assert restart_time.of_container(process.pid, {}) == pytest.approx(now, abs=5)
        allocation = {"SLURM_JOB_ID": "7", "SLURM_JOB_START_TIME": "1000"}
        assert restart_time.of_container(process.pid, allocation) == 1000


def test_a_command_counts_from_its_allocation(monkeypatch):
    monkeypatch.setattr(restart_time, "_CONTAINER_MARKS", ())
    assert restart_time.of_command({}) is None
    assert restart_time.of_command({"SLURM_JOB_ID": "7", "SLURM_JOB_START_TIME": "1000"}) == 1000
    booted_at = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    assert restart_time.of_command({"SLURM_JOB_ID": "7"}) == pytest.approx(booted_at, abs=5)
