"""What an agent answers without a worker and without a network."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from cw_snapshot._certificates import COORDINATOR
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.agent import Agent
from cw_snapshot.coordinator.node.quotas import calls
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.coordinator.protocol.wire.remote_errors import RemoteError, from_text
from cw_snapshot.coordinator.records import directory as state
from cw_snapshot.coordinator.records.epochs import Epochs
from cw_snapshot.snapshot.network.translation import old_addresses


class Call:
    """The context of a call by the coordinator."""

    code: grpc.StatusCode | None = None
    details = ""

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"

    def invocation_metadata(self) -> tuple[()]:
        return ()

    def auth_context(self) -> dict[str, tuple[bytes, ...]]:
        return {"x509_common_name": (COORDINATOR.encode(),)}

    def set_code(self, code: grpc.StatusCode) -> None:
        self.code = code

    def set_details(self, details: str) -> None:
        self.details = details


def test_a_plan_takes_no_turn(tmp_path: Path) -> None:
    """A take that has begun at the coordinator, and not yet here, would be told that it is an old one."""
    begin = wire.Begin(epoch=2, operation="op", job="job", take=wire.BeginTake(plan_only=True))
    call: Any = Call()
    list(Agent("n1", Settings(state_dir=tmp_path)).operate(iter([wire.ToNode(begin=begin)]), call))
    assert Epochs(tmp_path / "epochs.json").begin("job/0", 1)


def test_a_full_disk_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", str(tmp_path))

    monkeypatch.setattr("cw_snapshot.coordinator.records.epochs.write_json", full)
    monkeypatch.setattr(old_addresses, "jobs_with_tables", list)
    call: Any = Call()
    begin = wire.Begin(epoch=1, operation="op", job="job", take=wire.BeginTake())
    (answer,) = Agent("n1", Settings(state_dir=tmp_path)).operate(iter([wire.ToNode(begin=begin)]), call)
    assert not answer.vote.yes
    error = from_text(answer.vote.json, "n1")
    assert isinstance(error, RemoteError)
    assert "No space left" in error.message
    assert state.read_json(tmp_path / "epochs.json") is None


def test_an_owners_operations_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "EACH", 1)
    monkeypatch.setattr(old_addresses, "jobs_with_tables", list)
    agent, alice = Agent("n1", Settings(state_dir=tmp_path)), {"via": "socket", "uid": 1001}
    monkeypatch.setattr(agent, "authenticate", lambda *_: alice)
    call: Any = Call()
    begin = wire.Begin(epoch=1, operation="op", job="job", take=wire.BeginTake())
    with agent.calls.counting("operate", alice):
        (answer,) = agent.operate(iter([wire.ToNode(begin=begin)]), call)
    assert "limit on operations of an owner" in from_text(answer.vote.json, "n1").message
    assert Epochs(tmp_path / "epochs.json").begin("job/0", 1), "it took no turn"


def operate(agent: Agent, epoch: int, kind: str) -> list[wire.FromNode]:
    """Begin an operation whose worker ends at once."""
    agent.workers = Mock()
    agent.workers.start.return_value.wait.return_value = 0
    begin = wire.Begin(epoch=epoch, operation="op", job="job", **{kind: {}})
    if kind == "restore":
        begin.restore.snapshot = "snapshot"
    call: Any = Call()
    return list(agent.operate(iter([wire.ToNode(begin=begin)]), call))


@pytest.fixture
def agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Agent:
    monkeypatch.setattr(old_addresses, "jobs_with_tables", list)
    monkeypatch.setattr("cw_snapshot.coordinator.node.agent.FramedSocket", FramesOfNoWorker)
    return Agent("n1", Settings(state_dir=tmp_path))


class FramesOfNoWorker(FramedSocket):
    def send(self, message: Any) -> None:
        pass


@pytest.mark.parametrize("kind", ["take", "restore"])
def test_an_operation_below_the_fence_gets_no_worker(agent: Agent, kind: str) -> None:
    """Its command has lost the job to another, which has been told that no tree runs here."""
    agent.describe(wire.DescribeRequest(job="job", epoch=5))
    (answer,) = operate(agent, 4, kind)
    assert from_text(answer.vote.json, "n1").code == "old-epoch"
    agent.workers.start.assert_not_called()
    assert operate(agent, 5, kind) == []
    agent.workers.start.assert_called_once()


def test_a_restore_whose_worker_dies_at_its_start_is_over(
    agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FramesOfNoWorker, "send", Mock(side_effect=BrokenPipeError))
    with pytest.raises(BrokenPipeError):
        operate(agent, 1, "restore")
    assert not agent.describe(wire.DescribeRequest(job="job")).restores


@pytest.mark.parametrize(("kind", "fence"), [("take", 0), ("restore", 7)])
def test_a_take_does_not_raise_the_fence(agent: Agent, kind: str, fence: int) -> None:
    operate(agent, 7, kind)
    assert agent.describe(wire.DescribeRequest(job="job")).fence == fence
