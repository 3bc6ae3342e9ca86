"""The source's part of a migration, until it is prepared to commit (docs/internals/migration.md).

    PLAN        runs preflight, and describes the tree for its destination
    AHEAD       measures the link, and pre-copies the memory
    LOCK, HOLD  with GPUs only: move GPU memory to the host
    OPEN, STOP  start criu, and stop the tree
    SKELETON    dumps the tree, and sends the images
    REBUILD     sends the last pages

The base class (`participant.py`) runs the later phases.
"""

from __future__ import annotations

from dataclasses import asdict
from datetime import timedelta
from typing import cast

from cw_snapshot.coordinator.dataplane.page_stream import PageStreamSender
from cw_snapshot.coordinator.host.caller_context import ordinary_uid
from cw_snapshot.coordinator.node.lease_guard_start import lease_of
from cw_snapshot.coordinator.node.mirror.ranks import detach_ranks, kept_detached
from cw_snapshot.coordinator.node.phases.migration.gpu_pause import predict_gpu_pause
from cw_snapshot.coordinator.node.phases.migration.participant import MigrationParticipant, PhaseHandlers
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.node.phases.refusals import ContainerMigrationError
from cw_snapshot.coordinator.node.phases.take_predictor import TakePredictor
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.messages import migration as migration_messages
from cw_snapshot.coordinator.protocol.messages.migration import (
    MigrationCompleteResult,
    OutlineJson,
    SourceDumpResult,
    SourcePlanResult,
    TreeFigures,
)
from cw_snapshot.coordinator.protocol.messages.mirror import mirror_budget
from cw_snapshot.coordinator.protocol.messages.records import JobRecordJson
from cw_snapshot.coordinator.protocol.node_requests import NodeMigrationRequest
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, read_records
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.findings import LOSS
from cw_snapshot.snapshot.gpu.nccl.control import NcclRanks
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.migration.source import MigrationSource
from cw_snapshot.snapshot.preflight.prediction import tree_size
from cw_snapshot.snapshot.preflight.prediction.calibration import cores
from cw_snapshot.snapshot.take.gpu_take import GpuTreeTake

_SAMPLE_TIME = timedelta(seconds=2)
"""How long `migrate --plan` watches the job's memory to estimate how fast the job changes it."""


