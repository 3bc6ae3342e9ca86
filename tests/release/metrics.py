"""Prints every metric that the policy runner of this interpreter can export, in Prometheus' format.

The scenario `failures` has those of a real runner. Others need a faulty switch, an RDMA port or a silent
witness, so here the runner's sources of figures are mocks that have something of every kind.
"""

from __future__ import annotations

from unittest.mock import MagicMock

from prometheus_client import generate_latest

from cw_snapshot.coordinator.policy.jobs.state import JobStats, PolicyJobState
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics


def exported() -> str:
    supervisor = MagicMock(job="job", ticks=0, lost=[], witness_margin=1)
    supervisor.rules = MagicMock(policy="p", recover=MagicMock(tries=1), migrate=MagicMock(per_hour=1))
    supervisor.state = MagicMock(counts={}, tries=0)
    supervisor.obstacles = [MagicMock(action="recover", code="code")]
    supervisor.issues = [MagicMock(node="n1", sign="drain", fatal=False)]
    supervisor.rails = [
        MagicMock(node="n1", nic="mlx5_0", lanes_up=1, away=0, switches=0, sent=0, received=0)
    ]
    election = MagicMock(status=MagicMock(leader="host"))
    fault = MagicMock(link=MagicMock(source="leaf1", target="spine1", port="1"), symptom="loss")
    fabric = MagicMock(newest=MagicMock(verdict=MagicMock(faults=[fault])))
    metrics = PolicyMetrics(
        supervisors=[supervisor], expiries=lambda: {("node", "n1"): 0.0}, election=election, fabric=fabric
    )
    metrics.update({"job": PolicyJobState(stats=JobStats(phases={"pause": 0.0}))}, {"job"})
    return generate_latest(metrics).decode()


if __name__ == "__main__":
    print(exported())
