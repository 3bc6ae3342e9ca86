"""What a take of a job on several nodes would find and cost, as each node sees it. Nothing is stopped."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any

from cw_snapshot.coordinator.lead.agent_links import NodeLinks
from cw_snapshot.coordinator.lead.cluster import AgentClient, Cluster, answers_of, ask_all
from cw_snapshot.coordinator.lead.cluster_findings import without_inner_connections
from cw_snapshot.coordinator.lead.cluster_take import ClusterTakeRequest, failure, newest_epoch
from cw_snapshot.coordinator.lead.conduct import Conductor
from cw_snapshot.coordinator.lead.placement import member_names
from cw_snapshot.coordinator.node.preflight import refusals_that_stand
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import PLAN_ONLY, Barrier, Outcome, Phase
from cw_snapshot.coordinator.protocol.epochs import Epochs
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.records.operations import new_name
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.signals import ignore_signals, interruptible
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.storage.broker import LocalBroker
from cw_snapshot.storage.index import ChunkIndex


@dataclass(slots=True)
class ClusterTakePlan:
    """What such a take would find."""

    job: str
    nodes: dict[str, dict[str, Any]] = field(default_factory=dict)
    """By node, or tree where one has several: what `take --plan` tells of a job on one node."""

    @property
    def pause_seconds(self) -> float:
        """All stand still until the slowest has its shadows."""
        return max(float(node["predicted"]["pause_seconds"]) for node in self.nodes.values())

    @property
    def durable_seconds(self) -> float:
        return max(float(node["predicted"]["durable_seconds"]) for node in self.nodes.values())

    def findings(self, member: str) -> list[Finding]:
        return [Finding.from_json(finding) for finding in self.nodes[member]["findings"]]

    def refused(self, *, force: bool) -> bool:
        """Whether the take would be refused."""
        return any(refusals_that_stand(self.findings(member), force=force) for member in self.nodes)

    def to_json(self) -> dict[str, Any]:
        more = {"pause_seconds": self.pause_seconds, "durable_seconds": self.durable_seconds}
        return {**asdict(self), **more}


def plan(request: ClusterTakeRequest, cluster: Cluster, settings: Settings) -> ClusterTakePlan:
    """Ask all nodes of a job.

    :raises CwError: one of them does not answer, or does not run its part.
    """
    job = request.job
    members = dict(zip(member_names(job.nodes), job.nodes, strict=True))
    with interruptible(), cluster.connect(job.nodes) as clients:
        facts = answers_of(ask_all({node: partial(c.describe, job.id) for node, c in clients.items()}))
        epoch = Epochs(settings.state_dir / "epochs.json").next(job.id, newest_epoch(facts.values()))
        operation = new_name("plan")
        begins = {
            member: wire.Begin(
                epoch=epoch,
                protocol=service.PLAN_PROTOCOL,
                operation=operation,
                job=job.id,
                repository=settings.repository or "",
                pause_limit_seconds=settings.max_pause.total_seconds(),
                take=wire.BeginTake(gpu=request.gpu, plan_only=True),
                tree=tree,
            )
            for tree, member in enumerate(members)
        }
        told = _ask(begins, {member: clients[node] for member, node in members.items()}, epoch)
    findings = without_inner_connections(
        {member: told[member]["findings"] for member in members}, job.former_addresses
    )
    return ClusterTakePlan(job.id, {m: {**told[m], "findings": findings[m]} for m in members})


def _ask(
    begins: Mapping[str, wire.Begin], clients: Mapping[str, AgentClient], epoch: int
) -> dict[str, dict[str, Any]]:
    """What each tree's node tells."""
    barrier = Barrier(epoch, begins, PLAN_ONLY)
    links = NodeLinks(clients, begins, LocalBroker(ChunkIndex(())))
    conductor = Conductor(barrier, links, {Phase.PLAN: deadlines.PLAN}, lambda *_: None)
    try:
        done = conductor.run()
        if barrier.outcome is Outcome.DONE:
            links.finish(durable=False)
    finally:
        ignore_signals()
        silent = conductor.settle(deadlines.GIVE_UP)
    if barrier.outcome is not Outcome.DONE:
        raise failure(barrier, done, silent)
    return done.facts[Phase.PLAN]
