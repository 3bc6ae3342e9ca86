"""What a runner says while a job's witnesses die."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.diagnostics.witness_health import WitnessHealth
from cw_snapshot.coordinator.policy.healing.health_checker import Liveness
from cw_snapshot.coordinator.policy.metrics import _healing_samples
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from tests.support.coordinator.ward import Ward


class LeasedWard(Ward):
    """The job's witnesses are v to z."""

    expired = False

    def witness_health(self, _: ClusterJob) -> WitnessHealth:
        return WitnessHealth.of("vwxyz", set("vwxyz") - self.dead)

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
