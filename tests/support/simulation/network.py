"""The network between simulated machines: gRPC's calls and streams, and UDP.

It fails as the real one does. A machine that is down or cut off is silent, so that a call runs into its
deadline, and a stream into its keepalive. A machine whose agent has died refuses at once. A request that is
on its way is served even if its caller has died or given up.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import grpc

from cw_snapshot._certificates import COORDINATOR
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import ToRelay
from cw_snapshot.coordinator.protocol.wire.agent_pb2 import Question, ToNode
from tests.support.simulation.scheduler import Machine, Process, scheduler
from tests.support.simulation.threads import Queue

_RETRANSMIT = 0.4
_END = object()
"""Ends the messages of one direction of a stream."""


@dataclass
class Network:
    machines: dict[str, Machine] = field(default_factory=dict)
    """By address."""
    cuts: list[tuple[Machine, Machine | None]] = field(default_factory=list)
    """The pairs of machines that can't reach each other. None stands for all other machines."""
    delays: dict[Machine, float] = field(default_factory=dict)
    """Seconds that are added to whatever a machine sends or receives."""
    loses_replies: list[Process] = field(default_factory=list)
    """The processes whose next call is served, but fails."""
    servers: dict[Machine, GrpcServer] = field(default_factory=dict)
    udp_ports: dict[Machine, UdpSocket] = field(default_factory=dict)
    streams: list[_Stream] = field(default_factory=list)

    def machine_at(self, address: str) -> Machine:
        return self.machines[address.rpartition(":")[0]]

    def connects(self, first: Machine, second: Machine) -> bool:
        if not (first.up and second.up):
            return False
        if first is second or not self.cuts:
            return True
        return not any(
            cut in ((first, second), (second, first), (first, None), (second, None)) for cut in self.cuts
        )

    def latency(self, first: Machine, second: Machine) -> float:
        added = self.delays.get(first, 0) + self.delays.get(second, 0) if first is not second else 0
        return added + scheduler.random.uniform(0.0002, 0.002)

    def send_datagram(self, source: Machine, target: Machine, deliver: Callable[[], object]) -> None:
        if self.connects(source, target):
            scheduler.after(self.latency(source, target), deliver)

    def send_reliably(
        self, source: Machine, target: Machine, deliver: Callable[[], object], deadline: float
    ) -> None:
        if self.connects(source, target):
            scheduler.after(self.latency(source, target), deliver)
        elif source.up and scheduler.now < deadline:
            scheduler.after(_RETRANSMIT, lambda: self.send_reliably(source, target, deliver, deadline))

    def changed(self) -> None:
        """Let the streams notice that a fault has begun or ended."""
        for stream in list(self.streams):
            stream.advance()


network = Network()


def try_port(host: str, _port: int, seconds: float) -> None:
    target = network.machines[host]
    if not network.connects(scheduler.process.machine, target):
        scheduler.sleep(seconds)
        raise TimeoutError
    if target not in network.servers:
        raise ConnectionRefusedError


# -- gRPC -----------------------------------------------------------------------------------------


class CallError(grpc.RpcError):
    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(details)
        self.code = lambda: code
        self.details = lambda: details


def _unavailable(why: str) -> CallError:
    return CallError(grpc.StatusCode.UNAVAILABLE, why)


class _CallContext:
    def __init__(self, caller: Process, metadata: Sequence[tuple[str, str]]) -> None:
        self.peer = lambda: f"ipv4:{caller.machine.address}"
        self.invocation_metadata = lambda: metadata
        self.auth_context = lambda: {"x509_common_name": [COORDINATOR.encode()]}
        self.code = grpc.StatusCode.OK
        self.details = ""
        self.active = True

    def is_active(self) -> bool:
        return self.active

    def set_code(self, code: grpc.StatusCode) -> None:
        self.code = code

    def set_details(self, details: str) -> None:
        self.details = details

    def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise CallError(code, details)


