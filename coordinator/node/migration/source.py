"""The source's part of a move, until YIELD."""

from __future__ import annotations

from dataclasses import asdict
from datetime import timedelta

from cw_snapshot.coordinator.node.lease_guard_start import lease_of
from cw_snapshot.coordinator.node.migration.participant import MigrationParticipant, PhaseHandlers
from cw_snapshot.coordinator.node.operations.participant import OperationContext
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.node_requests import NodeMigrationRequest
from cw_snapshot.coordinator.protocol.page_stream import PageStreamSender
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.cost import tree_size
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.migration.source import MigrationSource

_SAMPLE_TIME = timedelta(seconds=2)
"""How long a plan watches the memory change."""


class ContainerMigrationError(CwError):
    """Job {job} runs in containers, which can't be moved live.

    Fix: `cw-snapshot take {job} --stop`, and start its containers on the other nodes.
    """

    code = "container-stays"
    exit_code = ExitCode.REFUSED


class SourceParticipant(MigrationParticipant):
    """:raises CwError: the job does not run here."""

    def __init__(self, order: NodeMigrationRequest, place: OperationContext) -> None:
        super().__init__(order, place)
        self._record = place.store.running(order.job)
        if self._record.standby:
            raise ContainerMigrationError(job=order.job)
        tree = trees.find(self._record.root_pid)
        self._job = tree_size.read(tree)
        size = DeadlineInputs(self._job.processes, self._job.private_bytes, self._job.connections)
        self._tree = MigrationSource(
            tree,
            criu=find_criu(),
            name=place.name,
            limits=deadlines.take_limits(size, place.settings.pause_limit, stop=False),
            guard_log=place.guard_log,
            log_level=place.settings.criu_log_level,
            library_bytes=place.settings.library_copies,
        )
        self._link = PageStreamSender(order.link_host, order.link_key)

    def _handlers(self) -> PhaseHandlers:
        return {
            Phase.PLAN: self._plan,
            Phase.AHEAD: self._pre_copy,
            Phase.OPEN: self._tree.open,
            Phase.STOP: self._tree.stop,
            Phase.SKELETON: lambda: {"sockets": self._tree.skeleton(), **self._tree.connections.facts},
            Phase.REBUILD: self._tree.drain,
        }

    def _plan(self) -> Facts:
        self._findings += self._tree.preflight(self._job)
        return {
            "outline": self._tree.requirements(),
            "record": asdict(self._record),
            "lease": lease_of(self._place.store, self._record),
            "port": self._link.port,
            "processes": self._job.processes,
        }

    def _pre_copy(self) -> Facts:
        self._link.accept(deadlines.PLAN)  # the destination dials once it has found nothing in the way
        rate = self._link.probe()
        if self._order.plan_only:
            changing = self._tree.sample_changes(_SAMPLE_TIME)
        else:
            self._part = self._tree
            self._tree.pre_copy(self._link, self._place.progress)
            changing = self._tree.changed_bytes()
        whole = self._job.shared_bytes + self._job.carried_bytes  # no shadow tells what of these has changed
        return {
            "bytes": self._job.private_bytes + whole,
            "changing_bytes": changing + whole,
            "link_bytes_per_second": round(rate),
        }

    def _fail_waits(self, error: Exception) -> None:
        self._link.fail(error)

    def _summary(self) -> Facts:
        self._findings += self._tree.notes
        return {**self._tree.stats, "wire_bytes": self._link.wire_bytes}

    def undo(self, error: BaseException | None = None) -> None:
        self._place.keep_log(self._tree.log, error)
        super().undo(error)
