"""What a migration's source, its destination and a tree that stays on its node have in common: all phases
from YIELD, which prepares the commit, to the end.

A migration is a two-phase commit (docs/internals/migration.md):

    YIELD     each node saves a *prepared record* of its paused tree, and then votes for the commit
    WENT      one destination, the *decider*, records the outcome WENT (committed). An abort is called ENDED
    SWITCH    the job's connections are rerouted
    GO        all trees but the sources' copies resume
    COMPLETE  the sources' copies are killed

With GPUs, all roles also share the work on NCCL. Earlier, CUT brings the ranks to a quiesce point, and DOWN
and LOCK take their communicators down. After GO, UP waits until those work again.
"""

from __future__ import annotations

import gc
import os
from abc import abstractmethod
from contextlib import ExitStack
from dataclasses import asdict
from typing import Any, Protocol, cast

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.pod_probes import ProbeOverride
from cw_snapshot.coordinator.node.phases.cleanup import recover_dead_operations
from cw_snapshot.coordinator.node.phases.communicators import TreeCommunicators
from cw_snapshot.coordinator.node.phases.migration.commit import (
    MigrationCancelledError,
    PreparedRecord,
    PreparedState,
)
from cw_snapshot.coordinator.node.phases.migration.gpu_resume import GpuRecord, living_tree
from cw_snapshot.coordinator.node.phases.participant import OperationContext, Participant
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import PAUSING, Phase
from cw_snapshot.coordinator.protocol.messages import migration as migration_messages
from cw_snapshot.coordinator.protocol.messages.containers import ContainerMigrationInfo
from cw_snapshot.coordinator.protocol.messages.migration import (
    CutInput,
    CutResult,
    MigrationCompleteResult,
    PauseResult,
    PhaseFindings,
    PreCopyInput,
    RebuildInput,
    SourceInput,
)
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject, PhaseHandler
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole, NodeMigrationRequest
from cw_snapshot.coordinator.records.directory import job_lock
from cw_snapshot.coordinator.records.jobs.decision_log import DecisionLog
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.timing import gpu_copy_limit
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.network.routes import TreeRoutes
from cw_snapshot.snapshot.network.translation import old_addresses

PhaseHandlers = dict[Phase, PhaseHandler]
_DECIDER_TRIES = 5


class MigrationTooSlowError(CwError):
    """The job's pause reached --max-pause ({seconds:g} s).

    Fix: `cw-snapshot migrate {job} --plan` predicts the pause. Raise --max-pause, or use a faster link with
    --interface.
    """

    code = "move-too-slow"
    exit_code = ExitCode.ABORTED


class MigratingTree(Protocol):
    """The interface through which a migration's participant controls its tree: a `MigrationSource` on the
    source, a `MigrationTarget` on the destination, or a `PausedPeer` for a tree that stays.
    """

    def paused_tree(self) -> PausedTree: ...
    def dismiss_guard(self) -> None: ...
    def end(self) -> None: ...
    def abort(self) -> None: ...


