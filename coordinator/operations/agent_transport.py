"""The coordinator's connections to participants on other nodes: one gRPC stream for each tree, direct or
through a relay, and one queue that collects the messages from all of them.

Each stream starts with a `Begin`, which holds the participant's request. The coordinator then sends a command
for each phase, and the participant answers with a *vote*: yes with its result, or no with its error.

A *relay* is an agent that carries the streams of many nodes of a large job (docs/internals/agents.md). All
streams are served in the event loop's thread. The caller's thread reads `inbox`.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import grpc
import msgspec

from cw_snapshot.coordinator.cluster.agents import AgentClient, relays_for
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.checks import BadMessageError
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

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.relay.link import RelayedStream, RelayLink

_log = logging.getLogger(__name__)


class AgentTransport(Transport):
    """The coordinator's gRPC streams to the participants of one operation, by participant name.

    :param begins: the first message for each participant, which holds its request.
    :param shared: large fields that belong to every `Begin`. A relay gets them only once.
    """

    def __init__(
        self,
        clients: Mapping[str, AgentClient],
        begins: Mapping[str, wire.Begin],
        shared: wire.Begin | None = None,
    ) -> None:
        self.inbox: runtime.Queue[InboxMessage] = runtime.new_queue()
        any_begin = next(iter(begins.values()))
        self.epoch = any_begin.epoch
        """The operation's number, by which agents refuse the commands of earlier operations on the job."""
        self._begins = begins
        self._is_migration = any_begin.HasField("move")
        self._outboxes: dict[str, asyncio.Queue[wire.ToNode | None] | RelayedStream] = {}
        """What waits to be sent, by participant. None closes the sending side of the stream."""
        self._ended: set[str] = set()
        self._shared_begin = wire.ToNode(begin=shared).SerializeToString()
        self._relays = relays_for(clients.values())
        self._tasks: set[asyncio.Task[None]] = set()
        self._inputs: Mapping[str, JsonObject] = {}
        participant_of_tree = {begin.tree: name for name, begin in begins.items()}
        self._rest_of_group = {
            name: [participant_of_tree[tree] for tree in begin.take.group.trees[1:]]
            for name, begin in begins.items()
        }
        """By participant: the members of its group other than the first."""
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

        inputs = self._inputs
        self._inputs = {}
        with_input = {name: command(json.dumps(document)) for name, document in inputs.items()}
        self._send(command(""), overrides=with_input)

    def reply(self, replies: Mapping[str, QuiesceReply]) -> None:
        """Send each participant the reply to its report in one round of the search for a quiesce point."""
        texts = {name: msgspec.json.encode(reply).decode() for name, reply in replies.items()}
        # In most rounds many nodes get the same reply, which a relay needs only once.
        common_text = next(iter(texts.values()))
        other_replies = {name: wire.ToNode(reply=text) for name, text in texts.items() if text != common_text}
        self._send(wire.ToNode(reply=common_text), other_replies)

    def others_advance(self) -> None:
        """Tell the participants that a phase still makes progress, so that those that wait don't give up."""
        self._send(wire.ToNode(others_advance=wire.Nothing()))

    def finish(self, *, durable: bool) -> None:
        """End the operation normally on every node."""
        self._send(wire.ToNode(finish=wire.Finish(durable=durable)))

    def close(self) -> None:
        """Close the coordinator's sending side of all gRPC streams. A participant that has not finished the
        operation then undoes its part.
        """
        self._send(None)

    def _send(self, message: wire.ToNode | None, overrides: Mapping[str, wire.ToNode] | None = None) -> None:
        runtime.event_loop().call_soon_threadsafe(self._put, message, overrides or {})

    def _put(self, message: wire.ToNode | None, overrides: Mapping[str, wire.ToNode]) -> None:
        """Queue `message` for each participant that has no message of its own in `overrides`.

        Runs in the event loop. A relay gets one copy of `message` for all the streams that it carries.
        """
        relayed: dict[RelayLink, list[int]] = defaultdict(list)
        for participant, outbox in self._outboxes.items():
            if participant in overrides or isinstance(outbox, asyncio.Queue):  # a queue is a direct stream's
                outbox.put_nowait(overrides.get(participant, message))
            else:
                relayed[outbox.link].append(outbox.number)
        for link, numbers in relayed.items():
            link.write(numbers, message)

    async def _start(self, clients: Mapping[str, AgentClient], begins: Mapping[str, wire.Begin]) -> None:
        links = {}
        if self._relays:
            links = await self._relays.links_of({name: client.node for name, client in clients.items()})
        for participant, client in clients.items():
            self._open_stream(participant, client, begins[participant], links.get(participant))

    def _open_stream(
        self, participant: str, client: AgentClient, begin: wire.Begin, link: RelayLink | None
    ) -> None:
        _log.debug("call Operate to %s", client.node)
        first_message = wire.ToNode(begin=begin)
        if link is None:
            first_message.MergeFromString(self._shared_begin)
            outbox: asyncio.Queue[wire.ToNode | None] = asyncio.Queue()
            outbox.put_nowait(first_message)
            self._outboxes[participant] = outbox
            call = service.operate(client.channel)(metadata=client.metadata)
            for work in (service.write_stream(call, outbox), self._read_stream(call, participant, client)):
                self._tasks.add(asyncio.create_task(work))  # a loop has only weak references to its tasks
        else:
            stream = link.operate(
                client.relayed_call("Operate", first_message),
                self._shared_begin,
                participant,
                self._receive,
                lambda end: self._end(participant, client.relayed_error(end, link) if end.code else None),
            )
            self._outboxes[participant] = stream
            client.relayed_streams.append(stream)

    async def _read_stream(self, call: Any, participant: str, client: AgentClient) -> None:
        try:
            async for message in call:
                self._receive([participant], message)
        except grpc.RpcError as failure:
            self._end(participant, client.error_of(failure))
        else:
            self._end(participant, None)

    def _end(self, participant: str, error: CwError | None) -> None:
        if participant not in self._ended:
            self._ended.add(participant)
            self.inbox.put(InboxMessage(participant, StreamEnded(error)))

    def _receive(self, senders: Sequence[str], message: wire.FromNode) -> None:
        """Handle a message that each of these participants has sent."""
        participants = [name for name in senders if name not in self._ended]
        # Equal yes votes are parsed and checked once. In a migration they can't be: the type of a result
        # depends on the participant's role.
        is_shared_vote = message.vote.yes and not self._is_migration
        if participants and is_shared_vote:
            self._handle_or_end(participants[0], message, agreeing=participants[1:])
            return
        for participant in participants:
            self._handle_or_end(participant, message)

    def _handle_or_end(self, participant: str, message: wire.FromNode, agreeing: Sequence[str] = ()) -> None:
        """Handle a participant's message, or count its stream as failed if the message is invalid.

        :param agreeing: the other participants that have sent the same vote.
        """
        try:
            self._handle(participant, message, agreeing)
        except BadMessageError as refusal:
            self._end(participant, refusal)
        except ValueError as error:
            what = f"{participant} sent a vote that can't be read: {error}"
            self._end(participant, InternalError(what=what))

    def _handle(self, participant: str, message: wire.FromNode, agreeing: Sequence[str]) -> None:
        kind = message.WhichOneof("body")
        if kind == "vote":
            answer = answer_of(message.vote, participant)
            if answer.vote.yes:
                check_result(self._begins[participant], answer.vote.phase, answer.result, participant)
            self.inbox.put(InboxMessage(participant, answer, agreeing))
        elif kind == "progress":
            done = BytesDone(message.progress.done_bytes, message.progress.total_bytes)
            self.inbox.put(InboxMessage(participant, done))
        elif kind == "question":
            report = _parse_report(message.question, participant)
            self.inbox.put(InboxMessage(participant, RoundReport(report)))
        elif kind == "claims_port":
            # The trees of a group deduplicate among themselves. The first announces the port at which it
            # tells the others who stores a chunk.
            port = wire.ToNode(claims_port=message.claims_port)
            for other in self._rest_of_group[participant]:
                self._outboxes[other].put_nowait(port)


def _parse_report(text: str, participant: str) -> QuiesceReport:
    """Parse and check a report in one pass, since this is most of what a large job sends in its pause."""
    try:
        return msgspec.json.decode(text, type=QuiesceReport)
    except msgspec.DecodeError as error:
        raise BadMessageError(what=f"The report on the ranks of {participant}", why=str(error)) from error
