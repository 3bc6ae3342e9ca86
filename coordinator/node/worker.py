"""The process that does one operation on one node, for an agent.

Each operation has its own process, so a hang or crash affects no other. If the worker dies, the tree's guard
repairs the job. The worker talks to its agent over a socket. If that closes before the operation ends, the
worker undoes its part.

The worker answers each phase with a *vote*: yes with the phase's result, or no with an error. Two commands
end an operation early (`ENDINGS`): ABORT undoes it, and SETTLE learns and applies the outcome of a migration
that may be committed. A command carries the operation's number, its *epoch*.

    python -I -m cw_snapshot.coordinator.node.worker FD NODE
"""

from __future__ import annotations

import json
import logging
import os
import queue
import socket
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.dataplane.cache.repeating_backend import RepeatingBackend, UploadRepeats
from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
from cw_snapshot.coordinator.dataplane.dedup.member import GroupMember
from cw_snapshot.coordinator.dataplane.request_limits import request_limits
from cw_snapshot.coordinator.host import caller_context, runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.logs.operation_id import set_thread_operation
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import (
    forbid_core_dumps,
    raise_descriptor_limit,
    refuse_low_limits,
)
from cw_snapshot.coordinator.host.signals import ignore_signals
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node import spawner
from cw_snapshot.coordinator.node.participants import participant_for
from cw_snapshot.coordinator.node.phases.participant import OperationContext, Participant
from cw_snapshot.coordinator.node.wire_checks import check_begin
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import (
    ENDINGS,
    BarrierParticipant,
    Phase,
    PhaseCommand,
    Reaction,
    Vote,
)
from cw_snapshot.coordinator.protocol.messages.checks import check
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.quiesce import QuiesceReply, QuiesceReport
from cw_snapshot.coordinator.protocol.node_requests import GroupRequest, NodeTakeRequest
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import phase_types, remote_errors, service
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.coordinator.protocol.wire.node_requests import from_wire
from cw_snapshot.coordinator.records.directory import BusyError, job_lock
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.jobs.migration_files import PREPARED_FILE
from cw_snapshot.coordinator.records.jobs.user_view import user_tree_store
from cw_snapshot.coordinator.records.operations.recording import Operation, operation
from cw_snapshot.coordinator.records.requester import act_for
from cw_snapshot.errors import CwError
from cw_snapshot.errors.handling import Blame
from cw_snapshot.legacy.coordinator_claims import WireBroker
from cw_snapshot.snapshot.criu import binary, images
from cw_snapshot.snapshot.native import bundle_dir
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import MasterKey
from cw_snapshot.storage.format.compression import Compression

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import OperationDetails

_log = logging.getLogger(__name__)
_UNREACHABLE = "the coordinator can't be reached any more"
_NO_REPLY = ""
_PARTICIPANT_MODULES = tuple(
    f"cw_snapshot.coordinator.node.phases.{name}"
    for name in (
        "restore",
        "nccl_take",
        "migration.source",
        "migration.destination",
        "migration.staying",
    )
)
"""The modules that implement a node's side of each operation. A worker imports only the one it needs; the
process that forks the workers imports all in advance.
"""

Incoming = PhaseCommand | wire.Finish | None
"""The type of the messages that the worker's main thread waits for: the coordinator's command to run a phase
or to finish, or None when the connection to the agent has closed.
"""


