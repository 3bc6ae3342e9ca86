"""An operation is led through its phases: who is told what, when it ends, and what the pause costs."""

from __future__ import annotations

import gc
import json
import queue
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from itertools import pairwise
from unittest.mock import Mock, call

import pytest

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError, interruptible
from cw_snapshot.coordinator.operations.phase_driver import PhaseDriver
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import NCCL_TAKE, RESTORE, TAKE, Barrier, BarrierOutcome, Phase
from cw_snapshot.coordinator.protocol.transport import BytesDone, InboxMessage, RoundReport, StreamEnded
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.node_requests import answer_of
from cw_snapshot.coordinator.protocol.wire.remote_errors import error_document
from cw_snapshot.errors import InternalError, UsageError

EPOCH = 7
NODES = ("n1", "n2")

Answer = Callable[[str, Phase], list[wire.Vote | StreamEnded]]


def yes(node: str, phase: Phase) -> list[wire.Vote | StreamEnded]:
    return [wire.Vote(epoch=EPOCH, phase=phase.value, yes=True, json=json.dumps({"by": node}))]


def no(phase: Phase, why: str) -> wire.Vote:
    document = json.dumps(error_document(InternalError(what=why)))
    return wire.Vote(epoch=EPOCH, phase=phase.value, yes=False, json=document)


class Links:
    """Nodes that answer at once; the real ones are in `tests/lab`."""

    def __init__(self, answer: Answer = yes) -> None:
        self.inbox: queue.Queue[InboxMessage] = queue.Queue()
        self.told: list[Phase] = []
        self.collecting: dict[Phase, bool] = {}
        self._answer = answer

    def send_phase(self, phase: Phase) -> None:
        self.told.append(phase)
        self.collecting[phase] = gc.isenabled()
        if phase is not Phase.ABORT:
            for node in NODES:
                for what in self._answer(node, phase):
                    self.inbox.put(
                        InboxMessage(node, what if isinstance(what, StreamEnded) else answer_of(what, node))
                    )

    def close(self) -> None:
        for node in NODES:
            self.inbox.put(InboxMessage(node, StreamEnded(None)))


def lead(links: Links, seconds: float = 5.0) -> tuple[PhaseDriver, Barrier]:
    barrier = Barrier(EPOCH, NODES, TAKE)
    limits = dict.fromkeys(TAKE, timedelta(seconds=seconds))
    conductor = PhaseDriver(barrier, links, limits, lambda *_: None)  # type: ignore[arg-type]
    return conductor, barrier


@pytest.fixture(autouse=True)
def collecting() -> Iterator[None]:
    """Every operation leaves collection on, however it ended."""
    assert gc.isenabled()
    yield
    assert gc.isenabled()


def test_all_phases_in_order_and_what_each_node_told() -> None:
    links = Links()
    conductor, barrier = lead(links)
    result = conductor.run()
    assert tuple(links.told) == TAKE
    assert barrier.outcome is BarrierOutcome.DONE
    assert result.by_phase[Phase.SHADOW] == {"n1": {"by": "n1"}, "n2": {"by": "n2"}}
    assert list(result.times) == [phase.value for phase in TAKE]
    assert conductor.wait_for_participants(timedelta(seconds=5)) == frozenset()


def test_nothing_is_collected_in_the_pause() -> None:
    links = Links()
    limits = dict.fromkeys(NCCL_TAKE, timedelta(seconds=5))
    PhaseDriver(Barrier(EPOCH, NODES, NCCL_TAKE), links, limits, lambda *_: None).run()
    assert links.collecting == {phase: phase in (Phase.PLAN, Phase.PAGES) for phase in NCCL_TAKE}


@pytest.mark.parametrize("phase", TAKE, ids=str)
def test_a_no_ends_it_for_all(phase: Phase) -> None:
    def refuse(node: str, told: Phase) -> list[wire.Vote | StreamEnded]:
        return [no(told, "here it can't be done")] if (node, told) == ("n2", phase) else yes(node, told)

    links = Links(refuse)
    conductor, barrier = lead(links)
    result = conductor.run()
    assert links.told[-2:] == [phase, Phase.ABORT]
    assert list(result.errors) == ["n2"]
    assert "here it can't be done" in barrier.why[0]


def test_a_node_that_says_nothing_is_named() -> None:
    silent = Links(lambda node, phase: [] if (node, phase) == ("n2", Phase.SHADOW) else yes(node, phase))
    conductor, barrier = lead(silent, seconds=0.05)
    conductor.run()
    assert silent.told[-1] is Phase.ABORT
    assert barrier.outcome is BarrierOutcome.ABORTED
    assert barrier.why == ["no answer to shadow from n2 within 0.05 s"]


def test_a_stream_that_broke_leaves_its_node_unsure() -> None:
    broken = InternalError(what="the stream broke")

    def die(node: str, phase: Phase) -> list[wire.Vote | StreamEnded]:
        return [StreamEnded(broken)] if (node, phase) == ("n1", Phase.STOP) else yes(node, phase)

    links = Links(die)
    conductor, _ = lead(links)
    assert conductor.run().errors == {"n1": broken}
    assert links.told[-1] is Phase.ABORT
    assert conductor.wait_for_participants(timedelta(seconds=5)) == {"n1"}


@pytest.mark.parametrize("error", [InterruptedBySignalError(name="SIGTERM"), KeyError("a fault")], ids=repr)
def test_what_ends_the_coordinator_lets_every_node_go(error: Exception) -> None:
    def before(phase: Phase) -> None:
        if phase is Phase.SHADOW:
            raise error

    links = Links()
    conductor, barrier = lead(links)
    with suppress(KeyError):  # a signal is one of the ends in good order, a fault is not hidden
        conductor.run(before)
    assert links.told == [Phase.OPEN, Phase.STOP, Phase.SKELETON, Phase.ABORT]
    assert barrier.outcome is BarrierOutcome.ABORTED


