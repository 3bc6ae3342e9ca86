"""What a runner says while a job's witnesses die."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.diagnostics.witness_health import WitnessHealth
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.policy.healing.witness_checks import BatchedWitnessCheck
from cw_snapshot.coordinator.policy.metrics import _healing_samples
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from tests.support.coordinator.ward import Ward


class LeasedWard(Ward):
    """The job's witnesses are v to z."""

    expired = False
    without_lease: tuple[str, ...] = ()

    def witness_health(self, jobs: Sequence[ClusterJob]) -> dict[str, WitnessHealth]:
        health = WitnessHealth.of("vwxyz", set("vwxyz") - self.dead)
        return {job.id: replace(health, without_lease=self.without_lease) for job in jobs}

    def send_missed_lease(self, _: ClusterJob) -> list[str]:
        admitted = list(self.without_lease)
        self.without_lease = ()
        return admitted

    def liveness(self, job: ClusterJob) -> Liveness:
        return Liveness(lost=job.nodes) if self.expired else Liveness(whole=True)

    def margin_without(self, dead: str) -> list[float]:
        self.dead = set(dead)
        self.wait(6)
        asyncio.run(self._parts[0].arm_lease())
        return [value for name, _, value in _healing_samples(self.supervisor) if name == "witness_margin"]


def test_it_warns_once_and_does_not_blame_the_jobs_nodes(tmp_path: Path) -> None:
    ward = LeasedWard(tmp_path, "on_node_loss: recover")
    assert ward.margin_without("v") == []
    ward.job = replace(ward.job, lease=30)
    assert (ward.margin_without("v"), ward.events()) == ([1], [])
    assert [ward.margin_without(dead) for dead in ("vw", "vw", "w", "vw")] == [[0], [0], [1], [0]]
    assert ward.events() == ["last-witnesses"] * 2
    assert (ward.margin_without("vwx"), ward.events()) == ([-1], ["no-majority"])
    ward.expired, ward.result = True, "busy"
    ward.wait(20)
    log = "\n".join(ward.log)
    assert "j: down: its lease ran out, through no fault of its own nodes: v, w, x of the witnesses" in log
    assert "lost its part" not in log


def test_a_witness_that_is_back_gets_the_lease_and_counts_only_then(tmp_path: Path) -> None:
    ward = LeasedWard(tmp_path, "on_node_loss: recover")  # the lease is not the policy's
    ward.job = replace(ward.job, lease=30)
    assert ward.margin_without("vw") == [0]
    ward.without_lease = ("v",)
    assert ward.margin_without("w") == [0]
    assert ward.log[-1] == "j: its lease was sent to the witnesses that had missed it: v"
    assert ward.margin_without("w") == [1]
    assert "would survive" in ward.log[-1]


def test_jobs_share_a_check_unless_it_is_old_or_from_before_a_recovery() -> None:
    check = BatchedWitnessCheck()
    jobs = [ClusterJob(name, 0, ["a"], [], "", lease=30) for name in "xyz"]
    asked = []

    async def ask(records: Sequence[ClusterJob]) -> dict[str, WitnessHealth]:
        asked.append("".join(job.id for job in records))
        return {job.id: WitnessHealth.of("uvw", "uvw") for job in records}

    async def checks_at(now: float, records: Sequence[ClusterJob], whole: bool = True) -> list[str]:
        asked.clear()
        for job in records:
            assert await check.health(job, ask, whole=whole, now=now, max_age=5)
        return asked

    async def follow() -> None:
        await checks_at(0, jobs)
        assert await checks_at(4, jobs) == []
        assert await checks_at(6, jobs) == ["xyz"]
        recovered = [replace(jobs[0], incarnation=1)]
        assert await checks_at(7, recovered, whole=False) == ["xyz"]
        assert await checks_at(8, recovered) == ["xyz"]
        assert await checks_at(100, recovered) == ["x"]

    asyncio.run(follow())