class OperationWorker:
    """The worker's main loop: it runs the phases that the coordinator commands through the agent, and sends
    back whether each succeeded. `BarrierParticipant` decides which commands to obey.
    """

    def __init__(self, frames: FramedSocket, barrier: BarrierParticipant) -> None:
        self._frames = frames
        self._barrier = barrier
        """A state machine that turns commands into reactions. Its `over` is true once no phase will follow.
        Its `why` is the reason for an early end, and otherwise empty.
        """
        self._inbox: runtime.Queue[Incoming] = runtime.new_queue()
        self._replies: runtime.Queue[str] = runtime.new_queue()
        """The replies for :meth:`exchange`, as JSON, or `_NO_REPLY` if none will come."""
        self._error: BaseException | None = None
        self._why_abandoned = ""
        """Why the coordinator will command no more phases: it aborted, or is unreachable. Empty until then.
        Once it is set, a running phase fails at its next progress report.
        """
        self._inputs: dict[Phase, str] = {}
        """The JSON that came with the command for a phase, until that phase runs."""
        self._progress_due = 0.0
        self._others_advanced_at = 0.0
        """When the coordinator last said that other trees make progress."""
        self.broker = WireBroker(self.send)
        """Sends the coordinator a take's *claims*, which ask whether this tree is to store a chunk."""
        self.repeats = UploadRepeats()
        self._group: GroupMember | None = None

    @property
    def node(self) -> str:
        return self._barrier.node

    @property
    def failure(self) -> BaseException | None:
        """The error with which this node's part of the operation failed; None if it has not failed."""
        return self._error or (NodeGaveUpError(why=self._barrier.why) if self._barrier.why else None)

    @property
    def _all_phases_succeeded(self) -> bool:
        return self._barrier.over and not self._barrier.why

    def send(self, message: wire.FromNode) -> None:
        self._frames.send(message)

    def join_group(self, request: GroupRequest, tree: int) -> GroupMember:
        """Return the broker for a take in which a group of trees answers its own claims, in place of the
        coordinator. Call this before :meth:`run`.
        """
        self._group = GroupMember(request, tree)
        if self._group.port:
            self.send(wire.FromNode(claims_port=self._group.port))
        return self._group

    def progress(self, done: int, total: int) -> None:
        """Tell the coordinator how many of its bytes the running phase has processed: at first, at the end,
        and once a second between.

        :raises NodeGaveUpError: the phase was abandoned.
        """
        if self._why_abandoned:
            raise NodeGaveUpError(why=self._why_abandoned)
        now = runtime.monotonic()
        is_complete = total > 0 and done == total
        if now < self._progress_due and not is_complete:
            return
        self._progress_due = now + deadlines.PROGRESS.total_seconds()
        progress = wire.Progress(phase=Phase.PAGES, done_bytes=done, total_bytes=total)
        try:
            self.send(wire.FromNode(progress=progress))
        except OSError as error:
            log_dropped(error)
            return  # the reader of this socket learns it too

    def exchange(self, question: QuiesceReport) -> QuiesceReply:
        """Send this participant's report in one round of the search for a quiesce point, and wait for the
        coordinator's reply.

        :raises NodeGaveUpError: the phase was abandoned.
        """
        self.send(wire.FromNode(question=json.dumps(question)))
        text = self._replies.get()
        if text == _NO_REPLY:
            raise NodeGaveUpError(why=self._why_abandoned)
        reply: QuiesceReply = json.loads(text)
        check(reply, QuiesceReply, "The coordinator's reply in the search for a quiesce point")
        return reply

    def listen(self, participant: Participant) -> None:
        """Read the coordinator's messages, and pass each to the thread that waits for it. This runs in its
        own thread, because a running phase needs some of them, such as the answers to which node stores a
        chunk.
        """
        while True:
            message = self._frames.receive(wire.ToNode())
            if message is None:
                break
            kind = message.WhichOneof("body")
            if kind == "claims":
                self.broker.deliver(message.claims)
            elif kind == "claims_port" and self._group:
                self._group.connect(message.claims_port)
            elif kind == "others_advance":
                self._others_advanced_at = runtime.monotonic()
            elif kind == "command":
                self._queue_command(participant, message)
            elif kind == "reply":
                self._replies.put(message.reply)
            elif kind == "finish":
                self._inbox.put(message.finish)
        self._abandon(participant, _UNREACHABLE)
        self._inbox.put(None)

    def _queue_command(self, participant: Participant, message: wire.ToNode) -> None:
        command = message.command
        try:
            phase = Phase(command.phase)
        except ValueError as error:  # this release does not know the phase
            log_dropped(error)
            phase = Phase.ABORT
        if command.epoch == self._barrier.epoch:
            if phase in ENDINGS:  # at once, since the main thread may be waiting within a phase
                self._abandon(participant, "the coordinator gave up")
            elif command.json:
                self._inputs[phase] = command.json
        self._inbox.put(PhaseCommand(command.epoch, phase))

    def _abandon(self, participant: Participant, why: str) -> None:
        """Wake whatever waits for the coordinator or for other nodes, so that a running phase fails."""
        self._why_abandoned = self._why_abandoned or why
        self.repeats.abandoned = True
        self.broker.disconnect()
        if self._group:
            self._group.close()
        self._replies.put(_NO_REPLY)
        participant.interrupt(why)

    def run(self, participant: Participant) -> None:
        """Run phases as the coordinator commands, until the operation is over."""
        runtime.start_thread(self.listen, participant, name="agent")
        while True:
            try:
                message = self._inbox.get(timeout=self._seconds_left(participant))
            except queue.Empty:
                if self._seconds_left(participant):  # other trees' progress has extended the limit
                    continue
                why = (
                    f"the coordinator did not end the pause (no GO) within {participant.pause_limit:g} s: "
                    "the job resumes by itself"
                )
                self._react(participant, self._barrier.lose_coordinator(why))
                continue
            if isinstance(message, PhaseCommand):
                if message == PhaseCommand(self._barrier.epoch, Phase.ABORT):
                    participant.aborted = True
                self._react(participant, self._barrier.command(message))
            elif message is None:  # the connection to the agent has closed
                if not self._barrier.over:
                    self._react(participant, self._barrier.lose_coordinator(_UNREACHABLE))
                elif self._all_phases_succeeded:  # but we have not heard of a commit
                    participant.finish(durable=False)
                return
            else:  # the coordinator's last message, `Finish`
                if self._all_phases_succeeded:
                    participant.finish(durable=message.durable)
                return

    def refuse(self, phase: Phase, error: BaseException) -> None:
        """Report a failure to the coordinator, for an operation that can't even begin, or for an error
        outside any phase.
        """
        self._error = error
        self._vote(Vote(self._barrier.epoch, self._barrier.node, phase, yes=False), result={})

    def _seconds_left(self, participant: Participant) -> float | None:
        """Return how much longer the stopped tree may wait for the others; None if it is not waiting."""
        if participant.stopped_since is None:
            return None
        since = max(participant.stopped_since, self._others_advanced_at)
        return max(0.0, since + participant.pause_limit - runtime.monotonic())

    def _react(self, participant: Participant, *reactions: Reaction | None) -> None:
        """Do what the barrier has decided: send a vote, run a phase, or end the operation. After a phase, the
        barrier decides on further reactions.
        """
        result: JsonObject = {}
        pending = list(reactions)
        undone = False
        while pending:
            reaction = pending.pop(0)
            if reaction is None:
                continue
            if isinstance(reaction, Vote):
                self._vote(reaction, result)
            elif reaction.phase in ENDINGS:
                _log.info("%s: %s", reaction.phase, self._barrier.why or self._why_abandoned)
                try:
                    if reaction.phase is Phase.SETTLE:
                        participant.settle()
                    else:
                        participant.undo(self._error)
                        undone = True
                except Exception as undo_error:
                    log_unexpected(undo_error)
                    self._error = undo_error
                    if not pending:  # no later vote would report it
                        self.refuse(Phase.ABORT, undo_error)
            else:
                why_failed = ""
                self._progress_due = 0.0
                try:
                    result = self._run_phase(participant, reaction.phase)
                except Exception as error:
                    log_unexpected(error)
                    self._error = error
                    why_failed = error.message if isinstance(error, CwError) else repr(error)
                pending = [*self._barrier.done(reaction.phase, why_failed), *pending]
        if undone:  # only after the vote, from which the other nodes learn that they must undo too
            self._finish_undo(participant)

    def _run_phase(self, participant: Participant, phase: Phase) -> JsonObject:
        _log.info("phase %s begins", phase)
        text = self._inputs.pop(phase, "")
        if text:
            received = json.loads(text)
            phase_types.check_input(phase, received)
            participant.receive_input(received)
        return participant.run_phase(phase)

    def _finish_undo(self, participant: Participant) -> None:
        try:
            participant.finish_undo()
        except Exception as undo_error:
            self.refuse(Phase.ABORT, undo_error)

    def _vote(self, vote: Vote, result: JsonObject) -> None:
        if vote.yes:
            text = json.dumps(result)
        elif self._error is not None:
            text = remote_errors.to_text(self._error)
        else:
            text = remote_errors.to_text(NodeGaveUpError(why=vote.why))
        message = wire.Vote(epoch=vote.epoch, phase=vote.phase.value, yes=vote.yes, json=text)
        try:
            self.send(wire.FromNode(vote=message))
        except OSError as error:
            log_dropped(error)
            return  # as in progress()


