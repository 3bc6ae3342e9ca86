"""Counts the calls, connections and bytes that one agent's gRPC server gets."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any

from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire


class TrafficCounter:
    """Counts `connections`, and `calls NAME` and `bytes NAME` for each method, topic or kind of message.

    Bytes are those of the messages in both directions, without the headers of HTTP/2 and TLS.
    """

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._peers: set[str] = set()
        self._lock = threading.Lock()

    def pop_counts(self) -> Counter[str]:
        with self._lock:
            counts = self._counts
            self._counts = Counter()
        return counts

    def count_call(self, path: str, request: Any, peer: str) -> str:
        """Count a call, and return its NAME."""
        method = path.rpartition("/")[2]
        name = f"{method} {request.topic}" if isinstance(request, wire.Question) else method
        with self._lock:
            self._counts[f"calls {name}"] += 1
            self._counts["connections"] += peer not in self._peers
            self._peers.add(peer)
        return name

    def counted(self, name: str, message: Any) -> Any:
        """Return a message or a stream of them, and count what passes."""
        if isinstance(message, Iterator):
            return (self.counted(name, part) for part in message)
        if isinstance(message, wire.ToNode | wire.FromNode):
            body = message.WhichOneof("body")
            name = f"{body} {getattr(getattr(message, body), 'phase', '')}".strip()
        addresses = len(message.begin.restore.job_addresses) if isinstance(message, wire.ToNode) else 0
        with self._lock:
            self._counts[f"bytes {name}"] += message.ByteSize() - addresses
            self._counts["bytes addresses"] += addresses
        return message
