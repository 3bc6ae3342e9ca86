"""Lets many rounds of calls share one connection to each agent. A TLS handshake costs several calls' time.

Invariant: a connection that has failed is not handed out again. So a node that has come back is reached as
soon as it would be without this, and not after gRPC's back-off.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, fields
from functools import partial

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.host import runtime

_Dial = Callable[[], AbstractContextManager[dict[str, AgentClient]]]


@dataclass(slots=True)
class _Connection:
    client: AgentClient
    opened: ExitStack
    users: int = 0


class KeptConnections:
    """The connections of one command, or of one job's health checks. Several threads may use them."""

    def __init__(self) -> None:
        self._lock = runtime.new_lock()
        self._by_node: dict[str, _Connection] = {}
        self._is_closed = False

    def serving(self, cluster: Cluster) -> Cluster:
        """Return the cluster whose `connect` hands out these connections."""
        same = {part.name: getattr(cluster, part.name) for part in fields(Cluster)}
        return _KeepingCluster(**same, kept=self)

    @contextmanager
    def borrow(self, node: str, address: str, dial: _Dial) -> Iterator[AgentClient]:
        """Yield the client for a node. `dial` opens a new one, if no sound one is kept."""
        with self._lock:
            connection = self._by_node.get(node)
            if connection is None or connection.client.has_failed or connection.client.address != address:
                self._forget(node)
                opened = ExitStack()
                connection = _Connection(opened.enter_context(dial())[node], opened)
            if not self._is_closed:  # a thread may outlive its command
                self._by_node[node] = connection
            connection.users += 1
        try:
            yield connection.client
        finally:
            with self._lock:
                connection.users -= 1
                if not connection.users and self._by_node.get(node) is not connection:
                    connection.opened.close()

    def close(self) -> None:
        """Close all connections, which cancels their calls. Those in use are closed by their last user."""
        with self._lock:
            self._is_closed = True
            for node in list(self._by_node):
                self._forget(node)

    def _forget(self, node: str) -> None:
        connection = self._by_node.pop(node, None)
        if connection and not connection.users:
            connection.opened.close()


@dataclass(frozen=True)
class _KeepingCluster(Cluster):
    kept: KeptConnections = field(kw_only=True)

    @contextmanager
    def connect(
        self, nodes: Sequence[str], options: Sequence[tuple[str, int]] = ()
    ) -> Iterator[dict[str, AgentClient]]:
        clients = {}
        with ExitStack() as borrowed:
            for node in dict.fromkeys(nodes):
                dial = partial(super().connect, [node], options)
                if options or node in self.unreachable:  # such a client suits only this caller
                    clients.update(borrowed.enter_context(dial()))
                else:
                    clients[node] = borrowed.enter_context(self.kept.borrow(node, self.address(node), dial))
            yield clients

    def with_own_connections(self) -> Cluster:
        return Cluster(**{part.name: getattr(self, part.name) for part in fields(Cluster)})
