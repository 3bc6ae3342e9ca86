"""The relay: an agent makes a coordinator's calls to other agents, and returns their answers in batches.

The coordinator has one gRPC stream to the relay, `Forward`, and gives each call in it a *number*. A call is
either unary, or an `Operate` stream, which carries one participant's whole operation. On that stream a node
sends its *vote* (yes or no) after each phase, progress, and questions. `_Forwarder` makes the calls, and
`_AnswerBatcher` collects what comes back. See docs/internals/agents.md#relays.

Invariants: a relay decides nothing, and changes no message. It keeps the order within each stream. When it
loses its coordinator, it cancels all calls, so that the nodes act as if they had lost it themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import grpc

from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol.relay import proof, service
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import FromRelay, RelayedCall, RelayedEnd, ToRelay
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service as agent_service
from cw_snapshot.errors import UsageError

_NEED_AN_ANSWER = ("command", "reply", "finish")
"""The kinds of `ToNode` that a node answers, by a vote, a question or the end of its stream."""


def forward(settings: Settings, batches: Iterator[ToRelay]) -> Iterator[FromRelay]:
    """Serve one call of `Forward`, whose caller has been authenticated.

    :raises CwError: this node has no coordinator's key.
    """
    first_batch = next(batches, None)
    if first_batch is None:
        return
    if settings.cluster is None:
        raise UsageError(what="this agent can't relay, since its settings name no cluster file")
    cluster_file = ClusterFile.load(settings.cluster)
    identity = TlsIdentity(cluster_file.authority, cluster_file.certificate, cluster_file.key)
    answers: runtime.Queue[FromRelay | None] = runtime.new_queue()
    # The first batch only challenges us to prove that we have a coordinator's key.
    answers.put(proof.prove(identity.current(), first_batch.challenge))
    forwarder = _Forwarder(identity.client(), _AnswerBatcher(answers.put))

    def read_batches() -> None:
        try:
            with dropping(grpc.RpcError):
                for batch in batches:
                    runtime.event_loop().call_soon_threadsafe(forwarder.handle, batch)
        finally:
            answers.put(None)
            runtime.wait_for(forwarder.close())

    runtime.start_thread(read_batches, name="relay")
    for answer in iter(answers.get, None):
        # The coordinator needs our time, since it gives the deadline `begin_by` on our clock.
        answer.clock = runtime.boottime()
        yield answer


class _AnswerBatcher:
    """Keeps the nodes' answers until a round is complete, since each batch costs the coordinator as much as
    many answers in it. A round is the calls that one batch of the coordinator's has asked for an answer.
    """

    def __init__(self, send: Callable[[FromRelay], object]) -> None:
        self._send = send
        self._batch = FromRelay()
        self._size = 0
        self._timer: asyncio.TimerHandle | None = None
        """Sends the batch even if its round stays incomplete. It runs whenever the batch is not empty."""
        self._round_of: dict[int, set[int]] = {}
        """For each call that owes an answer, all calls of its round that still do."""

    def begin_round(self, numbers: set[int]) -> None:
        # All calls of the round share this one set, from which `_note_answer` removes each in turn.
        self._round_of.update(dict.fromkeys(numbers, numbers))

    def add_message(self, number: int, message: wire.FromNode) -> None:
        serialized = message.SerializeToString()
        self._reserve_room(len(serialized))
        messages = self._batch.messages
        # Equal messages in a row, such as the same vote from many nodes, are sent once.
        if messages and messages[-1].message == serialized:
            messages[-1].numbers.append(number)
        else:
            messages.add(numbers=[number], message=serialized)
        if message.vote.yes or message.HasField("question"):
            self._note_answer(number)
        elif not message.HasField("progress"):
            # Anything else is urgent: a no ends the pause, and a node waits for the reply to the other kinds.
            self._flush()

    def add_end(self, end: RelayedEnd) -> None:
        self._reserve_room(len(end.reply))
        self._batch.ends.append(end)
        self._note_answer(end.number)
        has_failed = bool(end.code)
        if has_failed:
            self._flush()

    def _reserve_room(self, size: int) -> None:
        """Make room for `size` more bytes in the batch, and make sure that it is sent in time."""
        if self._size + size > service.BATCH_BYTES:
            self._flush()
        self._size += size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(service.HOLD.total_seconds(), self._flush)

    def _note_answer(self, number: int) -> None:
        unanswered_calls = self._round_of.pop(number, set())
        unanswered_calls.discard(number)
        if not unanswered_calls:
            self._flush()

    def _flush(self) -> None:
        if self._timer is None:  # the batch is empty
            return
        self._timer.cancel()
        self._send(self._batch)
        self._timer = None
        self._batch = FromRelay()
        self._size = 0


class _Forwarder:
    """The calls and connections that a relay has for one coordinator. Use it on the event loop."""

    def __init__(self, credentials: grpc.ChannelCredentials, answers: _AnswerBatcher) -> None:
        self._credentials = credentials
        self._answers = answers
        self._channels: dict[tuple[str, str], grpc.aio.Channel] = {}
        self._tasks: dict[int, asyncio.Task[RelayedEnd]] = {}
        self._outboxes: dict[int, asyncio.Queue[wire.ToNode | None]] = {}
        """For each `Operate` stream, the messages yet to be sent to its node. None ends the stream."""

    def handle(self, batch: ToRelay) -> None:
        """Carry out a batch from the coordinator: new calls, messages, ends of streams and cancellations."""
        calls_to_answer = set()
        for call in batch.calls:
            if call.method == "Operate":
                outbox: asyncio.Queue[wire.ToNode | None] = asyncio.Queue()
                # Protobuf merges concatenated messages, so this adds the part that all calls of the batch
                # share.
                outbox.put_nowait(wire.ToNode.FromString(call.request + batch.shared))
                self._outboxes[call.number] = outbox
                self._start(call.number, self._operate(call, outbox))
            else:
                calls_to_answer.add(call.number)
                self._start(call.number, self._call(call, batch.begin_by))
        for relayed in batch.messages:
            message = wire.ToNode.FromString(relayed.message)
            numbers = [number for number in relayed.numbers if number in self._outboxes]
            for number in numbers:
                self._outboxes[number].put_nowait(message)
            if message.WhichOneof("body") in _NEED_AN_ANSWER:
                calls_to_answer.update(numbers)
        for number in self._outboxes.keys() & batch.closed:
            self._outboxes[number].put_nowait(None)
            calls_to_answer.add(number)
        self._answers.begin_round(calls_to_answer)
        for number in self._tasks.keys() & batch.cancelled:
            self._tasks[number].cancel()

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*(channel.close() for channel in self._channels.values()))

    def _start(self, number: int, work: Coroutine[Any, Any, RelayedEnd]) -> None:
        def report(task: asyncio.Task[RelayedEnd]) -> None:
            del self._tasks[number]
            self._outboxes.pop(number, None)
            end = _end_of(task)
            end.number = number
            self._answers.add_end(end)

        self._tasks[number] = asyncio.create_task(work)
        self._tasks[number].add_done_callback(report)

    def _channel(self, call: RelayedCall) -> grpc.aio.Channel:
        key = (call.node, call.address)
        if key not in self._channels:
            options = agent_service.client_options(call.node)
            self._channels[key] = runtime.open_channel(call.address, self._credentials, options)
        return self._channels[key]

    async def _call(self, call: RelayedCall, begin_by: float) -> RelayedEnd:
        channel = self._channel(call)
        # Connect first: the coordinator may repeat any call that is known not to have begun.
        may_begin = agent_service.is_unary(call.method) and await _connect_by(channel, begin_by)
        if not may_begin:
            return RelayedEnd(code="UNAVAILABLE", details="no connection in time", not_begun=True)
        request = agent_service.parse_request(call.method, call.request)
        method = agent_service.call(channel, call.method, agent_service.service_for(request))
        reply = await method(request, timeout=call.timeout_seconds, metadata=_metadata(call))
        return RelayedEnd(reply=reply.SerializeToString())

    async def _operate(self, call: RelayedCall, outbox: asyncio.Queue[wire.ToNode | None]) -> RelayedEnd:
        stream = agent_service.operate(self._channel(call))(metadata=_metadata(call))
        writer_task = asyncio.create_task(agent_service.write_stream(stream, outbox))
        try:
            async for message in stream:
                self._answers.add_message(call.number, message)
        finally:
            writer_task.cancel()
            stream.cancel()
        return RelayedEnd()


def _end_of(task: asyncio.Task[RelayedEnd]) -> RelayedEnd:
    if task.cancelled():
        return RelayedEnd(code="CANCELLED", details="Cancelled")
    error = task.exception()
    if error is None:
        return task.result()
    if isinstance(error, grpc.RpcError):
        status: Any = error
        return RelayedEnd(code=status.code().name, details=status.details())
    log_unexpected(error)
    return RelayedEnd(code="INTERNAL", details=repr(error))


async def _connect_by(channel: grpc.aio.Channel, deadline: float) -> bool:
    """Wait for a connection. After the deadline none counts: a relay that has stalled must not make a call
    that the coordinator has long since made itself.
    """
    while runtime.boottime() < deadline:
        state = channel.get_state(try_to_connect=True)
        if state not in (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING):
            return state is grpc.ChannelConnectivity.READY
        with dropping(TimeoutError):
            await asyncio.wait_for(channel.wait_for_state_change(state), deadline - runtime.boottime())
    return False


def _metadata(call: RelayedCall) -> tuple[tuple[str, str], ...]:
    return agent_service.metadata(call.who, call.operation)