class NodeGaveUpError(CwError):
    """This node has abandoned the operation: {why}

    Fix: check what the other nodes report, then try again.
    """

    code = "node-gave-up"
    blames = Blame.OTHER_NODE


def participant_of(
    begin: wire.Begin, worker: OperationWorker, settings: Settings, op: Operation
) -> Participant:
    """Return the participant that carries out `begin`, the coordinator's first message of an operation, with
    access to the repository and this node's cache.
    """
    keys = [MasterKey(begin.repository_key)] if begin.repository_key else []
    context = OperationContext(
        settings_for(begin, settings),
        user_tree_store(settings.state_dir, begin.tree, caller_context.ordinary_uid()),
        partial(Repository.open, begin.repository, keys),
        worker.broker,
        worker.progress,
        op,
        name=f"{op.id}.{worker.node}.{begin.tree}",  # nodes of a lab share /dev/shm
        confer=worker.exchange,
        repeats=worker.repeats,
    )
    request = from_wire(begin)
    if isinstance(request, NodeTakeRequest) and request.group:
        group = worker.join_group(request.group, request.tree)
        context = replace(context, broker=group, group=group)

    node_cache = NodeCache.of(worker.node, settings)
    if begin.take.shelf:  # a take into the cache's entry of that name
        entry = node_cache.entry(begin.job, begin.take.shelf)
        uploads = request_limits(context.settings)
        write_behind = cache(lambda: WriteBehindBackend(begin.repository, entry, *uploads, worker.repeats))
        context = replace(
            context, repository=lambda: Repository.open(write_behind(), keys), behind=write_behind
        )
    elif isinstance(request, NodeTakeRequest):  # a take straight into the repository
        repeating = cache(lambda: RepeatingBackend(open_backend(begin.repository), worker.repeats.allows))
        context = replace(context, repository=lambda: Repository.open(repeating(), keys))
    elif begin.restore.whereabouts:  # a restore from the agents' caches
        locations = CacheLocations(**json.loads(begin.restore.whereabouts))
        open_caches = partial(NearestFirstBackend, begin.repository, locations, worker.node, node_cache)
        nearest_first = open_caches()
        context = replace(
            context,
            repository=partial(Repository.open, nearest_first, keys),
            open_caches=open_caches,
            source_bytes=nearest_first.source_bytes,
        )
    return participant_for(request, context)


