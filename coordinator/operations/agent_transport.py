"""The coordinator's connections to participants on other nodes: one gRPC stream for each tree, and one queue
that collects the messages from all of them.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Mapping
from typing import Any

import grpc

from cw_snapshot.coordinator.cluster.agents import AgentClient
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.checks import BadMessageError, check
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.quiesce import QuiesceReply, QuiesceReport
from cw_snapshot.coordinator.protocol.transport import (
    BytesDone,
    InboxMessage,
    RoundReport,
    StreamEnded,
    Transport,
)
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.protocol.wire.node_requests import answer_of
from cw_snapshot.coordinator.protocol.wire.phase_types import check_result
from cw_snapshot.errors import CwError, InternalError
from cw_snapshot.legacy.coordinator_claims import answer_claim
from cw_snapshot.storage.interfaces import ChunkBroker

_log = logging.getLogger(__name__)


class AgentTransport(Transport):
    """The coordinator's gRPC streams to the participants of one operation, by participant name.

    :param broker: answers the claims of trees that have no group.
    """

    def __init__(
        self, clients: Mapping[str, AgentClient], begins: Mapping[str, wire.Begin], broker: ChunkBroker
    ) -> None:
        self.inbox: runtime.Queue[InboxMessage] = runtime.new_queue()
        self.epoch = next(iter(begins.values())).epoch
        self._broker = broker
        self._begins = begins
        self._outboxes: dict[str, asyncio.Queue[wire.ToNode | None]] = {m: asyncio.Queue() for m in clients}
        self._tasks: set[asyncio.Task[None]] = set()
        self._inputs: Mapping[str, JsonObject] = {}
        names = {begin.tree: name for name, begin in begins.items()}
        self._rest_of_group = {
            name: [names[tree] for tree in begin.take.group.trees[1:]] for name, begin in begins.items()
        }
        runtime.wait_for(self._start(clients, begins))

    def attach_inputs(self, inputs: Mapping[str, JsonObject]) -> None:
        """Keep a JSON message for each of these participants, to be sent along with the command for the next
        phase.
        """
        self._inputs = inputs

    def send_phase(self, phase: Phase) -> None:
        """Tell every participant to run a phase, and send along any input that was attached for it."""

        def command(text: str) -> wire.ToNode:
            return wire.ToNode(command=wire.Command(epoch=self.epoch, phase=phase.value, json=text))

        inputs, self._inputs = self._inputs, {}
        self._send(command(""), {name: command(json.dumps(one)) for name, one in inputs.items()})

    def reply(self, replies: Mapping[str, QuiesceReply]) -> None:
        self._send(wire.ToNode(), {m: wire.ToNode(reply=json.dumps(reply)) for m, reply in replies.items()})

    def others_advance(self) -> None:
        self._send(wire.ToNode(others_advance=wire.Nothing()))

    def finish(self, *, durable: bool) -> None:
        """End the operation normally on every node."""
        self._send(wire.ToNode(finish=wire.Finish(durable=durable)))

    def close(self) -> None:
        """Close the coordinator's sending side of all gRPC streams. A participant that has not finished the
        operation then undoes its part.
        """
        self._send(None)

    def _send(self, message: wire.ToNode | None, instead: Mapping[str, wire.ToNode] | None = None) -> None:
        runtime.event_loop().call_soon_threadsafe(self._put, message, instead or {})

    def _put(self, message: wire.ToNode | None, instead: Mapping[str, wire.ToNode]) -> None:
        for participant, outbox in self._outboxes.items():
            outbox.put_nowait(instead.get(participant, message))

    async def _start(self, clients: Mapping[str, AgentClient], begins: Mapping[str, wire.Begin]) -> None:
        for participant, client in clients.items():
            _log.debug("call Operate to %s", client.node)
            call = service.operate(client.channel)(metadata=client.metadata)
            self._outboxes[participant].put_nowait(wire.ToNode(begin=begins[participant]))
            for work in (self._write_stream(call, participant), self._read_stream(call, participant, client)):
                self._tasks.add(asyncio.create_task(work))  # a loop has only weak references to its tasks

    async def _write_stream(self, call: Any, participant: str) -> None:
        with dropping(grpc.RpcError, asyncio.InvalidStateError):  # the listener learns it too
            while (message := await self._outboxes[participant].get()) is not None:
                await call.write(message)
            await call.done_writing()

    async def _read_stream(self, call: Any, participant: str, client: AgentClient) -> None:
        error: CwError | None = None
        try:
            async for message in call:
                kind = message.WhichOneof("body")
                if kind == "vote":
                    answer = answer_of(message.vote, participant)
                    if answer.vote.yes:
                        check_result(self._begins[participant], answer.vote.phase, answer.result, participant)
                    self.inbox.put(InboxMessage(participant, answer))
                elif kind == "progress":
                    done = BytesDone(message.progress.done_bytes, message.progress.total_bytes)
                    self.inbox.put(InboxMessage(participant, done))
                elif kind == "question":
                    report = json.loads(message.question)
                    check(report, QuiesceReport, f"The report on the ranks of {participant}")
                    self.inbox.put(InboxMessage(participant, RoundReport(report)))
                elif kind == "claims_port":
                    for other in self._rest_of_group[participant]:
                        self._outboxes[other].put_nowait(wire.ToNode(claims_port=message.claims_port))
                elif kind == "claim":
                    claims = answer_claim(self._broker, message.claim)
                    self._outboxes[participant].put_nowait(wire.ToNode(claims=claims))
        except grpc.RpcError as failure:
            error = client.error_of(failure)
        except BadMessageError as refused:
            error = refused
        except ValueError as unreadable:
            error = InternalError(what=f"{participant} sent a vote that can't be read: {unreadable}")
        self.inbox.put(InboxMessage(participant, StreamEnded(error)))
