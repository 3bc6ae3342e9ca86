"""The part of a tree that stays on its node while other trees of the job are migrated.

The base class (`participant.py`) runs the phases from the commit on, with the `_guarded_tree` and `_routes`
that are set here. See docs/internals/migration.md.

A job's *former* addresses are those that its trees had before earlier restores or migrations. The coordinator
may send a digest of their table, and later only the changes, unless we answer that our table differs.
"""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.node.phases.migration.participant import MigrationParticipant, PhaseHandlers
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.messages.migration import STAYING_PLAN, StayingPlanResult
from cw_snapshot.coordinator.protocol.node_requests import NodeMigrationRequest
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.migration.paused_peer import PausedPeer
from cw_snapshot.snapshot.network.routes import TreeRoutes
from cw_snapshot.snapshot.network.tcp.in_transit import InTransitEnd
from cw_snapshot.snapshot.network.translation import former_changes
from cw_snapshot.snapshot.network.translation.route_records import top_process


class StayingParticipant(MigrationParticipant):
    """Pauses a tree that does not migrate, and reroutes its connections to the trees that do."""

    def __init__(self, request: NodeMigrationRequest, context: OperationContext) -> None:
        super().__init__(request, context)
        self._record: JobRecord = context.store.running(request.job)
        tree = trees.find(self._record.root_pid)
        limits = deadlines.take_limits(
            DeadlineInputs(len(tree.members), 0), context.settings.pause_limit, stop=False
        )
        self._tree = PausedPeer(tree, name=context.name, limits=limits, guard_log=context.guard_log)
        self._own_routes = TreeRoutes(request.job, request.tree, top_process(self._record.root_pid))
        self._former: Mapping[str, str] = {}
        """Where the job's former addresses lead so far. The coordinator may send only the changes to it."""

    def _handlers(self) -> PhaseHandlers:
        return {
            **STAYING_PLAN.run_by(self._plan),
            # With GPUs the pause begins before OPEN.
            (Phase.AHEAD if self._request.gpu else Phase.OPEN): self._open,
            Phase.STOP: self._stop,
            Phase.REBUILD: self._fence,
        }

    def _plan(self) -> StayingPlanResult:
        if self._request.gpu:
            self._findings += self._nccl.filter_findings([], plan_only=self._request.plan_only)
        if not self._request.former_digest:
            return {}
        self._former = self._own_routes.read_former()
        return {"lacks_former": former_changes.digest_of(self._former) != self._request.former_digest}

    def _stop(self) -> None:
        self._stop_renewing()
        self._tree.stop()

    def _open(self) -> None:
        if self._request.plan_only:
            return
        self._guarded_tree = self._tree
        self._tree.open()
        self._routes = self._own_routes
        self._routes.prepare()

    def _fence(self) -> None:
        """Drop incoming packets from the migrating trees, until the connections to them are rerouted."""
        assert self._routes is not None and self._rerouting is not None
        # `unheld` are connection ends that criu could not dump, since no descriptor holds them.
        self._tree.check([InTransitEnd(*end) for end in self._rerouting["unheld"]])
        routes = self._rerouting["routes"]
        # The prepared record gets the whole table, so that the agent can finish if this worker dies.
        if "former_changes" in routes:
            routes["former"] = former_changes.applied(self._former, routes.pop("former_changes"))
        self._routes.fence(routes)
