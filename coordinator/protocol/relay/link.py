"""The coordinator's connection to one relay. Use it on the event loop.

A *relay* is an agent that calls other agents for us (docs/internals/agents.md). The link is one gRPC stream,
`Forward`, with batches in both directions. It carries many calls, each under a *number*: unary ones
(`call_all`), and `Operate` streams, each of which is one participant's whole operation (`operate`).

The link opens once the relay has proven that it has a coordinator's key. It closes when it fails or is idle.

Invariant: each call ends exactly once, by the relay's report or by the loss of the relay.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

import grpc

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol.relay import proof, service
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import FromRelay, RelayedCall, RelayedEnd, ToRelay
from cw_snapshot.coordinator.protocol.tls import TlsFiles
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service as agent_service

_log = logging.getLogger(__name__)
_CHALLENGE_BYTES = 32
OnMessage = Callable[[Sequence[str], wire.FromNode], None]
"""Gets the names of the streams on which a message has arrived, so that equal votes are read only once."""


class RelayLink:
    """One `Forward` stream, which the constructor starts in a task. What is added in one turn of the event
    loop travels in one batch.

    :param ours: this coordinator's certificate, key and trusted authorities.
    :param who: the user for whom we call, as JSON for gRPC's metadata.
    """

    def __init__(self, node: str, address: str, ours: TlsFiles, who: str) -> None:
        self.node = node
        self.address = address
        self.ours = ours
        self.failure = ""
        """Why the relay has refused, or was lost."""
        self.lost_calls: set[int] = set()
        """The numbers of the calls that this failure has ended. They say nothing about their own nodes."""
        self.is_closed = False
        self._opened = asyncio.Event()
        """Set once the relay has proven itself, and also if it has failed to."""

        self._numbers = count()
        self._on_end: dict[int, Callable[[RelayedEnd], None]] = {}
        """The calls that are still open, by number, each with the callback for its end."""
        self._on_message: dict[int, tuple[OnMessage, str]] = {}
        """The callback and the name of each open `Operate` stream, by number."""

        self._unsent: deque[ToRelay] = deque()
        # The size of the last unsent batch, and the part of their first message that its calls share.
        self._last_batch_size = 0
        self._last_batch_shared = b""
        self._wake_writer = asyncio.Event()
        self._clock_offset = float("-inf")
        """The relay's clock is at least this many seconds ahead of ours."""
        self._task = asyncio.create_task(self._run(who))

    async def is_open(self) -> bool:
        """Wait until the relay has proven itself or failed to, and return whether it can be used."""
        await self._opened.wait()
        return not self.is_closed

    async def call_all(self, calls: Sequence[RelayedCall]) -> list[RelayedEnd]:
        """Make unary calls, and return how each has ended."""
        ends: dict[int, RelayedEnd] = {}
        complete = asyncio.Event()

        def record_end(end: RelayedEnd) -> None:
            ends[end.number] = end
            if len(ends) == len(calls):
                complete.set()

        numbers = [self._begin(call, record_end) for call in calls]
        longest_timeout = max(call.timeout_seconds for call in calls)
        with dropping(TimeoutError):
            limit = longest_timeout + (service.PATIENCE + service.HOLD).total_seconds()
            await asyncio.wait_for(complete.wait(), limit)
        timed_out = partial(RelayedEnd, code="DEADLINE_EXCEEDED", details="Deadline Exceeded")
        return [ends.get(number) or timed_out(number=number) for number in numbers]

    def operate(
        self,
        call: RelayedCall,
        shared: bytes,
        name: str,
        on_message: OnMessage,
        on_end: Callable[[RelayedEnd], None],
    ) -> RelayedStream:
        """Begin a call of `Operate`.

        :param shared: the part of the first message that many nodes have in common, as a serialized `ToNode`.
            It is sent once in a batch, and the relay adds it to each call's request.
        :param name: the name under which `on_message` is told of this stream.
        """
        number = self._begin(call, on_end, shared)
        self._on_message[number] = (on_message, name)
        return RelayedStream(self, number)

    def write(self, numbers: Iterable[int], message: wire.ToNode | None) -> None:
        """Send a message on these streams. None says that no more will follow."""
        still_open = [number for number in numbers if number in self._on_end]
        if not still_open:
            return
        if message is None:
            self._reserve_in_batch(size=0).closed.extend(still_open)
            return
        serialized = message.SerializeToString()
        self._reserve_in_batch(len(serialized)).messages.add(numbers=still_open, message=serialized)

    def cancel(self, number: int) -> None:
        if number in self._on_end:
            self._reserve_in_batch(size=0).cancelled.append(number)

    def _begin(self, call: RelayedCall, on_end: Callable[[RelayedEnd], None], shared: bytes = b"") -> int:
        """Add a call to the next batch, and return the number that identifies it on this link."""
        call.number = next(self._numbers)
        self._on_end[call.number] = on_end
        # A batch has only one shared part, so a call with another needs a new batch.
        if shared != self._last_batch_shared:
            self._last_batch_shared = shared
            self._begin_batch()
        batch = self._reserve_in_batch(len(call.request))
        if not batch.calls:
            batch.shared = shared
            # This deadline is on the relay's clock. The relay begins none of these calls after it.
            batch.begin_by = runtime.boottime() + self._clock_offset + service.PATIENCE.total_seconds()
        batch.calls.append(call)
        return call.number

    def _reserve_in_batch(self, size: int) -> ToRelay:
        """Reserve `size` bytes in the last unsent batch, or in a new one. Return that batch."""
        if not self._unsent or self._last_batch_size + size > service.BATCH_BYTES:
            self._begin_batch()
        self._last_batch_size += size
        return self._unsent[-1]

    def _begin_batch(self) -> None:
        self._unsent.append(ToRelay())
        self._last_batch_size = 0
        self._wake_writer.set()

    async def _run(self, who: str) -> None:
        channel = runtime.open_channel(
            self.address, self.ours.client, agent_service.client_options(self.node)
        )
        try:
            await self._use(service.forward(channel)(metadata=((agent_service.WHO, who),)))
        except grpc.RpcError as error:
            status: Any = error
            self.failure = status.details() or "no reason is given"
        except TimeoutError:
            self.failure = "Deadline Exceeded"
        except Exception as error:  # the calls must still end
            log_unexpected(error)
            self.failure = repr(error)
        self.is_closed = True
        self._opened.set()
        if self.failure:
            _log.info("node %s does not relay: %s", self.node, self.failure)
            self.lost_calls.update(self._on_end)
        for number in list(self._on_end):
            self._end(RelayedEnd(number=number, code="UNAVAILABLE", details=self.failure))
        await channel.close()

    async def _use(self, stream: Any) -> None:
        """Challenge the relay to prove its key, and then handle its batches until the stream ends."""
        challenge = runtime.token_bytes(_CHALLENGE_BYTES)
        self._reserve_in_batch(size=0).challenge = challenge
        writer_task = asyncio.create_task(self._write_until_idle(stream))
        try:
            batch = await asyncio.wait_for(stream.read(), service.PATIENCE.total_seconds())
            if batch is grpc.aio.EOF or not proof.is_proven(batch, challenge, self.ours):
                self.failure = "it has not shown a coordinator's key"
                return
            self._opened.set()
            while batch is not grpc.aio.EOF:
                self._receive(batch)
                batch = await stream.read()
        finally:
            writer_task.cancel()

    async def _write_until_idle(self, stream: Any) -> None:
        """Send batches as they come. Close the link once it has been idle and has no open call."""
        with dropping(grpc.RpcError, asyncio.InvalidStateError):  # the reader learns it too
            while self._unsent or self._on_end:
                while self._unsent:
                    await stream.write(self._unsent.popleft())
                self._wake_writer.clear()
                idle_timer = asyncio.get_running_loop().call_later(
                    service.IDLE.total_seconds(), self._wake_writer.set
                )
                await self._wake_writer.wait()
                idle_timer.cancel()
            self.is_closed = True
            await stream.done_writing()

    def _receive(self, batch: FromRelay) -> None:
        self._clock_offset = max(self._clock_offset, batch.clock - runtime.boottime())
        for relayed in batch.messages:
            message = wire.FromNode.FromString(relayed.message)
            senders: dict[OnMessage, list[str]] = defaultdict(list)
            for number in relayed.numbers:
                on_message, name = self._on_message[number]
                senders[on_message].append(name)
            for on_message, names in senders.items():
                on_message(names, message)
        for end in batch.ends:
            self._end(end)

    def _end(self, end: RelayedEnd) -> None:
        self._on_message.pop(end.number, None)
        on_end = self._on_end.pop(end.number)
        on_end(end)


@dataclass(frozen=True, slots=True)
class RelayedStream:
    """The sending side of a call of `Operate` through a relay."""

    link: RelayLink
    number: int

    def put_nowait(self, message: wire.ToNode | None) -> None:
        self.link.write([self.number], message)

    def cancel(self) -> None:
        self.link.cancel(self.number)