def settings_for(begin: wire.Begin, settings: Settings) -> Settings:
    """Return this node's settings for one operation, overridden by those that the coordinator sends to all
    nodes, such as the repository, the pause limit and the compression.
    """
    compression = begin.take.compression
    return replace(
        settings,
        repository=begin.repository or settings.repository,
        max_pause=timedelta(seconds=begin.pause_limit_seconds),
        compression=Compression(compression) if compression else settings.compression,
        carry_size=begin.take.carry_bytes if begin.take.HasField("carry_bytes") else settings.carry_size,
        gpu_custom_storage=begin.take.gpu_custom_storage or settings.gpu_custom_storage,
        uploads=begin.uploads or settings.uploads,
    )


def tree_lock(begin: wire.Begin, settings: Settings) -> AbstractContextManager[None]:
    """Return this node's lock on a tree, to hold for one operation. The coordinator's lock on the job is not
    enough: a dead coordinator releases it while this node may still be undoing the operation.

    :raises BusyError: another operation on the tree is not over yet.
    """
    if service.is_plan(begin):
        return nullcontext()
    lock = tree_store(settings.state_dir, begin.tree).lock_path(begin.job)
    if lock.with_name(PREPARED_FILE).exists():
        why = (
            "the job's tree on this node waits for the outcome of a migration: "
            f"run `cw-snapshot settle {begin.job}`"
        )
        raise BusyError(job=begin.job, evidence=[why])
    return job_lock(lock, begin.job)


def _load_criu_messages() -> None:
    """Import the protobuf classes of the bundled criu, for all workers. The spawner notices when their files
    are replaced. Any other criu is left for each worker to find, because a bundle may be installed later.
    """
    with dropping(CwError, OSError, ImportError):  # the worker that needs them reports why
        if binary.bundled_criu(bundle_dir()):
            binary.rpc()
            images.load_restore_messages()
            images.message("pagemap", "pagemap_entry")


def main(arguments: Sequence[str]) -> int:
    """The worker's entry point. Exits with 0 even if the operation failed, because the error has been sent to
    the coordinator.
    """
    set_up_logging("worker")
    if arguments[0] == spawner.SPAWNER:
        ignore_signals()
        _load_criu_messages()
        return spawner.serve(arguments, main, _PARTICIPANT_MODULES)

    fd, node, *_ = arguments
    frames = FramedSocket(socket.socket(fileno=int(fd)))
    raise_descriptor_limit()
    ignore_signals()  # it exits cleanly when its agent does
    message = frames.receive(wire.ToNode())
    if message is not None and message.reply:  # the agent first says who calls, unless it is an older one
        act_for(json.loads(message.reply))
        message = frames.receive(wire.ToNode())
    if message is None or message.WhichOneof("body") != "begin":
        return 2
    begin = message.begin
    set_thread_operation(begin.operation)
    kind = "plan" if service.is_plan(begin) else begin.WhichOneof("kind").replace("move", "migrate")
    phases = from_wire(begin).phases
    worker = OperationWorker(frames, BarrierParticipant(begin.epoch, node, phases))
    try:
        check_begin(begin)
        settings = load_settings(os.environ, {})
        refuse_low_limits()
        name = f"{begin.operation}.{begin.tree}"
        part: OperationDetails = {"part_of": begin.operation, "tree": begin.tree}
        with (
            tree_lock(begin, settings),
            operation(settings, kind, begin.job, part, nodes=[worker.node], name=name) as op,
        ):
            worker.run(participant_of(begin, worker, settings, op))
            op.failure = worker.failure
    except Exception as error:
        worker.refuse(phases[0], error)
    return 0


if __name__ == "__main__":
    forbid_core_dumps()
    sys.exit(main(sys.argv[1:]))
