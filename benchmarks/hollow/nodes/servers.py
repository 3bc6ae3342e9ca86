"""Lets agents share a gRPC server. Each server wakes five times a second, and thousands would fill a core."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import grpc
from grpc import server as new_server

from benchmarks.hollow.nodes.node import HollowNode, act_as, this_node
from benchmarks.hollow.nodes.patching import nothing
from benchmarks.hollow.scenario import node_address

_KINDS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
_Services = Sequence[grpc.GenericRpcHandler]


def _method_in(services: _Services, details: grpc.HandlerCallDetails) -> Any:
    return next(filter(None, (service.service(details) for service in services)), None)


class SharedServer(grpc.GenericRpcHandler):
    """Each agent has its own address, certificate, connections and handlers."""

    server: grpc.Server

    def __init__(self) -> None:
        self._agents: dict[str, tuple[HollowNode, _Services]] = {}

    def add_agent(self, pool: Any, handlers: _Services, options: Any) -> SimpleNamespace:
        """Stands in for `grpc.server`. Start `server` once all agents have been added."""
        if not self._agents:
            self.server = new_server(pool, handlers=[self], options=options)
        self._agents[node_address(this_node().number)] = (this_node(), handlers)
        return SimpleNamespace(add_secure_port=self.server.add_secure_port, start=nothing)

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        _, any_services = next(iter(self._agents.values()))
        sample = _method_in(any_services, handler_call_details)
        if sample is None:
            return None
        kind = next(kind for kind in _KINDS if getattr(sample, kind))

        def serve(request: Any, context: grpc.ServicerContext) -> Any:
            # gRPC does not tell which address was dialled. Over a `local` route, it is also the source.
            _, *address = context.peer().split(":")
            if not address:
                context.abort(grpc.StatusCode.CANCELLED, "the caller has gone")
            node, services = self._agents[address[0]]
            act_as(node)
            method = getattr(_method_in(services, handler_call_details), kind)
            name = node.traffic.count_call(handler_call_details.method, request, context.peer())
            return node.traffic.counted(name, method(node.traffic.counted(name, request), context))

        return sample._replace(**{kind: serve})
