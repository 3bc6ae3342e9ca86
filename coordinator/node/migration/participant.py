"""What the three roles of a move have in common: everything from YIELD on. And the role of staying."""

from __future__ import annotations

import gc
import os
import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import asdict
from typing import Protocol

from cw_snapshot.coordinator.node.migration.commit import Promise, Terms
from cw_snapshot.coordinator.node.operations.cleanup import recover_dead_operations
from cw_snapshot.coordinator.node.operations.participant import Work, Workplace
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import JobSize
from cw_snapshot.coordinator.protocol.migration_outcome import Verdict
from cw_snapshot.coordinator.protocol.node_requests import MoveOrder
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.decision_log import Ledger
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.migration.paused_peer import Bystander
from cw_snapshot.snapshot.migration.paused_tree import Parked
from cw_snapshot.snapshot.network.routes import Routes
from cw_snapshot.snapshot.network.translation import old_addresses
from cw_snapshot.snapshot.tcp.in_transit import Unheld

Steps = dict[Phase, Callable[[], Facts | None]]


class MoveTooSlowError(CwError):
    """The job's pause reached --max-pause ({seconds:g} s).

    Fix: `cw-snapshot migrate {job} --plan` predicts the pause. Raise --max-pause, or use a faster link with
    --interface.
    """

    code = "move-too-slow"
    exit_code = ExitCode.ABORTED


class MoveCalledOffError(CwError):
    """The move was called off: {why}."""

    code = "move-called-off"
    exit_code = ExitCode.ABORTED


class Part(Protocol):
    """A Departure, an Arrival or a Bystander."""

    def park(self) -> Parked: ...
    def hand_over(self) -> None: ...
    def end(self) -> None: ...
    def abort(self) -> None: ...


