"""The coordinator's side of a migration's two-phase commit: record it, and see that every node applies it.

The commit itself is one durable write on one chosen destination, so that it does not depend on this command:
see `PreparedState.commit` in coordinator/node/phases/migration/commit.py. If this command dies, the next one
finishes the migration (coordinator/cluster/interrupted_migration.py).

The outcome, or `verdict`, is WENT (committed) or ENDED (aborted). To *settle* a migration is to find its
outcome and have all nodes apply it. Until then the migration is *open* in the store of the job's record.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.interrupted_migration import SettledMigration, settle
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Barrier, BarrierOutcome
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, OpenMigration
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError, HoldLostError
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode


class MigrationUnfinishedError(CwError):
    """Job {job} {state}, but {nodes} has not confirmed that the job's processes have resumed there. The rest
    of the job waits for these processes.

    Fix: bring back the agent on {nodes}, or repair the network to that agent. The node then finishes the
    migration by itself. If the node does not, run `cw-snapshot settle {job}`.
    """

    code = "move-unfinished"
    exit_code = ExitCode.HARMED


class MigratedTreeLostError(CwError):
    """Job {job} {state}, but no longer runs on {nodes}.

    Fix: see `cw-snapshot logs {job}`. Then stop the job, and restore its last snapshot. If the job runs
    behind cw-standby, restart all its containers to restore it.
    """

    code = "moved-tree-lost"
    exit_code = ExitCode.HARMED


class MigratedRanksLostError(CwError):
    """Job {job} was migrated, but its NCCL communicators or GPUs did not come back afterwards, so its ranks
    were killed. The steps since its last snapshot are lost.

    Fix: `cw-snapshot stop {job}`, then `cw-snapshot restore latest:{job} --nodes {nodes}`. You can also name
    the job's old nodes. `cw-snapshot logs {job}` has NCCL's reason.
    """

    code = "moved-nccl-lost"
    exit_code = ExitCode.HARMED


class MigratedRanksUnknownError(CwError):
    """Job {job} was migrated, but it is unknown whether its NCCL communicators came back on {unknown}.

    Fix: see in `cw-snapshot logs {job}` whether it makes steps. If not, `cw-snapshot stop {job}`, then
    `cw-snapshot restore latest:{job} --nodes {nodes}`.
    """

    code = "moved-nccl-unknown"
    exit_code = ExitCode.HARMED


class TwoPhaseCommit:
    """Keeps the job's record in step with one migration's commit. The caller holds the job's lock.

    The calls come in this order:

    1. :meth:`announce`, before the pause, and only with a cluster store.
    2. :meth:`prepare`, in the pause.
    3. :meth:`record_commit`, after the commit.
    4. :meth:`conclude`, always, even if a failure has skipped the others.
    """

    def __init__(self, jobs: ClusterJobStore, cluster: Cluster) -> None:
        self._jobs = jobs
        self._cluster = cluster
        self._open: OpenMigration | None = None
        """The migration, from the order to prepare until all its phases are done."""
        self._announced: OpenMigration | None = None
        """The migration as it was planned before the pause."""
        self._prepared: OpenMigration | None = None
        """The migration as the nodes were asked to prepare it. Unlike `_open`, it is never cleared."""
        self.unrecorded: CwError | None = None
        """Why the store did not take the last write. The migration then stays open there, and the next
        command that reads the job's record finishes it.
        """

    @contextmanager
    def _recording(self) -> Iterator[None]:
        """Keep the store's error in :attr:`unrecorded`, in place of raising it."""
        self.unrecorded = None
        try:
            yield
        except (ClusterStoreUnreachableError, HoldLostError) as error:
            self.unrecorded = error

    def announce(self, planned: OpenMigration) -> None:
        """Before the pause, record in a shared store the migration as it is planned. The pause must not wait
        for that store, and the nodes must not commit what it does not know.
        """
        self._jobs.save_migration(planned)
        self._announced = planned

    @property
    def is_open(self) -> bool:
        """Whether the nodes were asked to prepare the migration's commit, and some may not have finished
        their part.
        """
        return self._open is not None

    def prepare(self, migration: OpenMigration) -> None:
        """Record that a migration is about to commit, so that a later command can finish it if this one dies.
        Call it before the phase YIELD, in which the nodes prepare the commit.
        """
        self._jobs.revise_migration(migration)
        self._open = self._prepared = migration

    def record_commit(self) -> None:
        """Put the destination nodes into the job's record. This must precede the end of the source trees, or
        the job would seem dead.
        """
        assert self._open is not None, "prepare comes first"
        with self._recording():
            self._jobs.record_outcome(self._open, MigrationOutcome.WENT)

    def job_after(self, settled: SettledMigration | None) -> ClusterJob | None:
        """Return the job's new record if the migration is committed but the store lacks that; else None.

        :param settled: the result of :meth:`conclude`. After :meth:`prepare`, None means that all went well.
        """
        if not self._prepared or not self.unrecorded:
            return None
        is_committed = settled is None or settled.verdict is MigrationOutcome.WENT
        return self._prepared.job_after if is_committed else None

    def conclude(
        self, barrier: Barrier, *, committed: bool, patience: timedelta = deadlines.GO
    ) -> SettledMigration | None:
        """Close the record of the unfinished migration. If the migration did not get through all its phases,
        first tell every node whether it was committed or aborted.

        :param committed: the destination node that decides the outcome has confirmed the commit.
        :param patience: how long the nodes may take to apply the outcome.
        :returns: the outcome, and the nodes that have not confirmed it; None if all phases were done, or no
            node was asked to prepare the commit.
        :raises MigrationUndecidedError: no node that answers knows the outcome.
        """
        if self._open is None:
            if self._announced:
                with self._recording():
                    self._jobs.close_migration(self._announced.job)
            return None
        if barrier.outcome is BarrierOutcome.DONE:
            if not self.unrecorded:
                with self._recording():
                    self._jobs.close_migration(self._open.job)
            self._open = None
            return None

        # If we don't know the outcome, `settle` asks the nodes for it.
        known_outcome = None
        if committed:
            known_outcome = MigrationOutcome.WENT
        elif barrier.outcome is BarrierOutcome.ABORTED:
            known_outcome = MigrationOutcome.ENDED
        return settle(
            self._jobs,
            self._open,
            self._cluster,
            known=known_outcome,
            recording=self._recording,
            patience=patience,
        )


def refuse_if_waiting(job: ClusterJob, settled: SettledMigration) -> list[str]:
    """Check that the nodes on which the job is to run have carried out the migration's commit or abort.
    Return a message for each other node that has not, and so may still hold a paused copy of a tree.

    :param job: the job's record after the commit or abort.
    :raises MigrationUnfinishedError: a node of the job may not know the outcome.
    :raises MigratedTreeLostError: a node of the job is dead.
    """
    state = "was migrated" if settled.verdict is MigrationOutcome.WENT else "stays where it was"
    dead_nodes = [node for node in settled.dead if node in job.nodes]
    if dead_nodes:
        raise MigratedTreeLostError(job=job.id, state=state, nodes=nodes_text(dead_nodes))
    unconfirmed_nodes = [node for node in settled.waiting if node in job.nodes]
    if unconfirmed_nodes:
        raise MigrationUnfinishedError(job=job.id, state=state, nodes=nodes_text(unconfirmed_nodes))
    return [
        f"{node} may still hold a paused copy of the job's processes; "
        "the node removes that copy once it is back"
        for node in settled.waiting
    ]
