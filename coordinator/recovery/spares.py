"""Replacing some nodes of a job with spares, in agreement with its scheduler."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.jobs import vacant_nodes
from cw_snapshot.coordinator.migration.plan import NoSpareError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.recovery.node_survey import NodeSurvey, undecided_migration_nodes
from cw_snapshot.coordinator.schedulers import Scheduler
from cw_snapshot.errors import CwError


@dataclass(frozen=True, slots=True)
class NodeReplacement:
    """Gets spare nodes for a job from its scheduler, and afterwards gives back the nodes that the job does
    not use.

    :param notes: collects the scheduler's errors from giving them back. They are not raised, since the job no
        longer depends on those nodes.
    """

    job: ClusterJob
    jobs: ClusterJobStore
    cluster: Cluster
    scheduler: Scheduler
    notes: list[str]
    plan_only: bool = False

    def to_replace(
        self, broken: Sequence[str], named: Sequence[str], found: NodeSurvey
    ) -> tuple[list[str], list[str]]:
        """Return two lists: the job's nodes that are unreachable or declared broken, and a spare for each
        from those that the user has `named`. The second is empty if the user named none.

        Spares that are idle and not drained are preferred. A node that answers again is not replaced, unless
        it is declared broken.
        """
        job, awake = self.job, found.awake
        dead = [node for node in dict.fromkeys(job.nodes) if node not in awake or node in broken]
        usable = [node for node in named if node in awake and node not in job.nodes]
        if named and len(usable) < len(dead):
            unfit = [
                f"{n} {'is a node of the job' if n in awake else 'does not answer'}"
                for n in named
                if n not in usable
            ]
            raise NoSpareError(job=job.id, evidence=[f"one is needed for each of {', '.join(dead)}", *unfit])
        drained = []
        if len(usable) > len(dead):
            with suppress(CwError):  # it only orders them
                drained = [node for node, state in self.scheduler.states(usable).items() if state.draining]
        return dead, sorted(usable, key=lambda node: (node in drained, node not in found.idle))[: len(dead)]

    @contextmanager
    def acquire(
        self, old: Sequence[str], named: Sequence[str], found: NodeSurvey, drain: str | None
    ) -> Iterator[dict[str, str]]:
        """Get a spare for each node in `old`, and yield the mapping from old node to spare. On exit, give
        back to the scheduler those of the old and spare nodes that the job does not run on.

        :param named: one spare for each old node, or empty to let the scheduler choose.
        :param drain: if given, the nodes that the job has left are drained, with this text as the reason.
        :raises CwError: there are too few spares.
        """
        new = list(named)
        if old and not named:
            idle = [node for node in found.idle if node not in self.job.nodes]
            new = self.scheduler.spares(len(old), idle=idle, plan_only=self.plan_only)
        elif named and not self.plan_only:
            self.scheduler.claim(named)
        try:
            yield dict(zip(old, new, strict=True))
        finally:
            if not self.plan_only:
                self._release(old, new, drain)

    def _release(self, old: Sequence[str], new: Sequence[str], drain: str | None) -> None:
        used = [
            *(self.jobs.find(self.job.id) or self.job).nodes,
            *undecided_migration_nodes(self.jobs, self.job.id),
        ]
        if unused := [node for node in new if node not in used]:
            with self._errors_as_notes():
                # A recovery on another machine may use our spare, and leaves no trace in our records.
                self.scheduler.release(vacant_nodes(self.job.id, self.cluster.only(unused)))
        for node in old:
            if node not in used:
                with self._errors_as_notes():  # the next must still be drained
                    self.scheduler.leave(node, drain)

    @contextmanager
    def _errors_as_notes(self) -> Iterator[None]:
        try:
            yield
        except CwError as error:
            self.notes.append(" ".join([error.message, *error.evidence]))
