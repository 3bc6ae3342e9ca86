"""`migrate: {live_gpu: true}`: when a policy migrates a job on GPUs live, and what it does if that fails."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.policy.config.parser import PolicyFileError
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from tests.support.coordinator.ward import Ward, rules_with

LIVE = "gpu: true, max_pause: 2s, migrate: {on: [nic], live_gpu: true}"
RESTART = "gpu: true, migrate: {on: [nic]}"


class GpuWard(Ward):
    snapshot = True

    def has_snapshot(self, _: ClusterJob) -> bool:
        return self.snapshot

    def mark_unfinished(self, job: ClusterJob) -> None:
        self.job = replace(job, leaving=job.nodes[:1])

    def liveness(self, job: ClusterJob) -> Liveness:
        return Liveness(lost=job.leaving) if job.leaving else super().liveness(job)


def migration(folder: Path, fields: str, result: str = "ok", *, snapshot: bool = True) -> GpuWard:
    ward = GpuWard(folder, fields)
    ward.wait()
    ward.sick, ward.result, ward.snapshot = {"b"}, result, snapshot
    ward.wait()
    ward.sick = set()
    return ward


@pytest.mark.parametrize(
    ("fields", "snapshot", "end"),
    [
        (RESTART, True, ""),
        (LIVE, False, ""),
        (LIVE, True, "--live-gpu --max-pause 600.000000"),
        (LIVE.replace("}", ", gpu_max_pause: 2m}"), True, "--live-gpu --max-pause 120.000000"),
    ],
)
def test_only_if_asked_and_with_a_snapshot(tmp_path: Path, fields: str, snapshot: bool, end: str) -> None:
    [(_, words)] = migration(tmp_path, fields, snapshot=snapshot).commands
    assert " ".join(words).endswith(f"--or-restart --json --gpu {end}".strip())


@pytest.mark.parametrize("result", ["moved-nccl-lost", "killed"])
@pytest.mark.parametrize(("fields", "commands"), [(LIVE, ["migrate", "recover"]), (RESTART, ["migrate"])])
def test_a_job_that_fails_in_it_is_recovered(
    tmp_path: Path, result: str, fields: str, commands: list[str]
) -> None:
    ward = migration(tmp_path, fields, result)
    ward.ended = ward.failed = True
    ward.wait(times=2)
    assert [words[0] for _, words in ward.commands] == commands


def test_a_later_failure_is_the_jobs_own(tmp_path: Path) -> None:
    ward = migration(tmp_path, LIVE)
    ward.wait()
    ward.ended = ward.failed = True
    ward.wait(times=3)
    assert len(ward.commands) == 1


@pytest.mark.parametrize(
    ("fields", "complaint"),
    [
        ("gpu: true, migrate: {on: [nic], gpu_max_pause: 1m}", "does nothing without"),
    ],
)
def test_mistakes_in_the_file(fields: str, complaint: str) -> None:
    with pytest.raises(PolicyFileError) as caught:
        rules_with(fields)
    assert complaint in caught.value.evidence[0]
