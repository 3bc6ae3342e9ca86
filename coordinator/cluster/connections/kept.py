"""Lets many rounds of calls share one connection to each agent. A TLS handshake costs several calls' time.

Invariant: a connection that has failed is not handed out again. So a node that has come back is reached as
soon as it would be without this, and not after gRPC's back-off.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster, close_all
from cw_snapshot.coordinator.host import runtime


class KeptConnections:
    """The connections of one command, or of one job's health checks. Several threads may use them."""

    def __init__(self) -> None:
        self._lock = runtime.new_lock()
        self._by_node: dict[str, AgentClient] = {}
        self._borrow_counts: Counter[AgentClient] = Counter()
        self._is_closed = False

    def serving(self, cluster: Cluster) -> Cluster:
        """Return the cluster whose `connect` hands out these connections."""
        cluster_fields = {part.name: getattr(cluster, part.name) for part in fields(Cluster)}
        return _KeepingCluster(**cluster_fields, kept=self)

    @contextmanager
    def borrow(self, cluster: Cluster, nodes: Sequence[str]) -> Iterator[dict[str, AgentClient]]:
        """Yield a client for each node: the kept one if it is sound, or else a new one."""
        with self._lock:
            nodes_to_dial = [node for node in nodes if not self._has_sound_client(cluster, node)]
            new_clients = cluster.new_clients(nodes_to_dial) if nodes_to_dial else {}
            clients = {node: new_clients.get(node) or self._by_node[node] for node in nodes}
            replaced = [self._by_node[node] for node in new_clients if node in self._by_node]
            if not self._is_closed:  # a thread may outlive its command
                # A client with a known error suits only this caller.
                self._by_node.update(
                    {node: client for node, client in new_clients.items() if not client.known_error}
                )
            self._borrow_counts.update(clients.values())
            self._close_unused(replaced)
        try:
            yield clients
        finally:
            with self._lock:
                self._borrow_counts.subtract(clients.values())
                self._close_unused(clients.values())

    def close(self) -> None:
        """Close all connections, which cancels their calls. Those in use are closed by their last user."""
        with self._lock:
            self._is_closed = True
            clients = list(self._by_node.values())
            self._by_node.clear()
            self._close_unused(clients)

    def _has_sound_client(self, cluster: Cluster, node: str) -> bool:
        client = self._by_node.get(node)
        if client is None or node in cluster.unreachable:
            return False
        return client.address == cluster.address(node) and not client.has_failed

    def _close_unused(self, clients: Iterable[AgentClient]) -> None:
        """Close those of the clients that nobody has borrowed and that are not kept for later calls."""
        unused = [
            client
            for client in clients
            if not self._borrow_counts[client] and self._by_node.get(client.node) is not client
        ]
        for client in unused:
            del self._borrow_counts[client]
        if unused:
            close_all(unused)


@dataclass(frozen=True)
class _KeepingCluster(Cluster):
    kept: KeptConnections = field(kw_only=True)

    @contextmanager
    def connect(
        self, nodes: Sequence[str], options: Sequence[tuple[str, int]] = ()
    ) -> Iterator[dict[str, AgentClient]]:
        # The kept connections have the usual gRPC options, so other options need new connections.
        connections = super().connect(nodes, options) if options else self.kept.borrow(self, nodes)
        with connections as clients:
            yield clients

    def with_own_connections(self) -> Cluster:
        return Cluster(**{part.name: getattr(self, part.name) for part in fields(Cluster)})
