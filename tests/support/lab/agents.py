"""What `test_agents.py` shares with other tests."""

from __future__ import annotations

from cw_snapshot.coordinator.cluster.agents import AgentClient
from cw_snapshot.coordinator.operations.agent_transport import AgentTransport
from cw_snapshot.coordinator.protocol.transport import PhaseAnswer, StreamEnded
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.errors import CwError


def refused(agent: AgentClient, begin: wire.Begin) -> CwError:
    """Why a node takes no part in an operation."""
    links = AgentTransport({"n1": agent}, {"n1": begin})
    arrived = links.inbox.get(timeout=30)
    links.close()
    assert isinstance(arrived.what, PhaseAnswer | StreamEnded)
    assert arrived.what.error is not None
    return arrived.what.error