class MoveWork(Work):
    """Until YIELD a guard undoes this work if we die. From then on the promise holds."""

    _part: Part | None = None
    _routes: Routes | None = None

    def __init__(self, order: MoveOrder, place: Workplace) -> None:
        self._order = order
        self._place = place
        self._settings = place.settings
        self._ledger = Ledger(place.settings.state_dir)
        self._heard: Facts = {}
        self._findings: list[Finding] = []
        self._promise: Promise | None = None
        self._handed_over = False
        self.pause_limit = place.settings.pause_limit.total_seconds()
        too_slow = MoveTooSlowError(seconds=self.pause_limit, job=order.job)
        self._alarm = threading.Timer(self.pause_limit, self._break, [too_slow])
        self._alarm.daemon = True

    @abstractmethod
    def _steps(self) -> Steps:
        """What this role does before YIELD."""

    def _break(self, error: Exception) -> None:
        """From any thread: make a phase that waits for another node raise this."""

    def _summary(self) -> Facts:
        """What this role reports at the end."""
        return {}

    def hear(self, facts: Facts) -> None:
        self._heard |= facts

    def interrupt(self, why: str) -> None:
        self._break(MoveCalledOffError(why=why))

    def do(self, phase: Phase) -> Facts:
        common: Steps = {
            Phase.PLAN: self._open_ledger,
            Phase.OPEN: self._reach_decider,
            Phase.STOP: self._begin_pause,
            Phase.YIELD: self._yield,
            Phase.WENT: self._decide,
            Phase.SWITCH: lambda: self._promised.switch(),
            Phase.GO: self._go,
            Phase.COMPLETE: self._complete,
        }
        facts: Facts = {}
        for steps in (common, self._steps()):
            if phase in steps:
                facts |= steps[phase]() or {}
        found, self._findings = self._findings, []
        return facts | {"findings": [finding.to_json() for finding in found]}

    def _open_ledger(self) -> None:
        order = self._order
        if not order.plan_only:
            recover_dead_operations()
            self._ledger.open(order.operation, order.decider.key if order.decides else None)

    def _reach_decider(self) -> None:
        order, decider = self._order, self._order.decider
        old_addresses.spare(int(decider.address.rpartition(":")[2]), "udp")
        if not any(decider.answers(order.operation, deadlines.VERDICT_TRY) for _ in range(5)):
            what = "if a move's command dies, the job may stay paused until `migrate --settle`"
            fix = "let nodes reach the agents' port by UDP too"
            evidence = f"no answer from UDP {decider.address}"
            self._findings.append(Finding("verdict-unreachable", Severity.WARNING, what, evidence, fix))

    def _begin_pause(self) -> None:
        gc.disable()  # this process ends soon
        self.stopped_since = time.monotonic()
        self._alarm.start()

    @property
    def _promised(self) -> Promise:
        assert self._promise is not None, "YIELD comes first"
        return self._promise

    def _yield(self) -> None:
        order, part, pid = self._order, self._part, os.getpid()
        assert part is not None and self.stopped_since is not None
        us = {"pid": pid, "starttime": procfs.read_stat(pid).starttime}
        terms = Terms(
            order.operation,
            order.job,
            order.tree,
            order.role,
            part.park().to_json(),
            self._heard.get("routes", {}),
            asdict(order.decider),
            us | {"boot": procfs.boot_id(), "space": procfs.our_space()},
            self.stopped_since + self.pause_limit,
        )
        self._promise = Promise(terms, self._settings.state_dir)
        # In this order somebody is always responsible. If both act, we never said yes, and both undo.
        self._promise.give()
        part.hand_over()
        self._handed_over = True
        self._refuse_if_disturbed()

    def _refuse_if_disturbed(self) -> None:
        if not self._promised.parked.intact():
            raise MoveCalledOffError(why=f"a process of tree {self._order.tree} was killed or resumed")

    def _decide(self) -> None:
        if self._order.decides:
            self._refuse_if_disturbed()
            if self._ledger.write(self._order.operation, Verdict.WENT) is not Verdict.WENT:
                raise MoveCalledOffError(why="a node had asked for the verdict before it fell")

    def _go(self) -> Facts:
        assert self.stopped_since is not None
        self._promised.go()
        paused, self.stopped_since = time.monotonic() - self.stopped_since, None
        return {"pause_seconds": round(paused, 6)}

    def _complete(self) -> Facts:
        facts = self._summary()
        self._promised.complete()
        self._end()
        return facts

    def _end(self) -> None:
        self.stopped_since = None
        self._alarm.cancel()
        self.interrupt("it is over")
        if self._part is not None:
            self._part.end()

    def finish(self, *, durable: bool) -> None:
        """COMPLETE has cleaned up."""

    def undo(self, error: BaseException | None = None) -> None:
        self.stopped_since = None
        self.interrupt("this node gave up")
        try:
            if self._routes is not None and not self._handed_over:
                self._routes.cancel()
        finally:
            try:
                if self._part is not None and not self._handed_over:
                    self._part.abort()
            finally:
                if self._promise is not None:
                    self._promise.keep(Verdict.ENDED)
                    self._end()

    def settle(self) -> None:
        while not self._promised.try_to_keep():
            time.sleep(deadlines.VERDICT_TRY.total_seconds() / 4)
        self._end()


class StayingWork(MoveWork):
    """A tree that stays: it pauses with the others, and its connections follow those that move."""

    def __init__(self, order: MoveOrder, place: Workplace) -> None:
        super().__init__(order, place)
        self._record = place.store.running(order.job)
        tree = trees.find(self._record.root_pid)
        limits = deadlines.take_limits(JobSize(len(tree.members), 0), place.settings.pause_limit, stop=False)
        self._tree = Bystander(tree, name=place.name, limits=limits, guard_log=place.guard_log)

    def _steps(self) -> Steps:
        return {Phase.OPEN: self._open, Phase.STOP: self._tree.stop, Phase.REBUILD: self._fence}

    def _open(self) -> None:
        self._part = self._tree
        self._tree.open()
        self._routes = Routes(self._order.job, self._order.tree, self._record.init)
        self._routes.prepare()

    def _fence(self) -> None:
        assert self._routes is not None
        self._tree.check([Unheld(*one) for one in self._heard.get("unheld", ())])
        self._routes.fence(self._heard["routes"])
