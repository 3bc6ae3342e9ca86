"""The coordinator's ends of one operation: a stream to each node, one inbox for all."""

from __future__ import annotations

import asyncio
import json
import queue
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import grpc

from cw_snapshot.coordinator.cluster.agents import AgentClient
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.transport import (
    BytesDone,
    Facts,
    InboxMessage,
    RoundReport,
    StreamEnded,
    Transport,
)
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.protocol.wire.broker import answer_claim
from cw_snapshot.coordinator.protocol.wire.event_loop import event_loop, wait_for
from cw_snapshot.coordinator.protocol.wire.node_requests import answer_of
from cw_snapshot.errors import CwError, InternalError
from cw_snapshot.storage.interfaces import ChunkBroker


class AgentTransport(Transport):
    """Streams to an operation's nodes, one per tree, by member name. Chunk claims are answered on arrival."""

    def __init__(
        self, clients: Mapping[str, AgentClient], begins: Mapping[str, wire.Begin], broker: ChunkBroker
    ) -> None:
        self.inbox: queue.Queue[InboxMessage] = queue.Queue()
        self.epoch = next(iter(begins.values())).epoch
        self._broker = broker
        self._outboxes: dict[str, asyncio.Queue[wire.ToNode | None]] = {m: asyncio.Queue() for m in clients}
        self._tasks: set[asyncio.Task[None]] = set()
        self._briefs: Mapping[str, Facts] = {}
        wait_for(self._start(clients, begins))

    def attach_inputs(self, facts: Mapping[str, Facts]) -> None:
        """Give these members facts along with the next phase."""
        self._briefs = facts

    def send_phase(self, phase: Phase) -> None:
        """Send a phase to every node."""

        def command(text: str) -> wire.ToNode:
            return wire.ToNode(command=wire.Command(epoch=self.epoch, phase=phase.value, json=text))

        briefs, self._briefs = self._briefs, {}
        self._send(command(""), {member: command(json.dumps(facts)) for member, facts in briefs.items()})

    def reply(self, replies: Mapping[str, Facts]) -> None:
        self._send(wire.ToNode(), {m: wire.ToNode(reply=json.dumps(facts)) for m, facts in replies.items()})

    def finish(self, *, durable: bool) -> None:
        """End the operation normally on every node."""
        self._send(wire.ToNode(finish=wire.Finish(durable=durable)))

    def close(self) -> None:
        """Stop sending. A node that has not finished undoes its part."""
        self._send(None)

    def _send(self, message: wire.ToNode | None, instead: Mapping[str, wire.ToNode] | None = None) -> None:
        event_loop().call_soon_threadsafe(self._put, message, instead or {})

    def _put(self, message: wire.ToNode | None, instead: Mapping[str, wire.ToNode]) -> None:
        for member, outbox in self._outboxes.items():
            outbox.put_nowait(instead.get(member, message))

    async def _start(self, clients: Mapping[str, AgentClient], begins: Mapping[str, wire.Begin]) -> None:
        for member, client in clients.items():
            call = service.operate(client.channel)(metadata=client.metadata)
            self._outboxes[member].put_nowait(wire.ToNode(begin=begins[member]))
            for work in (self._write_stream(call, member), self._read_stream(call, member, client)):
                self._tasks.add(asyncio.create_task(work))  # a loop has only weak references to its tasks

    async def _write_stream(self, call: Any, member: str) -> None:
        with suppress(grpc.RpcError, asyncio.InvalidStateError):  # the listener learns it too
            while (message := await self._outboxes[member].get()) is not None:
                await call.write(message)
            await call.done_writing()

    async def _read_stream(self, call: Any, member: str, client: AgentClient) -> None:
        error: CwError | None = None
        try:
            async for message in call:
                kind = message.WhichOneof("body")
                if kind == "vote":
                    self.inbox.put(InboxMessage(member, answer_of(message.vote, member)))
                elif kind == "progress":
                    done = BytesDone(message.progress.done_bytes, message.progress.total_bytes)
                    self.inbox.put(InboxMessage(member, done))
                elif kind == "question":
                    self.inbox.put(InboxMessage(member, RoundReport(json.loads(message.question))))
                elif kind == "claim":
                    claims = answer_claim(self._broker, message.claim)
                    self._outboxes[member].put_nowait(wire.ToNode(claims=claims))
        except grpc.RpcError as failure:
            error = client.error_of(failure)
        except ValueError as unreadable:
            error = InternalError(what=f"{member} sent a vote that can't be read: {unreadable}")
        self.inbox.put(InboxMessage(member, StreamEnded(error)))
