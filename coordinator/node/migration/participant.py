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

from cw_snapshot.coordinator.node.migration.commit import PreparedRecord, PreparedState
from cw_snapshot.coordinator.node.operations.cleanup import recover_dead_operations
from cw_snapshot.coordinator.node.operations.participant import OperationContext, Participant
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.protocol.node_requests import NodeMigrationRequest
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.decision_log import DecisionLog
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.migration.paused_peer import PausedPeer
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.network.routes import TreeRoutes
from cw_snapshot.snapshot.network.translation import old_addresses
from cw_snapshot.snapshot.tcp.in_transit import InTransitEnd

PhaseHandlers = dict[Phase, Callable[[], Facts | None]]


class MigrationTooSlowError(CwError):
    """The job's pause reached --max-pause ({seconds:g} s).

    Fix: `cw-snapshot migrate {job} --plan` predicts the pause. Raise --max-pause, or use a faster link with
    --interface.
    """

    code = "move-too-slow"
    exit_code = ExitCode.ABORTED


class MigrationCancelledError(CwError):
    """The move was called off: {why}."""

    code = "move-called-off"
    exit_code = ExitCode.ABORTED


class MigratingTree(Protocol):
    """A Departure, an Arrival or a Bystander."""

    def paused_tree(self) -> PausedTree: ...
    def dismiss_guard(self) -> None: ...
    def end(self) -> None: ...
    def abort(self) -> None: ...


class MigrationParticipant(Participant):
    """Until YIELD a guard undoes this work if we die. From then on the promise holds."""

    _part: MigratingTree | None = None
    _routes: TreeRoutes | None = None

    def __init__(self, order: NodeMigrationRequest, place: OperationContext) -> None:
        self._order = order
        self._place = place
        self._settings = place.settings
        self._ledger = DecisionLog(place.settings.state_dir)
        self._heard: Facts = {}
        self._findings: list[Finding] = []
        self._promise: PreparedState | None = None
        self._handed_over = False
        self.pause_limit = place.settings.pause_limit.total_seconds()
        too_slow = MigrationTooSlowError(seconds=self.pause_limit, job=order.job)
        self._alarm = threading.Timer(self.pause_limit, self._fail_waits, [too_slow])
        self._alarm.daemon = True

    @abstractmethod
    def _handlers(self) -> PhaseHandlers:
        """What this role does before YIELD."""

    def _fail_waits(self, error: Exception) -> None:
        """From any thread: make a phase that waits for another node raise this."""

    def _summary(self) -> Facts:
        """What this role reports at the end."""
        return {}

    def receive_input(self, facts: Facts) -> None:
        self._heard |= facts

    def interrupt(self, why: str) -> None:
        self._fail_waits(MigrationCancelledError(why=why))

    def run_phase(self, phase: Phase) -> Facts:
        common: PhaseHandlers = {
            Phase.PLAN: self._open_decision_log,
            Phase.OPEN: self._reach_decider,
            Phase.STOP: self._begin_pause,
            Phase.YIELD: self._prepare,
            Phase.WENT: self._commit,
            Phase.SWITCH: lambda: self._prepared.switch(),
            Phase.GO: self._go,
            Phase.COMPLETE: self._complete,
        }
        facts: Facts = {}
        for steps in (common, self._handlers()):
            if phase in steps:
                facts |= steps[phase]() or {}
        found, self._findings = self._findings, []
        return facts | {"findings": [finding.to_json() for finding in found]}

    def _open_decision_log(self) -> None:
        order = self._order
        if not order.plan_only:
            recover_dead_operations()
            self._ledger.open(order.operation, order.decider.key if order.decides else None)

    def _reach_decider(self) -> None:
        order, decider = self._order, self._order.decider
        old_addresses.exempt_port(int(decider.address.rpartition(":")[2]), "udp")
        if not any(decider.is_reachable(order.operation, deadlines.OUTCOME_RETRY) for _ in range(5)):
            what = "if a move's command dies, the job may stay paused until `migrate --settle`"
            fix = "let nodes reach the agents' port by UDP too"
            evidence = f"no answer from UDP {decider.address}"
            self._findings.append(Finding("verdict-unreachable", Severity.WARNING, what, evidence, fix))

    def _begin_pause(self) -> None:
        gc.disable()  # this process ends soon
        self.stopped_since = time.monotonic()
        self._alarm.start()

    @property
    def _prepared(self) -> PreparedState:
        assert self._promise is not None, "YIELD comes first"
        return self._promise

    def _prepare(self) -> None:
        order, part, pid = self._order, self._part, os.getpid()
        assert part is not None and self.stopped_since is not None
        us = {"pid": pid, "starttime": procfs.read_stat(pid).starttime}
        terms = PreparedRecord(
            order.operation,
            order.job,
            order.tree,
            order.role,
            part.paused_tree().to_json(),
            self._heard.get("routes", {}),
            asdict(order.decider),
            us | {"boot": procfs.boot_id(), "space": procfs.own_pid_namespace()},
            self.stopped_since + self.pause_limit,
        )
        self._promise = PreparedState(terms, self._settings.state_dir)
        # In this order somebody is always responsible. If both act, we never said yes, and both undo.
        self._promise.save()
        part.dismiss_guard()
        self._handed_over = True
        self._refuse_if_disturbed()

    def _refuse_if_disturbed(self) -> None:
        if not self._prepared.parked.intact():
            raise MigrationCancelledError(why=f"a process of tree {self._order.tree} was killed or resumed")

    def _commit(self) -> None:
        if self._order.decides:
            self._refuse_if_disturbed()
            if self._ledger.write(self._order.operation, MigrationOutcome.WENT) is not MigrationOutcome.WENT:
                raise MigrationCancelledError(why="a node had asked for the verdict before it fell")

    def _go(self) -> Facts:
        assert self.stopped_since is not None
        self._prepared.go()
        paused, self.stopped_since = time.monotonic() - self.stopped_since, None
        return {"pause_seconds": round(paused, 6)}

    def _complete(self) -> Facts:
        facts = self._summary()
        self._prepared.complete()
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
                    self._promise.apply(MigrationOutcome.ENDED)
                    self._end()

    def settle(self) -> None:
        while not self._prepared.try_to_resolve():
            time.sleep(deadlines.OUTCOME_RETRY.total_seconds() / 4)
        self._end()


class StayingParticipant(MigrationParticipant):
    """A tree that stays: it pauses with the others, and its connections follow those that move."""

    def __init__(self, order: NodeMigrationRequest, place: OperationContext) -> None:
        super().__init__(order, place)
        self._record = place.store.running(order.job)
        tree = trees.find(self._record.root_pid)
        limits = deadlines.take_limits(
            DeadlineInputs(len(tree.members), 0), place.settings.pause_limit, stop=False
        )
        self._tree = PausedPeer(tree, name=place.name, limits=limits, guard_log=place.guard_log)

    def _handlers(self) -> PhaseHandlers:
        return {Phase.OPEN: self._open, Phase.STOP: self._tree.stop, Phase.REBUILD: self._fence}

    def _open(self) -> None:
        self._part = self._tree
        self._tree.open()
        self._routes = TreeRoutes(self._order.job, self._order.tree, self._record.init)
        self._routes.prepare()

    def _fence(self) -> None:
        assert self._routes is not None
        self._tree.check([InTransitEnd(*one) for one in self._heard.get("unheld", ())])
        self._routes.fence(self._heard["routes"])