class GrpcServer:
    """Takes the place of `grpc.server`."""

    def __init__(self, _pool: object, handlers: Sequence[grpc.GenericRpcHandler], **_: object) -> None:
        self.process = scheduler.process
        self.on_death: dict[Callable[[], object], None] = {}
        self._handlers = handlers

    def add_secure_port(self, *_: object) -> None:
        pass

    def start(self) -> None:
        network.servers[self.process.machine] = self
        self.process.at_exit.append(self._close)

    def _close(self) -> None:
        del network.servers[self.process.machine]
        for hang_up in list(self.on_death):
            hang_up()

    def handler(self, method: str) -> grpc.RpcMethodHandler:
        handlers = (handler.service(SimpleNamespace(method=method)) for handler in self._handlers)
        return next(filter(None, handlers))


class Channel:
    """Takes the place of a channel of `grpc.aio`."""

    def __init__(self, address: str, _credentials: object, options: Sequence[tuple[str, Any]]) -> None:
        self.caller = scheduler.process
        self.target = network.machine_at(address)
        self.loop = asyncio.get_running_loop()
        chosen = dict(options)
        self.keepalive = (chosen["grpc.keepalive_time_ms"] + chosen["grpc.keepalive_timeout_ms"]) / 1000
        self._has_connected = False
        self._streams: list[_Stream] = []
        self._replies: list[asyncio.Future[bytes]] = []

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """A connection that was once made seems sound, as a real one does until its keepalive."""
        if try_to_connect and not self._has_connected:
            if not network.connects(self.caller.machine, self.target):
                return grpc.ChannelConnectivity.CONNECTING
            if self.target not in network.servers:
                return grpc.ChannelConnectivity.TRANSIENT_FAILURE
            self._has_connected = True
        return grpc.ChannelConnectivity.READY

    async def wait_for_state_change(self, _: grpc.ChannelConnectivity) -> None:
        await asyncio.sleep(_RETRANSMIT)

    async def close(self) -> None:
        for stream in self._streams:
            stream.cancel()
        for reply in self._replies:
            reply.cancel()

    def unary_unary(self, method: str, request_serializer: Any, response_deserializer: Any) -> Any:
        async def call(request: Any, timeout: float, metadata: Sequence[tuple[str, str]]) -> Any:
            scheduler.call(f"{_name_of(method, request)} {self.target.name}")
            reply = self.loop.create_future()
            self._replies.append(reply)
            _UnaryCall(self, method, reply, timeout).send(request_serializer(request), metadata)
            try:
                return response_deserializer(await reply)
            finally:
                self._replies.remove(reply)

        return call

    def stream_stream(self, method: str, request_serializer: Any, response_deserializer: Any) -> Any:
        def call(metadata: Sequence[tuple[str, str]]) -> _Stream:
            self._streams.append(_Stream(self, method, metadata, response_deserializer))
            return self._streams[-1]

        return call

    def unary_stream(self, method: str, request_serializer: Any, response_deserializer: Any) -> Any:
        def call(request: Any, metadata: Sequence[tuple[str, str]]) -> _Stream:
            stream = self.stream_stream(method, request_serializer, response_deserializer)(metadata)
            stream.to_server.append(request_serializer(request))
            return stream

        return call


def _name_of(method: str, request: Any) -> str:
    """Return what faults and the timeline call a request, such as `End` or `lease fence`."""
    if not method.endswith("/Ask"):
        return method.rpartition("/")[2]
    changes = [key for key in json.loads(request.json) if key != "job"] if request.topic == "lease" else []
    return " ".join([request.topic, *changes[:1]])


def _names_in(message: ToNode | ToRelay) -> Iterator[str]:
    """Name a batch as its calls would be named, so that the same faults strike a command that uses relays."""
    if isinstance(message, ToNode):
        kind = message.WhichOneof("body")
        yield message.command.phase if kind == "command" else kind
        return
    for call in message.calls:
        question = Question.FromString(call.request) if call.method == "Ask" else None
        yield ("begin" if call.method == "Operate" else _name_of(f"/{call.method}", question)) + " through"
    for relayed in message.messages:
        yield from (f"{name} through" for name in _names_in(ToNode.FromString(relayed.message)))


