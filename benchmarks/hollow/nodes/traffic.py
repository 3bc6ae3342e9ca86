"""Counts the calls, connections and bytes that one agent's gRPC server gets."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import grpc

from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire

_KINDS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")


class TrafficCounter(grpc.ServerInterceptor):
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

    def intercept_service(self, continuation: Callable[[Any], Any], handler_call_details: Any) -> Any:
        handler = continuation(handler_call_details)
        if handler is None:
            return None
        kind = next(kind for kind in _KINDS if getattr(handler, kind))

        def serve(request: Any, context: grpc.ServicerContext) -> Any:
            method = handler_call_details.method.rpartition("/")[2]
            name = f"{method} {request.topic}" if isinstance(request, wire.Question) else method
            with self._lock:
                self._counts[f"calls {name}"] += 1
                self._counts["connections"] += context.peer() not in self._peers
                self._peers.add(context.peer())
            return self._counted(name, getattr(handler, kind)(self._counted(name, request), context))

        return handler._replace(**{kind: serve})

    def _counted(self, name: str, message: Any) -> Any:
        """Return a message or a stream of them, and count what passes."""
        if isinstance(message, Iterator):
            return (self._counted(name, part) for part in message)
        if isinstance(message, wire.ToNode | wire.FromNode):
            body = message.WhichOneof("body")
            name = f"{body} {getattr(getattr(message, body), 'phase', '')}".strip()
        addresses = len(message.begin.restore.job_addresses) if isinstance(message, wire.ToNode) else 0
        with self._lock:
            self._counts[f"bytes {name}"] += message.ByteSize() - addresses
            self._counts["bytes addresses"] += addresses
        return message
