"""One node's part of the take of a job that may use GPUs."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from cw_snapshot.coordinator.node.operations.take import TakeParticipant
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.snapshot.take.gpu_take import GpuTreeTake


class GpuTakeParticipant(TakeParticipant):
    """A :class:`TakeParticipant` that moves GPU memory to the host before the usual phases.

    The tree is paused from the lock onward, and its node waits for others that may have more to copy.
    """

    _kind = GpuTreeTake
    _told: Mapping[str, Any] = {}
    """What PLAN has found."""

    def _handlers(self) -> dict[Phase, Callable[[], Facts]]:
        more = {
            Phase.PLAN: self._prepare,
            Phase.LOCK: self._lock,
            Phase.HOLD: self._hold,
            Phase.RELEASE: self._release,
        }
        return {**super()._handlers(), **more}

    @property
    def _with_gpus(self) -> GpuTreeTake:
        node = self._tree_take
        assert isinstance(node, GpuTreeTake)
        return node

    def _prepare(self) -> Facts:
        self._told = self._preflight()
        self._with_gpus.prepare()
        return {}

    def _lock(self) -> Facts:
        self.stopped_since, self.pause_limit = time.monotonic(), deadlines.GPU.total_seconds()
        self._with_gpus.lock()
        return {}

    def _hold(self) -> Facts:
        self._with_gpus.hold()
        return {}

    def _open(self) -> Facts:
        self._with_gpus.open()
        return dict(self._told)

    def _stop_tree(self) -> Facts:
        self.pause_limit = self._settings.pause_limit.total_seconds()
        return super()._stop_tree()

    def _go(self) -> Facts:
        if not self._order.stop:
            self._with_gpus.restore()
            # Its threads still wait for the other nodes.
            self.stopped_since, self.pause_limit = time.monotonic(), deadlines.GPU.total_seconds()
        return {}

    def _release(self) -> Facts:
        if not self._order.stop:
            self._with_gpus.release()
        return self._pause_over()
