"""The part of a tree that stays on its node while other trees of the job are migrated."""

from __future__ import annotations

from cw_snapshot.coordinator.node.phases.migration.participant import MigrationParticipant, PhaseHandlers
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.node_requests import NodeMigrationRequest
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.migration.paused_peer import PausedPeer
from cw_snapshot.snapshot.network.routes import TreeRoutes
from cw_snapshot.snapshot.network.tcp.in_transit import InTransitEnd
from cw_snapshot.snapshot.network.translation.route_records import top_process


class StayingParticipant(MigrationParticipant):
    """Pauses a tree that does not migrate, and reroutes its connections to the trees that do."""

    def __init__(self, request: NodeMigrationRequest, context: OperationContext) -> None:
        super().__init__(request, context)
        self._record = context.store.running(request.job)
        tree = trees.find(self._record.root_pid)
        limits = deadlines.take_limits(
            DeadlineInputs(len(tree.members), 0), context.settings.pause_limit, stop=False
        )
        self._tree = PausedPeer(tree, name=context.name, limits=limits, guard_log=context.guard_log)

    def _handlers(self) -> PhaseHandlers:
        return {
            Phase.PLAN: self._plan,
            # With GPUs the pause begins before OPEN.
            (Phase.AHEAD if self._request.gpu else Phase.OPEN): self._open,
            Phase.STOP: self._stop,
            Phase.REBUILD: self._fence,
        }

    def _plan(self) -> None:
        if self._request.gpu:
            self._findings += self._nccl.filter_findings([], plan_only=self._request.plan_only)

    def _stop(self) -> None:
        self._stop_renewing()
        self._tree.stop()

    def _open(self) -> None:
        if self._request.plan_only:
            return
        self._part = self._tree
        self._tree.open()
        self._routes = TreeRoutes(self._request.job, self._request.tree, top_process(self._record.root_pid))
        self._routes.prepare()

    def _fence(self) -> None:
        assert self._routes is not None and self._rerouting is not None
        self._tree.check([InTransitEnd(*one) for one in self._rerouting.get("unheld", ())])
        self._routes.fence(self._rerouting["routes"])
