from __future__ import annotations

import socket
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.phases.participant import Participant
from cw_snapshot.coordinator.node.worker import OperationWorker, settings_for
from cw_snapshot.coordinator.protocol.barrier import RESTORE, TAKE, BarrierParticipant, Phase
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import remote_errors
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.coordinator.protocol.wire.node_requests import to_wire
from cw_snapshot.errors import ExitCode
from cw_snapshot.snapshot.gpu.backend import GpuLostError
from cw_snapshot.storage.format.compression import Compression


def test_the_coordinator_decides_for_all_nodes() -> None:
    """Where they store, how they compress, and how long the job may stand still."""
    own = Settings(threads=3, compression=Compression.FAST)
    told = wire.Begin(repository="/r", pause_limit_seconds=60, take=wire.BeginTake(compression="small"))
    minute = timedelta(minutes=1)
    decided = Settings(threads=3, repository="/r", max_pause=minute, compression=Compression.SMALL)
    assert settings_for(told, own) == decided
    unset = wire.Begin(pause_limit_seconds=60, take=wire.BeginTake())
    assert settings_for(unset, own) == replace(own, max_pause=minute)


def test_the_coordinator_decides_how_much_is_carried() -> None:
    for size in 0, 5 << 30:
        begin = to_wire(NodeTakeRequest("job"), Settings(carry_size=size), gpu=False)
        assert settings_for(wire.Begin.FromString(begin.SerializeToString()), Settings()).carry_size == size


def test_the_coordinators_uploads_override_the_nodes_if_it_has_any() -> None:
    for told, own, applies in (None, None, 64), (None, 8, 8), (64, 8, 64):
        begin = to_wire(NodeTakeRequest("job"), Settings(uploads=told), gpu=False)
        assert settings_for(begin, Settings(uploads=own)).upload_limit == applies


class Unlucky(Participant):
    """Work that can't be undone."""

    stopped_since = None
    pause_limit = 60.0

    def run_phase(self, phase: Phase) -> dict[str, Any]:
        return {}

    def finish(self, *, durable: bool) -> None: ...

    def undo(self, error: BaseException | None = None) -> None:
        raise GpuLostError


def test_harm_in_the_undoing_is_told() -> None:
    """Also by a node that was not to blame, and was told to give up."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        coordinator = FramedSocket(ours)
        for phase in (Phase.OPEN, Phase.ABORT):
            coordinator.send(wire.ToNode(command=wire.Command(epoch=1, phase=phase)))
        ours.shutdown(socket.SHUT_WR)
        OperationWorker(FramedSocket(theirs), BarrierParticipant(1, "n1", TAKE)).run(Unlucky())
        theirs.shutdown(socket.SHUT_WR)
        votes = [coordinator.receive(wire.FromNode()) for _ in range(2)]
    assert [vote and vote.vote.yes for vote in votes] == [True, False]
    assert votes[1] is not None
    assert remote_errors.from_text(votes[1].vote.json, "n1").exit_code is ExitCode.HARMED


def test_progress_is_sent_once_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=iter(n / 1000 for n in range(3500)).__next__)
    monkeypatch.setattr(runtime, "monotonic", clock.monotonic)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.settimeout(0)  # more messages than fit are dropped
        worker = OperationWorker(FramedSocket(theirs), BarrierParticipant(1, "n1", TAKE))
        for done in range(3500):
            worker.progress(done, 3499)
        theirs.shutdown(socket.SHUT_WR)
        sent = iter(lambda: FramedSocket(ours).receive(wire.FromNode()), None)
        assert [message.progress.done_bytes for message in sent] == [0, 1000, 2000, 3000, 3499]


def test_a_restored_tree_waits_anew_when_others_advance(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "monotonic", lambda: 50.0)
    waiting = Unlucky()
    waiting.stopped_since = 0.0
    ours, theirs = socket.socketpair()
    with ours, theirs:
        worker = OperationWorker(FramedSocket(theirs), BarrierParticipant(1, "n1", RESTORE))
        assert worker._seconds_left(waiting) == 10
        FramedSocket(ours).send(wire.ToNode(others_advance=wire.Nothing()))
        ours.shutdown(socket.SHUT_WR)
        worker.listen(waiting)
        assert worker._seconds_left(waiting) == 60