class _UnaryCall:
    def __init__(self, channel: Channel, method: str, reply: asyncio.Future[bytes], timeout: float) -> None:
        self._channel = channel
        self._method = method
        self._reply = reply
        self._deadline = scheduler.now + timeout
        too_late = CallError(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
        scheduler.after(timeout, lambda: self._end(too_late))

    def send(self, request: bytes, metadata: Sequence[tuple[str, str]]) -> None:
        channel = self._channel
        context = _CallContext(channel.caller, metadata)
        network.send_reliably(
            channel.caller.machine, channel.target, lambda: self._arrive(request, context), self._deadline
        )

    def _arrive(self, request: bytes, context: _CallContext) -> None:
        server = network.servers.get(self._channel.target)
        if server is None:
            self._answer(_unavailable("Connection refused"))
            return
        server.on_death[self._hang_up] = None
        scheduler.start_thread(lambda: self._serve(server, request, context), server.process)

    def _serve(self, server: GrpcServer, request: bytes, context: _CallContext) -> None:
        handler = server.handler(self._method)
        try:
            reply = handler.unary_unary(handler.request_deserializer(request), context).SerializeToString()
        except CallError as error:
            reply = error
        scheduler.call("reply")
        del server.on_death[self._hang_up]
        if self._channel.caller in network.loses_replies:
            network.loses_replies.remove(self._channel.caller)
            self._hang_up()
        else:
            self._answer(reply)

    def _hang_up(self) -> None:
        self._answer(_unavailable("Socket closed"))

    def _answer(self, reply: bytes | CallError) -> None:
        channel = self._channel
        network.send_reliably(
            channel.target, channel.caller.machine, lambda: self._end(reply), self._deadline
        )

    def _end(self, reply: bytes | CallError) -> None:
        if self._reply.done():
            return
        (self._reply.set_exception if isinstance(reply, CallError) else self._reply.set_result)(reply)
        self._channel.loop._write_to_self()


class _Stream:
    """A streaming call, from both sides. Its messages wait, in order, while the network is cut."""

    def __init__(self, channel: Channel, method: str, metadata: Any, parse: Callable[[bytes], Any]) -> None:
        self.to_server: deque[Any] = deque()
        self._to_client: deque[Any] = deque()
        self._channel = channel
        self._method = method
        self._parse = parse
        self._context = _CallContext(channel.caller, metadata)
        self._server: GrpcServer | None = None
        self._at_server = Queue()
        self._at_client: asyncio.Queue[Any] = asyncio.Queue()
        self._silent_since: float | None = None
        network.streams.append(self)
        channel.caller.at_exit.append(self.cancel)
        self._advance_soon()

    # -- the client's side

    async def write(self, message: Any) -> None:
        for name in _names_in(message):
            scheduler.call(f"{name} {self._channel.target.name}")
        self.to_server.append(message.SerializeToString())
        self._advance_soon()

    async def done_writing(self) -> None:
        self.to_server.append(_END)
        self._advance_soon()

    async def read(self) -> Any:
        message = await self._at_client.get()
        if isinstance(message, BaseException):
            raise message
        return grpc.aio.EOF if message is _END else self._parse(message)

    async def __aiter__(self) -> Any:
        while True:
            message = await self.read()
            if message is grpc.aio.EOF:
                return
            yield message

    def cancel(self) -> None:
        if self in network.streams:
            self._tell_client(asyncio.CancelledError())
            self.to_server.append(CallError(grpc.StatusCode.CANCELLED, "Cancelled"))
            self._advance_soon()

    # -- the server's side

    def _requests(self, parse: Callable[[bytes], Any]) -> Iterator[Any]:
        for message in iter(self._at_server.get, _END):
            if isinstance(message, CallError):
                raise message
            yield parse(message)

    def _serve(self, server: GrpcServer) -> None:
        handler = server.handler(self._method)
        requests = self._requests(handler.request_deserializer)
        context = self._context
        try:
            if handler.request_streaming:
                replies = handler.stream_stream(requests, context)
            else:
                replies = handler.unary_stream(next(requests), context)
            for reply in replies:
                self._send_to_client(reply.SerializeToString())
        except CallError:
            return
        self._send_to_client(
            _END if context.code is grpc.StatusCode.OK else CallError(context.code, context.details)
        )

    def _send_to_client(self, message: Any) -> None:
        self._to_client.append(message)
        self._advance_soon()

    def _hang_up(self) -> None:
        self._send_to_client(_unavailable("Socket closed"))

    # -- the connection

    def _advance_soon(self) -> None:
        scheduler.after(network.latency(self._channel.caller.machine, self._channel.target), self.advance)

    def _is_passable(self) -> bool:
        caller = self._channel.caller
        server = self._server or network.servers.get(self._channel.target)
        is_stalled = (caller.alive and caller.stalled) or (server and server.process.stalled)
        return network.connects(caller.machine, self._channel.target) and not is_stalled

    def advance(self) -> None:
        if self not in network.streams:
            return
        if not self._is_passable():
            self._count_silence()
            return
        self._silent_since = None
        if self._server is None and not self._connect():
            return
        while self.to_server and not isinstance(self.to_server[0], CallError):
            self._at_server.put(self.to_server.popleft())
        while self._to_client and isinstance(self._to_client[0], bytes):
            self._tell_client(self._to_client.popleft())
        if self._to_client:
            self._close(self._to_client[0])
        elif self.to_server:
            self._close(self.to_server[0])

    def _connect(self) -> bool:
        server = network.servers.get(self._channel.target)
        if server is None:
            self._close(_unavailable("Connection refused"))
            return False
        self._server = server
        server.on_death[self._hang_up] = None
        scheduler.start_thread(lambda: self._serve(server), server.process)
        return True

    def _count_silence(self) -> None:
        if self._silent_since is None:
            self._silent_since = scheduler.now
            scheduler.after(self._channel.keepalive + 1e-6, self.advance)
        elif scheduler.now - self._silent_since >= self._channel.keepalive:
            self._close(_unavailable("ping timeout"))

    def _close(self, end: object) -> None:
        network.streams.remove(self)
        if self._server:
            del self._server.on_death[self._hang_up]
        self._context.active = False
        self._at_server.put(CallError(grpc.StatusCode.CANCELLED, "Cancelled"))
        self._tell_client(end)

    def _tell_client(self, message: object) -> None:
        self._at_client.put_nowait(message)
        self._channel.loop._write_to_self()


# -- UDP ------------------------------------------------------------------------------------------


class UdpSocket:
    """A machine has one port that can be bound: its agent's."""

    def __init__(self, machine: Machine, deliver: Callable[[tuple[bytes, UdpSocket]], object] | None = None):
        self.machine = machine
        self._inbox = Queue()
        self.deliver = deliver or self._inbox.put
        self._timeout: float | None = None

    def __enter__(self) -> UdpSocket:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def setsockopt(self, *_: object) -> None:
        pass

    def settimeout(self, seconds: float) -> None:
        self._timeout = seconds

    def bind(self, _: Machine) -> None:
        network.udp_ports[self.machine] = self
        scheduler.process.at_exit.append(lambda: network.udp_ports.pop(self.machine))

    def sendto(self, datagram: bytes, to: Machine | UdpSocket) -> None:
        target = network.udp_ports.get(to) if isinstance(to, Machine) else to
        if target:
            network.send_datagram(self.machine, target.machine, lambda: target.deliver((datagram, self)))

    def recvfrom(self, _size: int, flags: int = 0) -> tuple[bytes, UdpSocket]:
        if flags & socket.MSG_DONTWAIT and self._inbox.empty():
            raise BlockingIOError
        if not scheduler.wait_until(lambda: not self._inbox.empty(), self._inbox._waiters, self._timeout):
            raise TimeoutError
        return self._inbox.get()

    def recv(self, size: int) -> bytes:
        return self.recvfrom(size)[0]


def datagram_socket(address: str) -> tuple[UdpSocket, Machine]:
    return UdpSocket(scheduler.process.machine), network.machine_at(address)