class MigrationParticipant(Participant):
    """The base class of a migration's source, its destination and a tree that stays. If this worker dies
    before it has prepared the commit (phase YIELD), the tree's guard undoes its work; after that, the agent
    finishes or undoes the migration.
    """

    _guarded_tree: MigratingTree | None = None
    """The tree to abort or end. A subclass sets it when it first touches the tree, so a dry run has none."""
    _record: JobRecord | None = None
    """Of the tree that runs here. A destination has none."""
    _routes: TreeRoutes | None = None
    _source: PreCopyInput
    """The source's description of the migrating tree: its record, size and sockets, and the port from which
    to fetch its pages. Set only on a destination, when the pre-copy begins.
    """
    _rerouting: RebuildInput | None = None
    """How this tree's connections must be rerouted to reach the migrated trees at their new addresses. The
    coordinator sends it with the phase REBUILD, except to a source.
    """

    def __init__(self, request: NodeMigrationRequest, context: OperationContext) -> None:
        self._request = request
        self._context = context
        self._settings = context.settings
        self._store = context.store
        self._container: ContainerMigrationInfo = {}
        self._locks = ExitStack()
        self._probes = ProbeOverride()
        """It ends with this worker."""
        self._decisions = DecisionLog(context.settings.state_dir)

        self._findings: list[Finding] = []
        """Those of the running phase. `run_phase` sends and clears them."""
        self._state: PreparedState | None = None
        """None until the phase YIELD."""
        self._guard_dismissed = False
        """Once this is set, only `_state` may undo the changes to the tree and its routes."""
        self.pause_limit = context.settings.pause_limit.total_seconds()
        self._pause_timer: runtime.Timer | None = None
        self._paused_at = 0.0
        """When the pause began. Unlike `stopped_since`, it is still set after GO."""
        self._most_gpu_bytes = 0
        self._resets: list[list[Any]] = []
        """On a source, the connections that lead out of the job, which are reset after a commit."""
        self._nccl = TreeCommunicators(
            request.job,
            self._tree_here,
            request.nccl or context.settings.nccl_timeout,
            context.confer,
            context.settings,
        )
        """Used only with `migrate --gpu`."""

    def _tree_here(self) -> Tree | None:
        """Return the tree if this node has the copy that runs, or is going to run again."""
        role = self._request.role
        if self._state is None:  # before YIELD, the job can only go on where it ran
            if role is MigrationRole.DESTINATION:
                return None
            return trees.find(self._store.running(self._request.job).root_pid)
        committed = self._decisions.outcome(self._request.operation) is MigrationOutcome.WENT
        discarded_role = MigrationRole.SOURCE if committed else MigrationRole.DESTINATION
        return None if role is discarded_role else living_tree(self._state.tree)

    @abstractmethod
    def _handlers(self) -> PhaseHandlers:
        """Return this role's own work in each phase. It runs after that of `_common_handlers`."""

    def _fail_waits(self, error: Exception) -> None:
        """Make a phase that waits for another node raise `error`. Any thread may call this."""

    def _summary(self) -> MigrationCompleteResult:
        """Return the measurements and notes that this participant reports in the migration's last phase,
        COMPLETE.
        """
        return {}

    def _use_own_store(self) -> None:
        """Keep the record among this node's own jobs, as a job of one container does, and lock it there too.
        The prepared record stays among the trees, where the agent looks for it.
        """
        job = self._request.job
        self._context.store.index.add_missing([job])
        self._store = JobStore(self._settings.state_dir)
        self._container["alone"] = True
        if not self._request.plan_only:  # until this process ends
            self._locks.enter_context(job_lock(self._store.lock_path(job), job))

    def receive_input(self, data: PreCopyInput | CutInput | RebuildInput | SourceInput) -> None:
        self._container |= cast(ContainerMigrationInfo, data.get("container", {}))
        # The inputs carry no tag, so each is known by a key that only it has.
        if "routes" in data:
            self._rerouting = data
        elif "most_gpu_bytes" in data:
            self._most_gpu_bytes = data["most_gpu_bytes"]
        elif "outline" in data:
            self._source = data
        else:
            self._resets = data.get("resets", [])

    def interrupt(self, why: str) -> None:
        self._fail_waits(MigrationCancelledError(why=why))

    def _common_handlers(self) -> PhaseHandlers:
        common: PhaseHandlers = {
            Phase.PLAN: self._open_decision_log,
            Phase.YIELD: self._prepare,
            Phase.WENT: self._commit,
            Phase.SWITCH: lambda: self._prepared.switch(),
            **migration_messages.GO.run_by(self._go),
            **migration_messages.COMPLETE.run_by(self._complete),
        }
        if self._request.gpu:
            common |= {
                **migration_messages.CUT.run_by(self._cut),
                Phase.DOWN: lambda: self._nccl.down(verify=self._request.role is MigrationRole.SOURCE),
                Phase.LOCK: lambda: self._nccl.release(dumped=self._request.role is MigrationRole.SOURCE),
                **migration_messages.UP.run_by(self._up),
            }
        else:
            common |= {Phase.OPEN: self._warn_if_decider_unreachable, Phase.STOP: self._begin_pause}
        return common

    def run_phase(self, phase: Phase) -> JsonObject:
        if phase in PAUSING:
            self._probes.begin(self._record)
        phase_result: dict[str, object] = {}
        for handlers in (self._common_handlers(), self._handlers()):
            if phase in handlers:
                phase_result.update(handlers[phase]() or {})
        findings = self._findings
        self._findings = []
        return {**phase_result, **PhaseFindings(findings=[finding.to_json() for finding in findings])}

    def _open_decision_log(self) -> None:
        request = self._request
        if not request.plan_only:
            recover_dead_operations()
            self._decisions.open(request.operation, request.decider.key if request.decides else None)

    def _warn_if_decider_unreachable(self) -> None:
        """Warn if the node that records the outcome (the decider) does not answer over UDP."""
        request = self._request
        decider = self._request.decider
        _, _, port = decider.address.rpartition(":")
        old_addresses.exempt_port(int(port), "udp")
        tries = range(_DECIDER_TRIES)
        if not any(decider.is_reachable(request.operation, deadlines.OUTCOME_RETRY) for _ in tries):
            what = "if the `migrate` command dies, the job may stay paused until `cw-snapshot settle`"
            fix = "let nodes reach the agents' port by UDP too"
            evidence = f"no answer from UDP {decider.address}"
            self._findings.append(Finding("verdict-unreachable", Severity.WARNING, what, evidence, fix))

    def _begin_pause(self) -> None:
        gc.disable()  # a collection would lengthen the pause, and this process ends soon
        self._paused_at = runtime.monotonic()
        self.stopped_since = self._paused_at
        too_slow = MigrationTooSlowError(seconds=self.pause_limit, job=self._request.job)
        self._pause_timer = runtime.start_timer(self.pause_limit, lambda: self._fail_waits(too_slow))

    def _cut(self) -> CutResult:
        """Bring the ranks to a quiesce point. With GPUs, the pause begins here."""
        self._warn_if_decider_unreachable()
        self._findings += self._nccl.choose_nics()
        runs_here = self._request.role is not MigrationRole.DESTINATION
        labels = self._store.running(self._request.job).labels if runs_here else {}
        self._nccl.seek_step_end(labels)
        self._begin_pause()
        self._findings += self._nccl.quiesce(self._most_gpu_bytes)
        return {"ranks": len(self._nccl.ranks.pids), "communicators": self._nccl.treatment}

    def _stop_renewing(self) -> None:
        """Call this before the threads of ranks are held or stopped."""
        self._nccl.stop_renewing()
        self._nccl.renew_while_down()

    def _gpu_record(self) -> GpuRecord | None:
        request = self._request
        gpu_bytes = self._most_gpu_bytes
        if request.nccl is None:
            return None
        new_addresses = request.addresses if request.role is MigrationRole.DESTINATION else None
        limit = gpu_copy_limit(gpu_bytes) + deadlines.nccl_resumed(deadlines.nccl_up(request.nccl, gpu_bytes))
        return {
            "own": dict(new_addresses.own) if new_addresses else {},
            "peers": dict(self._rerouting["routes"]["moves"]) if self._rerouting else {},
            "seconds": limit.total_seconds(),
        }

    def _up(self) -> PauseResult:
        self._await_ranks()
        return {"pause_seconds": round(runtime.monotonic() - self._paused_at, 6)}

    def _await_ranks(self) -> None:
        """Wait until the ranks that run here have their communicators again.

        :raises GpuLostError, NcclLostError: they did not come back, and were killed.
        """
        if self._state is not None and self._request.gpu:
            if self._state.lost:
                raise self._state.lost
            self._nccl.follow_tree()
        self._findings += self._nccl.conclude(aborted=self.aborted)

    @property
    def _prepared(self) -> PreparedState:
        assert self._state is not None, "YIELD comes first"
        return self._state

    def _prepare(self) -> None:
        """Write down all that a commit or an abort needs, and take the paused tree over from its guard."""
        request = self._request
        migrating_tree = self._guarded_tree
        pid = os.getpid()
        assert migrating_tree is not None and self.stopped_since is not None
        record = PreparedRecord(
            operation=request.operation,
            job=request.job,
            tree=request.tree,
            role=request.role,
            parked=migrating_tree.paused_tree().to_json(),
            routes=self._rerouting["routes"].copy() if self._rerouting else {"resets": self._resets},
            decider=asdict(request.decider),
            worker={
                "pid": pid,
                "starttime": procfs.read_stat(pid).starttime,
                "boot": procfs.boot_id(),
                "space": procfs.own_pid_namespace(),
            },
            due=self.stopped_since + self.pause_limit,
            gpu=self._gpu_record(),
            container=self._container,
        )
        self._state = PreparedState(record, self._settings.state_dir, self._routes)
        # Save first, so that the guard or the watchdog is always responsible for the tree. If we die in
        # between, both act; but then we never voted yes, so both undo.
        self._state.save()
        migrating_tree.dismiss_guard()
        self._guard_dismissed = True
        self._state.check_intact()

    def _commit(self) -> None:
        if self._request.decides:
            self._prepared.commit()

    def _go(self) -> PauseResult:
        assert self.stopped_since is not None
        self._prepared.go()
        pause_seconds = runtime.monotonic() - self.stopped_since
        self.stopped_since = None
        return {"pause_seconds": round(pause_seconds, 6)}

    def _complete(self) -> MigrationCompleteResult:
        summary = self._summary()
        self._prepared.complete()
        if self._routes is not None:
            summary["notes"] = [*summary.get("notes", []), *self._routes.notes]
        self._end()
        return summary

    def _end(self) -> None:
        self.stopped_since = None
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        self.interrupt("it is over")
        if self._guarded_tree is not None:
            self._guarded_tree.end()

    def finish(self, *, durable: bool) -> None:
        """Do nothing: the migration's last phase, COMPLETE, has already cleaned up."""

    def undo(self, error: BaseException | None = None) -> None:
        self.stopped_since = None
        self.interrupt("this node gave up")
        self._nccl.stop_renewing()
        self._nccl.note_cause(error)
        # Each step runs even if an earlier one fails, so that the tree does not stay paused.
        try:
            if self._routes is not None and not self._guard_dismissed:
                self._routes.cancel()
        finally:
            try:
                if self._guarded_tree is not None and not self._guard_dismissed:
                    self._guarded_tree.abort()
            finally:
                self._record_abort()

    def _record_abort(self) -> None:
        """Record the outcome ENDED, and apply it to the tree if that is prepared."""
        if self._state is not None:
            self._state.apply(MigrationOutcome.ENDED)
            self._end()
        elif not self._request.plan_only:
            # We have not voted for the commit. The agent records that too, but it may be dead.
            with dropping(OSError, CwError):
                self._decisions.write(self._request.operation, MigrationOutcome.ENDED)

    def finish_undo(self) -> None:
        self._await_ranks()

    def settle(self) -> None:
        while not self._prepared.try_to_resolve():
            runtime.sleep(deadlines.OUTCOME_RETRY.total_seconds() / 4)
        self._end()
        self._await_ranks()
