"""Notices the observed Slurm jobs that a preemption or a node's failure interrupts."""

from __future__ import annotations

import math
from collections.abc import Iterable

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob

_ASK_SECONDS = 60
"""Slurm remembers an ended job for five minutes by default."""
_INTERRUPTED_ENDS = ("PREEMPTED", "NODE_FAIL")


class InterruptionCounter:
    """Slurm does not tell why it has requeued a job, so a requeue by the job's owner counts too."""

    def __init__(self) -> None:
        self._running: dict[tuple[int, int], SqueueJob] = {}
        """By number and attempt."""
        self._gone: dict[int, float] = {}
        """The GPU-seconds of the jobs that have given up their nodes for an unknown reason, by number."""
        self._asked_at = -math.inf
        self.interrupted: list[float] = []
        """The GPU-seconds of each interrupted attempt. The reader removes them."""

    def note(self, observed: Iterable[SqueueJob]) -> None:
        """Compare the observed jobs that hold nodes with those of the last call."""
        running = {(job.number, job.attempt): job for job in observed}
        numbers = {number for number, _ in running}
        for attempt in self._running.keys() - running.keys():
            job = self._running[attempt]
            gpu_seconds = job.gpus * max(0, runtime.time() - job.started)
            if job.preempted or job.number in numbers:
                self.interrupted.append(gpu_seconds)
            else:
                self._gone[job.number] = gpu_seconds
        self._running = running
        if self._gone and runtime.monotonic() - self._asked_at > _ASK_SECONDS:
            self._asked_at = runtime.monotonic()
            self._ask_slurm()

    def _ask_slurm(self) -> None:
        states = slurm_queue.states_of_jobs()
        for number in list(self._gone):
            state = states.get(number)
            if state == "COMPLETING":  # its end is not decided yet
                continue
            gpu_seconds = self._gone.pop(number)
            if state in _INTERRUPTED_ENDS or not slurm_queue.has_ended(state):
                self.interrupted.append(gpu_seconds)

    def forget(self) -> None:
        """Start over, as when no job is observed any more. The jobs that then seem to vanish still run."""
        self._running = {}
