"""Run the preflight checks for a new job on all its nodes, before any of them starts a tree."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.cluster.agents import AgentCall, AgentClient
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all
from cw_snapshot.coordinator.node.jobs.start import StartRequest
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import StartAnswer, StartQuestion
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs import start_findings

if TYPE_CHECKING:
    from cw_snapshot.snapshot.findings import FindingJson


def findings(
    request: StartRequest, clients: Mapping[str, AgentClient], trees: Mapping[str, wire.StartRequest]
) -> list[FindingJson]:
    """Run the preflight checks for a job's start on all its nodes. Return their findings and those that this
    command has made, in the form that the job's record keeps.

    :param trees: what each node is about to start.
    :raises StartRefusedError: there are findings, and the request asks to refuse a start with any.
    :raises CwError: a node does not answer, or its own settings refuse the start.
    """

    def call(node: str) -> AgentCall[StartAnswer]:
        question: StartQuestion = {
            "job": request.job,
            "gpu": request.gpu,
            "environment": dict(trees[node].environment),
        }
        return clients[node].ask_call(topics.START, question, deadlines.PLAN)  # it may wait for the driver

    all_findings = list(request.findings)
    for node, answer in answers_of(ask_all({node: call(node) for node in trees}, only_reads=True)).items():
        all_findings += start_findings.from_record(answer["findings"], node)
    return start_findings.to_record(request.job, all_findings, strict=request.strict)
