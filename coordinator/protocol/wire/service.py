"""The gRPC service of `agent.proto`: method names and message types, for both sides.

Written by hand: code that grpcio's generator makes is bound to one version of grpcio.

Invariant: an agent does nothing for a caller of another version. The name of the service holds the version,
so a call to any other release finds no method there. Two things work across versions, under a name that
never changes: `Describe`, which tells the version and what runs on the node, and the questions to the
witnesses of leases. Their messages may only gain optional fields.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any, Protocol

import grpc

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire

OPERATION = "cw-operation"
"""The key in a gRPC call's metadata that has the id of the caller's operation, for the agent's log."""
WHO = "cw-who"
"""The key in a gRPC call's metadata whose JSON value names the user for whom the coordinator calls
the agent.
"""
VERSION = "cw-version"
"""The key in a gRPC call's metadata that has the caller's version."""
SERVICE = f"cw_snapshot.{this_build().version}.Agent"
SERVICE_OF_ALL_VERSIONS = "cw_snapshot.v1.Agent"
_LEASE_TOPICS = (topics.LEASE, topics.RENEWALS)
KEEPALIVE = (
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # Otherwise it takes 60 s to detect a hung peer whose kernel still acknowledges: the longer of the two
    # timeouts applies to a ping (grpc 1.85, measured).
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # By default a server hangs up on a client that pings through a silent phase of about 40 s.
    ("grpc.http2.min_ping_interval_without_data_ms", 100),
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.max_send_message_length", 64 << 20),
)
"""gRPC options that detect a vanished peer within 15 s while nothing is sent. Phases have their own, shorter
deadlines.
"""
QUICK_KEEPALIVE = (
    ("grpc.keepalive_time_ms", 500),
    ("grpc.keepalive_timeout_ms", 500),
    ("grpc.http2.ping_timeout_ms", 500),
)
"""gRPC options that replace some of `KEEPALIVE`, to detect a vanished peer within a second."""
WATCH_REPEAT = timedelta(seconds=10)
"""How often an agent repeats a tree's unchanged state on a call of `Watch`. That reveals an agent which
answers pings, but hangs on its state directory.
"""

_UNARY: dict[str, tuple[Any, Any]] = {
    "Describe": (wire.DescribeRequest, wire.NodeFacts),
    "Start": (wire.StartRequest, wire.JobFacts),
    "Job": (wire.JobQuery, wire.JobFacts),
    "Log": (wire.LogQuery, wire.LogBlock),
    "Links": (wire.JobQuery, wire.LinkFacts),
    "End": (wire.EndRequest, wire.JobFacts),
    "Settle": (wire.SettleRequest, wire.SettleFacts),
    "Answer": (wire.StandbyAnswer, wire.Nothing),
    "Notice": (wire.JobQuery, wire.Nothing),
    "Ask": (wire.Question, wire.Reply),
}
"""The types of the request and the reply of each method that is not a stream."""


def is_plan(begin: wire.Begin) -> bool:
    """Return whether the coordinator's first message of an operation asks only for a dry run (`--plan`)."""
    return begin.take.plan_only or begin.restore.plan_only or begin.move.plan_only


class Servicer(Protocol):
    """The gRPC methods that an agent implements."""

    def describe(self, request: wire.DescribeRequest) -> wire.NodeFacts: ...
    def start(self, request: wire.StartRequest) -> wire.JobFacts: ...
    def job(self, request: wire.JobQuery) -> wire.JobFacts: ...
    def watch(self, request: wire.JobQuery, context: grpc.ServicerContext) -> Iterator[wire.JobFacts]: ...
    def log(self, request: wire.LogQuery) -> wire.LogBlock: ...
    def links(self, request: wire.JobQuery) -> wire.LinkFacts: ...
    def end(self, request: wire.EndRequest) -> wire.JobFacts: ...
    def settle(self, request: wire.SettleRequest) -> wire.SettleFacts: ...
    def answer(self, request: wire.StandbyAnswer) -> wire.Nothing: ...
    def notice(self, request: wire.JobQuery) -> wire.Nothing: ...
    def ask(self, request: wire.Question) -> wire.Reply: ...
    def operate(
        self, messages: Iterator[wire.ToNode], context: grpc.ServicerContext
    ) -> Iterator[wire.FromNode]: ...


MethodWrapper = Callable[[Callable[[Any], Any]], Callable[[Any, grpc.ServicerContext], Any]]


