"""The gRPC service of `relay.proto`, and the limits that both of its sides keep."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import grpc

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import FromRelay, ToRelay

PATIENCE = timedelta(seconds=2)
"""How long a relay may take to answer a challenge, or to begin a call. Then it is bypassed."""
HOLD = timedelta(seconds=0.5)
"""The longest that a relay keeps an answer while it waits for the others. It is below `deadlines.NETWORK`, so
that answers which keep arriving keep their phase open.
"""
IDLE = timedelta(minutes=1)
"""How long a coordinator keeps a relay, and so the relay's connections, without a call."""
BATCH_BYTES = 4 << 20
"""A batch gets no further message that would make it larger. So it stays below gRPC's limit."""
_SERVICE = f"cw_snapshot.{this_build().version}.Relay"
"""An agent of another version refuses to relay, and is bypassed."""


def handler(
    forward: Callable[[Iterator[ToRelay], grpc.ServicerContext], Iterator[FromRelay]],
) -> grpc.GenericRpcHandler:
    method: grpc.RpcMethodHandler[Any, Any] = grpc.stream_stream_rpc_method_handler(
        forward, request_deserializer=ToRelay.FromString, response_serializer=FromRelay.SerializeToString
    )
    return grpc.method_handlers_generic_handler(_SERVICE, {"Forward": method})


def forward(channel: grpc.aio.Channel) -> Any:
    """Return a callable for the streaming method `Forward` on a channel."""
    return channel.stream_stream(
        f"/{_SERVICE}/Forward",
        request_serializer=ToRelay.SerializeToString,
        response_deserializer=FromRelay.FromString,
    )