def test_a_signal_whose_error_was_swallowed_still_aborts() -> None:
    """Python drops an exception that is raised in a finalizer, and later signals are ignored."""

    def before(phase: Phase) -> None:
        if phase is Phase.STOP:
            with suppress(InterruptedBySignalError):
                signal.raise_signal(signal.SIGTERM)

    conductor, barrier = lead(links := Links())
    with interruptible():
        assert "SIGTERM" in str(conductor.run(before).raised)
    assert Phase.STOP not in links.told
    assert barrier.outcome is not BarrierOutcome.DONE
    assert lead(Links())[0].run().raised is None


class SlowLinks(Links):
    """Nodes whose messages of one phase arrive at intervals, on a clock that only these advance."""

    def __init__(self, phase: Phase, interval: float, messages: list[BytesDone | wire.Vote]) -> None:
        super().__init__(lambda node, told: [] if told is phase else yes(node, told))
        self.now, self.advances = 0.0, list[float]()
        self._interval, self._messages, self._voters = interval, messages, list(NODES)
        self._get, self.inbox.get = self.inbox.get, self._next  # type: ignore[method-assign, assignment]

    def _next(self, timeout: float) -> InboxMessage:
        if not self.inbox.empty():
            return self._get()
        if timeout < self._interval or not self._messages:
            raise queue.Empty
        self.now += self._interval
        if isinstance(what := self._messages.pop(0), BytesDone):
            return InboxMessage(NODES[-1], what)
        node = self._voters.pop(0)
        return InboxMessage(node, answer_of(what, node))

    def others_advance(self) -> None:
        self.advances.append(self.now)

    def outcome(self, phases: tuple[Phase, ...], monkeypatch: pytest.MonkeyPatch) -> BarrierOutcome | None:
        """Run the operation with a limit of one and a half intervals for each phase."""
        monkeypatch.setattr(runtime, "monotonic", lambda: self.now)
        barrier = Barrier(EPOCH, NODES, phases)
        limits = dict.fromkeys(phases, timedelta(seconds=1.5 * self._interval))
        PhaseDriver(barrier, self, limits, lambda *_: None).run()  # type: ignore[arg-type]
        return barrier.outcome


def votes(phase: Phase) -> list[wire.Vote]:
    return [wire.Vote(epoch=EPOCH, phase=phase.value, yes=True, json="{}")] * len(NODES)


@pytest.mark.parametrize(
    ("phase", "step", "outcome"),
    [
        (Phase.PAGES, 1, BarrierOutcome.DONE),
        (Phase.PAGES, 0, BarrierOutcome.LOST),
        (Phase.SHADOW, 1, BarrierOutcome.ABORTED),
    ],
)
def test_progress_renews_the_limit_outside_the_pause(
    phase: Phase, step: int, outcome: BarrierOutcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    links = SlowLinks(phase, 0.5, [*(BytesDone(step * n, 99) for n in range(99)), *votes(phase)])
    assert links.outcome(TAKE, monkeypatch) is outcome
    assert not links.advances


def test_a_phase_does_not_time_out_while_answers_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    assert SlowLinks(Phase.STOP, 0.9, [*votes(Phase.STOP)]).outcome(TAKE, monkeypatch) is BarrierOutcome.DONE


def test_restored_trees_are_told_to_wait_for_a_slow_one(monkeypatch: pytest.MonkeyPatch) -> None:
    links = SlowLinks(Phase.PAGES, 1, [*(BytesDone(n, 999) for n in range(999)), *votes(Phase.PAGES)])
    assert links.outcome(RESTORE, monkeypatch) is BarrierOutcome.DONE
    gaps = [later - earlier for earlier, later in pairwise([0.0, *links.advances, links.now])]
    assert max(gaps) < deadlines.HOLD.total_seconds() / 2 and len(gaps) < 50


def test_a_round_is_answered_once_every_node_has_reported() -> None:
    links = Links()
    links.reply = Mock()
    progress = Mock()
    for message in [
        ("n1", RoundReport(1)),
        ("n2", BytesDone(3, 4)),
        ("n2", RoundReport(2)),
        ("n1", RoundReport(3)),
    ]:
        links.inbox.put(InboxMessage(*message))
    limits = dict.fromkeys(TAKE, timedelta(seconds=5))
    PhaseDriver(Barrier(EPOCH, NODES, TAKE), links, limits, progress, lambda reports, _: reports).run()
    assert links.reply.mock_calls == [call({"n1": 1, "n2": 2})]
    assert progress.mock_calls == [call("n2", 3, 4)]


@pytest.mark.parametrize("succeeds", [True, False])
def test_errors_after_the_last_phase(succeeds: bool) -> None:
    """A node's worst error counts. A refusal after a success may have left its tree in any state."""
    links = Links(yes if succeeds else lambda *_: [])
    driver, _ = lead(links, 5 if succeeds else 0)
    driver.run()
    worse = UsageError(what="worse")
    for node in NODES:
        links.inbox.put(InboxMessage(node, answer_of(no(Phase.ABORT, "late"), node)))
    links.inbox.put(InboxMessage("n2", StreamEnded(worse)))
    assert driver.wait_for_participants(timedelta(seconds=5)) == ({"n1", "n2"} if succeeds else {"n2"})
    assert "late" in driver.result.errors["n1"].message
    assert driver.result.errors["n2"] is worse
