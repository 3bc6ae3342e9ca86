"""The promises that hold after every event: P1, P2, P3, P6, P10 and P11.

They are judged by the truth of the simulation, never by the product's records. Each is checked whenever
something that it depends on changes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from cw_snapshot.coordinator.protocol.lease_rules import majority
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef, decode_commit
from tests.support.simulation.job import JOB, Cause, Tree, job
from tests.support.simulation.repository import backend, pages_name
from tests.support.simulation.scheduler import Machine, Process, scheduler
from tests.support.simulation.trees import Dump, TreeRestore, dumps

_WITNESS_IS_BACK = 20.0
"""Seconds after the end of a fault, on top of a lease's term, from which a witness must renew that lease."""


class Intent(Enum):
    """What the operator has been told about the job."""

    RUN = auto()
    STOPPED = auto()
    EITHER = auto()
    """A command that stops or restores the job runs, or has ended without saying what it has done."""


@dataclass
class Snapshot:
    id: str
    dumps: list[Dump]
    pages: list[str]
    command: Process

    @property
    def is_restorable(self) -> bool:
        return all(dump.restorable for dump in self.dumps) and all(
            name in backend.objects for name in self.pages
        )


@dataclass
class Safety:
    repository: Repository
    intent: Intent = Intent.RUN
    snapshots: list[Snapshot] = field(default_factory=list)
    troubled_until: dict[Machine, float] = field(default_factory=dict)
    """When the last fault of each machine has ended; infinite while it lasts."""
    _unattended: list[Tree] = field(default_factory=list)

    def watch(self) -> None:
        job.on_resume = self._on_resume
        job.on_end = self._on_end
        backend.on_put = self._on_put
        TreeRestore.on_rewind = self._on_rewind

    def _on_resume(self, tree: Tree) -> None:
        for other in job.living():
            is_rival = other.number == tree.number or other.incarnation is not tree.incarnation
            if other is not tree and other.runs and is_rival:
                scheduler.fail(f"P10: {tree} runs while {other} does")
        if self.intent is Intent.STOPPED and not tree.released:
            scheduler.fail(f"P14: the job was stopped, and yet {tree} runs")

    def _on_rewind(self) -> None:
        for tree in job.living():
            if tree.runs:
                scheduler.fail(f"P10: a restore rewinds the job's files while {tree} runs")

    def _on_put(self, name: str, data: bytes) -> None:
        if not name.startswith(layout.SNAPSHOTS):
            return
        ref = SnapshotRef(JOB, name.rpartition("/")[2])
        digests = [node.digest for node in decode_commit(data, ref, self.repository.cipher).nodes]
        manifests = [backend.manifest(digest) for digest in digests]
        if len(manifests) != job.size or None in manifests:
            scheduler.fail(f"P3: {ref.snapshot} is committed before all its trees are stored")
            return
        taken = [dumps[manifest["dump"]] for manifest in manifests]
        if max(dump.at for dump in taken) > min(dump.resumed_at for dump in taken):
            scheduler.fail(f"P2: a tree of {ref.snapshot} went on before all were dumped")
        self.snapshots.append(Snapshot(ref.snapshot, taken, [*map(pages_name, digests)], scheduler.process))
        scheduler.note(f"{ref.snapshot} is committed, at step {taken[0].step}", "repository")

    def _on_end(self, tree: Tree) -> None:
        # A take's worker kills the tree. If it does not confirm that, the command has the agent do it.
        by_worker = scheduler.thread is not None and scheduler.process.role == "worker"
        if tree.cause in (Cause.TAKE, Cause.SIGNAL) and self._is_in_a_take(tree):
            if self._is_saved(tree):
                return
            if by_worker or self._was_healthy(tree):
                scheduler.fail(f"P6: {tree} is killed without a durable snapshot that can be restored")
        if not self._was_healthy(tree):
            return
        if tree.cause is Cause.LEASE and self._should_have_its_lease(tree):
            scheduler.fail(f"P11: the lease has killed {tree}, although a majority of its witnesses is well")
        if tree.cause in (Cause.SIGNAL, Cause.UNDO, Cause.MIGRATED):
            scheduler.fail(f"P11: the job was whole, and yet {tree} is killed")

    def _is_in_a_take(self, tree: Tree) -> bool:
        return any(dump.tree is tree and dump.step == tree.step for dump in dumps.values())

    def _is_saved(self, tree: Tree) -> bool:
        return any(
            dump.tree is tree and dump.step == tree.step
            for snapshot in self.snapshots
            if all(dump.restorable for dump in snapshot.dumps)
            for dump in snapshot.dumps
        )

    def _was_healthy(self, tree: Tree) -> bool:
        """Return whether the job should run, was whole until this tree's end, and is not whole without it."""
        incarnation = tree.incarnation
        others = [other for other in incarnation.living() if other.released]
        is_complete = sorted(other.number for other in (*others, tree)) == list(range(job.size))
        has_run = tree.released and not any(other.migrating for other in (*others, tree))
        # A restore that fails after GO kills its trees again.
        may_be_undone = any(maker.alive for maker in incarnation.makers)
        return self.intent is Intent.RUN and is_complete and has_run and not may_be_undone

    def _should_have_its_lease(self, tree: Tree) -> bool:
        lease = tree.guard.lease
        since = scheduler.now - lease.term - _WITNESS_IS_BACK
        troubled = {machine.name for machine, until in self.troubled_until.items() if until > since}
        # The runner is who tells a witness that is back, so a fault of anything but witnesses is an excuse.
        if tree.machine.name in troubled or troubled - lease.witnesses.keys():
            return False
        return len(lease.witnesses.keys() - troubled) >= majority(lease.witnesses)

    def check_pauses(self) -> None:
        """P1: a tree is paused only while a worker attends to it, or a migration's outcome is unknown. Call
        this every second: a guard needs a moment.
        """
        attended = {process.machine for process in scheduler.processes.values() if process.role == "worker"}
        paused = [tree for tree in job.living() if tree.paused and not tree.migrating]
        unattended = [tree for tree in paused if tree.machine not in attended]
        for tree in unattended:
            if tree in self._unattended:
                scheduler.fail(f"P1: {tree} is left paused")
        self._unattended = unattended
