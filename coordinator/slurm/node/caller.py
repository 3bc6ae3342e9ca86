"""The cw-task at the other end of a connection, as the kernel identifies it."""

from __future__ import annotations

import socket
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.local_socket import SocketPeer, UnknownPeerError, peer_of
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.local_tasks import WrapperFacts
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.slurm.node import gang_places
from cw_snapshot.coordinator.slurm.node.gang_places import GangPlace
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes.slurm_tasks import SlurmStepId, served_by

_T = TypeVar("_T")
_TASKS_EACH_SECOND = 1000


@dataclass(frozen=True, slots=True)
class CallingTask:
    """A task of a gang has the gang's name as its `step`, and its rank and size there in its `facts`."""

    settings: Settings
    peer: SocketPeer
    step: SlurmStepId
    daemon: int
    """The pid of its slurmstepd. Unlike the step's number, it differs after a requeue."""
    facts: WrapperFacts
    unplaced: CallingTask | None = None

    @classmethod
    def of(cls, connection: socket.socket, settings: Settings) -> CallingTask:
        """:raises UnknownPeerError: the process is no task's wrapper."""
        peer = peer_of(connection)
        # The peer is a cw-reaper, whose parent is cw-task, whose parent is slurmstepd.
        parent = procfs.read_stat(peer.pid).ppid
        daemon = procfs.read_stat(parent).ppid
        facts = local_tasks.read(peer.pid)
        if facts and facts.container:  # Apptainer and the outer wrapper are in between
            daemon = next(filter(served_by, procfs.ancestors(peer.pid)), daemon)
        step = served_by(daemon)
        peer.confirm()
        if step is None or facts is None:
            raise UnknownPeerError()
        return cls(settings, peer, step, daemon, facts).placed(gang_places.read(settings, daemon))

    @property
    def alone(self) -> CallingTask:
        """The task with the step and rank that Slurm has given it."""
        return self.unplaced or self

    def placed(self, place: GangPlace) -> CallingTask:
        own = self.alone
        if not place.gang:
            return own
        facts = replace(own.facts, rank=place.first_rank + own.facts.rank, size=place.size)
        return replace(own, step=SlurmStepId(own.step.job, place.gang), facts=facts, unplaced=own)

    @property
    def documents(self) -> SlurmDocuments:
        return SlurmDocuments(open_store(self.settings))

    @property
    def poll_seconds(self) -> float:
        """How often this node reads the store for the step. A larger step has more nodes that do."""
        return min(5, 0.4 + self.facts.size / _TASKS_EACH_SECOND)

    def job_record(self) -> SlurmJobRecord | None:
        return self.documents.find(self.step.job, self.peer.uid)


class SingleFlightCache(Generic[_T]):
    """Lets the tasks of a step on this node share one question to Slurm or to the store."""

    def __init__(self) -> None:
        self._lock = runtime.new_lock()
        self._answers: dict[Hashable, tuple[float, Future[_T]]] = {}

    def get(self, key: Hashable, ask: Callable[[], _T], seconds: float) -> _T:
        """Return what `ask` has returned for this key within so many seconds, or else call it."""
        now = runtime.monotonic()
        with self._lock:
            self._answers = {
                cached_key: (expiry, future)
                for cached_key, (expiry, future) in self._answers.items()
                if now < expiry or not future.done()
            }
            if key not in self._answers:
                self._answers[key] = (now + seconds, runtime.in_background(ask))
            _, answer = self._answers[key]
        return answer.result()

    def keep(self, key: Hashable, seconds: float) -> None:
        """Keep the key's answer for `seconds` from now."""
        with self._lock:
            if key in self._answers:
                _, answer = self._answers[key]
                self._answers[key] = (runtime.monotonic() + seconds, answer)
