"""Stand-ins for a tree's take, its GPUs and its NCCL rank. They can be slow, and keep the limits that the
product gives them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from cw_snapshot.coordinator.node.phases import gpu_take, nccl_take, take
from cw_snapshot.snapshot.gpu.nccl import bootstrap_paths, control, plugin_control
from cw_snapshot.snapshot.kernel import tree as kernel_trees
from cw_snapshot.snapshot.kernel.timing import GPU_UNLOCK_LIMIT, TakeLimits, gpu_copy_limit
from cw_snapshot.snapshot.preflight.gpu import nccl_findings
from cw_snapshot.snapshot.process.guard import stop_guarded
from cw_snapshot.snapshot.take.gpu_take import LOCK, PREPARE
from tests.support.simulation.job import Tree, job
from tests.support.simulation.network import network
from tests.support.simulation.scheduler import Machine, scheduler
from tests.support.simulation.threads import Event
from tests.support.simulation.trees import CriuFailedError, TreeTake

_COMMUNICATOR = "c" * 16
_FORK_SECONDS = 1.7
"""What a take's plan assumes for the shadow of a rank with 80 GB."""

slow_until: dict[Machine, float] = defaultdict(float)
"""No work of a machine advances before this time."""
stalled_until: dict[Machine, float] = defaultdict(float)


def _ends_within(seconds: float, limit: timedelta) -> bool:
    """Wait for work that usually takes `seconds`, and return whether it has ended in time."""
    seconds += max(0.0, slow_until[scheduler.process.machine] - scheduler.now)
    scheduler.sleep(min(seconds, limit.total_seconds()))
    return seconds <= limit.total_seconds()


def _work(name: str, seconds: float, limit: timedelta) -> None:
    if not _ends_within(seconds, limit):
        raise CriuFailedError(why=f"{name} took longer than {limit.total_seconds():g} s")


def _try_to_stop(tree: Any, limit: timedelta, *_: object) -> Any:
    if not _ends_within(0.01, limit):
        raise kernel_trees.StopTimeoutError(limit_ms=limit.total_seconds() * 1000)
    return tree


class LimitedTreeTake(TreeTake):
    """Stands in for `TreeTake` and `GpuTreeTake`."""

    uses_rdma = False

    def __init__(self, tree: SimpleNamespace, *, limits: TakeLimits, **options: Any) -> None:
        super().__init__(tree, **options)
        self._limits = limits

    def count_gpus(self, facts: object) -> object:
        return facts

    def prepare(self) -> None:
        _work("preparing the driver", 0.5, PREPARE)

    def lock(self) -> None:
        _work("locking the GPUs", 0.5, LOCK)
        ranks[self._simulated].hold_threads()

    def hold(self) -> None:
        _work("the copy to the host", 10, gpu_copy_limit(self.gpu_bytes))

    def open(self) -> None:
        _work("criu's start", 0.05, self._limits.open)
        super().open()

    def stop(self) -> None:
        stop_guarded(self.tree, Mock(), self._limits, self.times)
        super().stop()

    def skeleton(self) -> None:
        _work("the dump", 0.5, min(self._limits.skeleton, self.times.remaining(self._limits.pause)))
        super().skeleton()

    def shadow(self) -> None:
        _work("the fork", _FORK_SECONDS, min(self._limits.shadow, self.times.remaining(self._limits.pause)))
        super().shadow()

    def go(self) -> None:
        _work("resuming", 0.01, self.times.remaining(self._limits.pause))
        super().go()

    def restore(self) -> None:
        self.go()
        _work("the copy to the GPUs", 5, gpu_copy_limit(self.gpu_bytes))

    def release(self) -> None:
        _work("unlocking the GPUs", 0.1, GPU_UNLOCK_LIMIT)
        ranks[self._simulated].renew()

    def metadata(self) -> dict[str, Any]:
        _work("reading the pages", 0, timedelta.max)
        return super().metadata()


class Rank:
    """Stands in for libcwnccl.so in a tree's one rank (docs/internals/nccl-library.md)."""

    def __init__(self) -> None:
        self._state = "running"
        self._fresh = ""
        self._lease = 0.0
        self._resumes_at = 0.0

    def hold_threads(self) -> None:
        """The lease stands still while the rank's threads do."""
        if scheduler.now <= self._resumes_at:
            self._resumes_at = float("inf")

    def renew(self) -> None:
        self._resumes_at = scheduler.now + self._lease

    def answer(self, tree: Tree, line: str) -> dict[str, Any]:
        command, *arguments = line.split()
        is_slow = scheduler.now < slow_until[tree.machine]
        if scheduler.now > self._resumes_at or command == "thaw":
            self._state = "running"
        if command == "freeze":
            self._state = "frozen"
            self._fresh = ""
            self._lease = int(arguments[0]) / 1000
        elif command == "prepare":
            self._fresh = "f" * 256
        elif self._state != "running":
            following = {
                "arm": "armed",
                "down": "going-down" if is_slow else "down",
                "resume": "coming-up" if is_slow else "running",
            }
            self._state = following.get(command, self._state)
        if self._resumes_at != float("inf"):
            self.renew()
        return {
            "version": 1,
            "state": self._state,
            "why": "",
            "busy": is_slow,
            "comms": [{"id": _COMMUNICATOR, "rank": tree.number, "size": job.size, "fresh": self._fresh}],
            "counts": {_COMMUNICATOR: 1},
            "refusals": [],
            "verbs": False,
        }


ranks: dict[Tree, Rank] = defaultdict(Rank)


class BootstrapGroup(bootstrap_paths.BootstrapGroup):
    def reachable_nics(self, targets: Mapping[str, Any], timeout: timedelta) -> list[str]:
        """The other node's worker must send its token."""
        waited = max(0.0, stalled_until[network.machines[targets[""][0]]] - scheduler.now)
        scheduler.sleep(min(waited, timeout.total_seconds()))
        return [""] if waited < timeout.total_seconds() else []


def _listening(statuses: Any) -> Any:
    address = scheduler.process.machine.address
    return nullcontext([BootstrapGroup(statuses, address, {"": (address, 1)}, "token")])


class _Thread:
    def __init__(self, target: Any, **_: object) -> None:
        self._target = target

    def start(self) -> None:
        self.join = scheduler.start_thread(self._target).join


def install() -> None:
    """Put these stand-ins beneath the product, besides those of `replacements.py`."""
    take.TakeParticipant._kind = LimitedTreeTake
    gpu_take.GpuTreeTake = LimitedTreeTake
    nccl_take.GpuTreeTake = LimitedTreeTake
    kernel_trees.stop = _try_to_stop
    plugin_control.control_socket = lambda pid, _: str(pid)
    plugin_control.request = lambda pid, line, **_: ranks[job.trees[pid]].answer(job.trees[pid], line)
    control.threading = SimpleNamespace(Event=Event, Thread=_Thread)
    bootstrap_paths.listening = _listening
    nccl_findings.before_teardown = lambda findings, _: findings
    nccl_findings.after_teardown = lambda _: []