def handlers(servicer: Servicer, guarded: MethodWrapper) -> list[grpc.GenericRpcHandler]:
    """Return the gRPC handlers that route calls to `servicer`.

    :param guarded: wraps each unary method, to check its caller and encode its errors. It must refuse the
        calls that :func:`may_call` does not allow.
    """
    methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        name: grpc.unary_unary_rpc_method_handler(
            guarded(getattr(servicer, name.lower())),
            request_deserializer=request.FromString,
            response_serializer=reply.SerializeToString,
        )
        for name, (request, reply) in _UNARY.items()
    }
    methods["Operate"] = grpc.stream_stream_rpc_method_handler(
        servicer.operate,
        request_deserializer=wire.ToNode.FromString,
        response_serializer=wire.FromNode.SerializeToString,
    )
    methods["Watch"] = grpc.unary_stream_rpc_method_handler(
        servicer.watch,
        request_deserializer=wire.JobQuery.FromString,
        response_serializer=wire.JobFacts.SerializeToString,
    )
    of_all_versions = {name: methods[name] for name in ("Describe", "Ask")}
    return [
        grpc.method_handlers_generic_handler(SERVICE, methods),
        grpc.method_handlers_generic_handler(SERVICE_OF_ALL_VERSIONS, of_all_versions),
    ]


def _is_about_lease(request: Any) -> bool:
    return isinstance(request, wire.Question) and request.topic in _LEASE_TOPICS


def service_for(request: Any) -> str:
    """Return the name of the service that gets this request."""
    crosses_versions = isinstance(request, wire.DescribeRequest) or _is_about_lease(request)
    return SERVICE_OF_ALL_VERSIONS if crosses_versions else SERVICE


def may_call(request: Any, callers_version: str | None) -> bool:
    """Return whether an agent answers a unary request from a caller of that version."""
    if callers_version == this_build().version or _is_about_lease(request):
        return True
    # A caller that states no version would not check ours, and would take the answer as leave to go on.
    return callers_version is not None and isinstance(request, wire.DescribeRequest)


def metadata(who: str, operation: str = "") -> tuple[tuple[str, str], ...]:
    """Return the metadata of a call. See `WHO` and `OPERATION`."""
    return ((WHO, who), (OPERATION, operation), (VERSION, this_build().version))


def is_unary(method: str) -> bool:
    return method in _UNARY


def parse_request(method: str, data: bytes) -> Any:
    request_type, _ = _UNARY[method]
    return request_type.FromString(data)


def parse_reply(method: str, data: bytes) -> Any:
    _, reply_type = _UNARY[method]
    return reply_type.FromString(data)


def client_options(node: str, replaced: Sequence[tuple[str, int]] = ()) -> list[tuple[str, Any]]:
    """Return gRPC's options for a channel to a node's agent."""
    options: dict[str, Any] = dict([*KEEPALIVE, *replaced])
    # https_proxy is set for traffic leaving the cluster; gRPC would send calls to agents there too.
    options["grpc.enable_http_proxy"] = 0
    # The certificate must be this node's, not just any from the same authority.
    options["grpc.ssl_target_name_override"] = node
    return list(options.items())


def call(channel: grpc.aio.Channel, name: str, service: str) -> Any:
    """Return a callable for the unary method `name` on a channel."""
    request, reply = _UNARY[name]
    return channel.unary_unary(
        f"/{service}/{name}",
        request_serializer=request.SerializeToString,
        response_deserializer=reply.FromString,
    )


def watch(channel: grpc.aio.Channel) -> Any:
    """Return a callable for the streaming method `Watch` on a channel."""
    return channel.unary_stream(
        f"/{SERVICE}/Watch",
        request_serializer=wire.JobQuery.SerializeToString,
        response_deserializer=wire.JobFacts.FromString,
    )


def operate(channel: grpc.aio.Channel) -> Any:
    """Return a callable for the streaming method `Operate` on a channel."""
    return channel.stream_stream(
        f"/{SERVICE}/Operate",
        request_serializer=wire.ToNode.SerializeToString,
        response_deserializer=wire.FromNode.FromString,
    )


async def write_stream(stream: Any, outbox: asyncio.Queue[wire.ToNode | None]) -> None:
    """Write the messages of `outbox` to a call of `Operate`, up to None."""
    with dropping(grpc.RpcError, asyncio.InvalidStateError):  # the reader learns it too
        message = await outbox.get()
        while message is not None:
            await stream.write(message)
            message = await outbox.get()
        await stream.done_writing()
