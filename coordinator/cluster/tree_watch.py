"""Noticing that a tree of a job has ended or its node is silent, without polling the agents.

Each tree has one open call, `Watch`, on which its agent sends the tree's state when that changes. gRPC pings
the connections in its native code, so a healthy node costs our Python one message for each
`service.WATCH_REPEAT`.

The agent looks at a tree four times a second. gRPC pings each connection twice a second, and waits half a
second for the answer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import ExitStack

import grpc

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster, NodeUnreachableError
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

_log = logging.getLogger(__name__)


class TreeWatch:
    """Watches whether the trees of a job stay in the states in which the caller has just seen them.

    Until the watch is `complete`, the caller must ask the agents itself: the first call to each may need
    several tries, as when thousands of connections open at once.

    :param states: the state of each tree, by its number.
    :param on_change: called once, on another thread, when `changed` is set.
    """

    def __init__(
        self,
        job: ClusterJob,
        cluster: Cluster,
        states: Mapping[int, wire.JobFacts],
        on_change: Callable[[], object],
    ) -> None:
        self._job = job
        self._on_change = on_change
        self._unconfirmed = set(range(len(job.nodes)))
        """The trees whose agents have not yet sent the expected state."""
        self.all_running = all(states[tree].state == wire.JobFacts.RUNNING for tree in self._unconfirmed)
        self.changed = False
        """Whether a tree's state has changed, or its agent has stopped answering or refuses."""
        self._open = ExitStack()
        self._clients = self._open.enter_context(cluster.connect(job.nodes, service.QUICK_KEEPALIVE))
        self._tasks: list[asyncio.Task[None]] = []
        runtime.wait_for(self._start(states))

    @property
    def complete(self) -> bool:
        """Whether every agent has answered, so that no change can go unnoticed."""
        return not self._unconfirmed

    def covers(self, job: ClusterJob) -> bool:
        """Return whether the watched trees are still those of this record of the job."""
        return (job.incarnation, job.nodes) == (self._job.incarnation, self._job.nodes)

    def close(self) -> None:
        runtime.wait_for(self._cancel())
        self._open.close()

    async def _start(self, states: Mapping[int, wire.JobFacts]) -> None:
        self._tasks = [
            asyncio.create_task(self._follow(self._clients[node], tree, states[tree]))
            for tree, node in enumerate(self._job.nodes)
        ]

    async def _cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _follow(self, client: AgentClient, tree: int, state: wire.JobFacts) -> None:
        """Watch one tree until its state changes or its agent is silent or refuses, and report that."""
        query = wire.JobQuery(job=self._job.id, tree=tree)
        patience = (service.WATCH_REPEAT + deadlines.SILENCE).total_seconds()
        while True:
            _log.debug("call Watch to %s", client.node)
            call = service.watch(client.channel)(query, metadata=client.metadata)
            try:
                while await asyncio.wait_for(call.read(), patience) == state:
                    self._unconfirmed.discard(tree)
                break  # the state has changed
            except (grpc.RpcError, TimeoutError) as error:
                if tree not in self._unconfirmed:
                    break  # the agent has answered before, and is now silent
                is_refused = isinstance(error, grpc.RpcError) and not isinstance(
                    client.error_of(error), NodeUnreachableError
                )
            # After a refusal too, or the caller's next watch would make a busy loop of it.
            await asyncio.sleep(deadlines.NETWORK.total_seconds())
            if is_refused:
                break
        if not self.changed:
            self.changed = True
            self._on_change()