class SourceParticipant(MigrationParticipant):
    """Sends a tree of this node to its destination.

    :raises CwError: the job does not run here.
    """

    def __init__(self, request: NodeMigrationRequest, context: OperationContext) -> None:
        super().__init__(request, context)
        views = read_records([request.job], JobStore(context.settings.state_dir).find)
        is_single_container = any(view.runs and view.record.standby for view in views)
        if is_single_container and ordinary_uid() is None:
            self._use_own_store()
        self._record: JobRecord = self._store.running(request.job)
        if self._record.standby:
            # The coordinator has chosen no standby for this tree. It must get exactly this error: after any
            # other refusal, its `--or-restart` would stop the job.
            if not request.containers:
                raise ContainerMigrationError(job=request.job)
            self._container["standby"] = self._record.standby
        tree = trees.find(self._record.root_pid)
        if mirror_budget(self._record.labels):
            self._locks.enter_context(kept_detached(self._store, self._record, plan_only=request.plan_only))
            detach_ranks(member.pid for member in tree.living)
        self._size = tree_size.read(tree)
        size = DeadlineInputs(self._size.processes, self._size.private_bytes, self._size.connections)
        self._tree = MigrationSource(
            tree,
            criu=find_criu(),
            name=context.name,
            limits=deadlines.take_limits(size, context.settings.pause_limit, stop=False),
            guard_log=context.guard_log,
            log_level=context.settings.criu_log_level,
            library_bytes=context.settings.library_copies,
            gpu=request.gpu,
        )
        self._stream = PageStreamSender(request.link_host, request.link_key, request.more_link_hosts)

    def _handlers(self) -> PhaseHandlers:
        return {
            **migration_messages.PLAN.run_by(self._plan),
            **migration_messages.PRE_COPY.run_by(self._pre_copy),
            Phase.LOCK: lambda: self._gpus.lock(),
            Phase.HOLD: self._hold,
            Phase.OPEN: self._tree.open,
            Phase.STOP: self._tree.stop,
            **migration_messages.SKELETON.run_by(self._dump),
            Phase.REBUILD: self._tree.drain,
        }

    @property
    def _gpus(self) -> GpuTreeTake:
        assert self._tree.gpus is not None, "only with `migrate --gpu`"
        return self._tree.gpus

    def _hold(self) -> None:
        self._stop_renewing()
        self._gpus.communicators = self._nccl.treatment
        self._gpus.hold()

    def _plan(self) -> SourcePlanResult:
        findings = self._tree.preflight(self._size)
        gpus = self._tree.gpus
        if gpus:
            findings = self._nccl.filter_findings(findings, plan_only=self._request.plan_only)
        self._findings += findings
        return {
            "gpu_processes": gpus.count_gpus(self._size).gpu_processes if gpus else 0,
            "gpu_bytes": gpus.gpu_bytes if gpus else 0,
            "outline": cast(OutlineJson, self._tree.requirements(plan_only=self._request.plan_only)),
            "record": cast(JobRecordJson, asdict(self._record)),
            "lease": lease_of(self._store, self._record),
            "port": self._stream.port,
            "ports": self._stream.ports,
            "cores": cores(),
            "processes": self._size.processes,
        }

    def _pre_copy(self) -> TreeFigures:
        """Send memory ahead of the pause, and return the figures from which the pause is predicted."""
        self._stream.accept(deadlines.PLAN)  # the destination connects once it has found nothing in the way
        rate = self._stream.probe()
        private_bytes = self._size.private_bytes
        gpus = self._tree.gpus
        if gpus or self._record.standby:
            if not self._request.plan_only:
                self._guarded_tree = self._tree
                self._tree.pre_copy(self._stream, self._context.progress)
            # With GPUs or in a container, all private memory counts as changing.
            changing_bytes = private_bytes = self._tree.whole_bytes(self._size)
            if gpus and not self._request.plan_only:
                gpus.prepare()
        elif self._request.plan_only:
            changing_bytes = self._tree.sample_changes(_SAMPLE_TIME)
        else:
            self._guarded_tree = self._tree
            self._tree.pre_copy(self._stream, self._context.progress)
            changing_bytes = self._tree.changed_bytes()
        # No shadow tells what has changed in shared memory and carried files, so they count in full.
        untracked_bytes = self._size.shared_bytes + self._size.carried_bytes
        return {
            "bytes": private_bytes + untracked_bytes,
            "changing_bytes": changing_bytes + untracked_bytes,
            "link_bytes_per_second": round(rate),
            **(self._predict_gpus() if gpus else {}),
        }

    def _predict_gpus(self) -> TreeFigures:
        gpus = self._gpus
        take = TakePredictor(self._request.job, self._settings).predict(gpus.count_gpus(self._size))
        nccl = bool(NcclRanks(member.pid for member in gpus.tree.living).pids)
        pause = predict_gpu_pause(take, gpus.bytes_by_gpu.values(), nccl=nccl)
        return {"gpu_bytes": gpus.gpu_bytes, "gpu_pause": pause}

    def _dump(self) -> SourceDumpResult:
        sockets = self._tree.skeleton()
        return {
            "sockets": sockets,
            "losses": [str(note) for note in self._tree.notes if note.variant == LOSS],
            **self._tree.connections.facts,
            "unread_terminals": self._tree.unread_terminals(),
        }

    def _fail_waits(self, error: Exception) -> None:
        self._stream.fail(error)

    def _summary(self) -> MigrationCompleteResult:
        self._findings += self._tree.notes
        stats = self._tree.stats
        return {
            "ahead_bytes": stats["ahead_bytes"],
            "changed_bytes": stats["changed_bytes"],
            "ahead_pause_seconds": stats["ahead_pause_seconds"],
            "wire_bytes": self._stream.wire_bytes,
            "notes": self._stream.notes,
        }

    def undo(self, error: BaseException | None = None) -> None:
        self._context.keep_log(self._tree.log, error)
        super().undo(error)
