"""One node's part of the take of a job that may use GPUs (docs/internals/gpu.md).

It puts these phases around those of `take.py`:

    PLAN            preflight and preparations, while the job still runs
    LOCK, HOLD      the driver locks the GPUs; the tree's threads are held, and GPU memory moves to the host
    OPEN to SHADOW  as in any take
    GO              GPU memory moves back, while the threads still wait
    RELEASE         the threads run again, now that all nodes have their GPU memory back
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.gpu.choice import GpuAbility
from cw_snapshot.coordinator.node.gpu.copy_choice import allowed_copies
from cw_snapshot.coordinator.node.gpu_harm.watch import HarmWatch, any_dies, has_stopped_takes, is_watched
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.node.phases.take import TakeParticipant
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages import take as take_messages
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseHandler
from cw_snapshot.coordinator.protocol.messages.take import PauseEndResult, PreflightResult
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.coordinator.records.jobs.termination import killed_on_purpose
from cw_snapshot.snapshot.gpu.backend import (
    GpuCopyLostError,
    GpuLockCrashedError,
    GpuLostError,
    GpuStateRejectedError,
    GpuStepFailedError,
)
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.take.arena_take import ArenaTreeTake, OptionalArenaTreeTake
from cw_snapshot.snapshot.take.gpu_take import GpuTreeTake
from cw_snapshot.snapshot.take.tree_take import TreeTake


class GpuTakeParticipant(TakeParticipant):
    """A :class:`TakeParticipant` that moves GPU memory to the host before the usual phases.

    The tree is paused from the moment that the driver locks its GPUs, also while it waits for other nodes
    that have more GPU memory to copy.
    """

    _preflight_result: PreflightResult
    """The result of preflight. It runs before the GPUs are locked (phase PLAN), and is reported later, when
    criu starts (phase OPEN).
    """
    _harm_watch: HarmWatch | None = None
    """Only for an unchanged job that uses GPUs. `nccl_take.py` begins it, and hands it over."""
    _held_pids: Sequence[int] = ()
    """The CUDA processes, while their memory moves to the host and after that has failed."""

    def __init__(self, request: NodeTakeRequest, context: OperationContext) -> None:
        super().__init__(request, context)
        self._copies = allowed_copies(self._record.labels if self._record else {}, self._settings)
        # They are prepared before the coordinator refuses the take, and may be what has harmed a job.
        if self._copies and self._record and has_stopped_takes(self._record, self._settings):
            self._copies = set()
        if self._settings.gpu_custom_storage:
            self._kind = ArenaTreeTake
        else:
            self._kind = OptionalArenaTreeTake if GpuAbility.CUSTOM_STORAGE in self._copies else GpuTreeTake

    def _count_gpus(self, tree_take: TreeTake, facts: TreeSize) -> TreeSize:
        assert isinstance(tree_take, GpuTreeTake)
        return tree_take.count_gpus(facts)

    def _handlers(self) -> dict[Phase, PhaseHandler]:
        return {
            **super()._handlers(),
            **take_messages.PREPARED.run_by(self._prepare),
            Phase.LOCK: self._lock,
            Phase.HOLD: self._hold,
            **take_messages.RELEASE.run_by(self._release),
        }

    @property
    def _with_gpus(self) -> GpuTreeTake:
        tree_take = self._tree_take
        assert isinstance(tree_take, GpuTreeTake)
        return tree_take

    def _prepare(self) -> take_messages.PreparedResult:
        self._preflight_result = self._preflight()
        self._with_gpus.local_memory = GpuAbility.LOCAL_MEMORY in self._copies
        self._with_gpus.prepare()
        prepared: take_messages.PreparedResult = {"record": self._preflight_result["record"]}
        if self._record and is_watched(self._record) and self._with_gpus.used_gpus:
            self._harm_watch = HarmWatch(
                self._record, self._context.store, self._request, self._settings, self._with_gpus.used_gpus
            )
            prepared["gpu_use"] = self._harm_watch.describe()
        return prepared

    def _lock(self) -> None:
        self._restart_pause_clock()
        self._with_gpus.lock()

    def _restart_pause_clock(self) -> None:
        """Count the pause from now, against the limit for the GPUs' phases."""
        self.stopped_since = runtime.monotonic()
        self.pause_limit = deadlines.GPU.total_seconds()

    def _hold(self) -> None:
        self._held_pids = self._with_gpus.cuda_pids if self._harm_watch else ()
        self._with_gpus.hold()
        self._held_pids = ()

    def _open(self) -> PreflightResult:
        self._with_gpus.open()
        return self._preflight_result

    def _stop_tree(self) -> None:
        self.pause_limit = self._settings.pause_limit.total_seconds()
        super()._stop_tree()

    def _go(self) -> PauseEndResult:
        if not self._request.stop:
            self._with_gpus.restore()
            self._restart_pause_clock()  # the tree's threads still wait for the other nodes
        return {}

    def _release(self) -> PauseEndResult:
        if self._request.stop:
            self._with_gpus.stay_paused()
        else:
            self._with_gpus.release()
        return self._pause_over()

    @contextmanager
    def _noting_loss(self, cause: BaseException | None = None) -> Iterator[None]:
        """End the take in the block, and then act if that or its `cause` has lost the job's GPU state."""
        try:
            yield
        except GpuLostError as error:
            cause = cause if isinstance(cause, GpuLostError) else error
            raise
        finally:
            watch = self._harm_watch
            if watch and isinstance(cause, GpuLostError):
                self._harm_watch = None
                watch.note_loss(cause, has_ended=self._job_ended())

    def undo(self, error: BaseException | None = None) -> None:
        with self._noting_loss(error):
            super().undo(error)
            # With its threads held, a process can't end by itself.
            if self._harm_watch and isinstance(error, GpuStepFailedError) and any_dies(self._held_pids):
                raise GpuLostError(evidence=[*error.evidence, "a process has died in the checkpoint"])

    def finish(self, *, durable: bool) -> None:
        with self._noting_loss():
            super().finish(durable=durable)
        # Only a take that an agent runs has `confer`, the callback to a remote coordinator.
        # In a cluster only this node knows how fast its GPUs copy. Later predictions read it there.
        is_cluster_take = self._context.confer and not self._request.plan_only
        if is_cluster_take and self._context.op:
            self._context.op.result = dict(self.report.to_json())

    def explain(self, error: BaseException) -> BaseException:
        # The job may have crashed by now, but not by its own fault.
        if isinstance(error, GpuCopyLostError | GpuLockCrashedError | GpuStateRejectedError):
            return error
        if isinstance(error, GpuLostError) and self._record:
            has_crashed = self._job_ended() and not killed_on_purpose(self._record)
            if has_crashed:  # as a process without its GPU soon does
                return error
        return super().explain(error)
