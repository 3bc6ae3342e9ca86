"""Commit or abort a migration on this node. :meth:`PreparedState.commit` is the commit point.

In the phase YIELD, each node prepares: its tree stays paused until the outcome, commit or abort, is known,
and a file holds all that is needed to apply either outcome. That file outlives the worker. Whoever holds the
tree's lock applies the outcome, and every step may be repeated.

The outcome WENT means committed, and ENDED means aborted. One destination, the *decider*, records it first.

What each role does (docs/internals/migration.md):

              source                  destination               tree that stays on its node
    switch    notes that it has left  reroutes, unlocks         reroutes
    go        -                       resumes                   resumes
    complete  kills its copy          keeps its files' changes  -
    an abort  unlocks, resumes        kills its copy            cancels the rerouting, resumes

To *unlock* a tree is to let its TCP packets pass again, which are blocked while it is dumped and rebuilt.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import cast

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.keeper_start import dismiss_keeper
from cw_snapshot.coordinator.node.jobs.migrating_containers import MIGRATED_RECORD
from cw_snapshot.coordinator.node.jobs.watcher_start import start_watcher
from cw_snapshot.coordinator.node.phases.migration import gpu_resume
from cw_snapshot.coordinator.node.phases.migration.prepared_record import PreparedRecord as PreparedRecord
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode, MigrationOutcome
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole
from cw_snapshot.coordinator.records.directory import write_json
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.decision_log import DecisionLog
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.coordinator.records.jobs.migration_files import PREPARED_FILE
from cw_snapshot.coordinator.records.jobs.rollback_marks import mark_left
from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry, mark_arrived
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.network.routes import TreeRoutes
from cw_snapshot.snapshot.network.translation.route_records import RouteChanges

_log = logging.getLogger(__name__)


class MigrationCancelledError(CwError):
    """The migration was cancelled: {why}."""

    code = "move-called-off"
    exit_code = ExitCode.ABORTED
    blames = Blame.OTHER_NODE


class PreparedState:
    """A paused tree that waits to learn whether its migration is committed or aborted.

    After a commit, call :meth:`switch`, :meth:`go` and :meth:`complete`. :meth:`apply` does all steps of
    either outcome.

    :param routes: the tree's, if they were prepared before the pause.
    """

    def __init__(self, record: PreparedRecord, state_dir: Path, routes: TreeRoutes | None = None) -> None:
        self.record = record
        self.tree = PausedTree.from_json(record.parked)
        self._role = MigrationRole(record.role)
        self._routes = routes or TreeRoutes(record.job, record.tree, self.tree.top)
        self._decisions = DecisionLog(state_dir)
        self._state_dir = state_dir
        numbered_store = tree_store(state_dir, record.tree)
        # A job of one container (`alone`) has its record among the node's own jobs.
        self._store = JobStore(state_dir) if record.container.get("alone") else numbered_store
        self._path = numbered_store.folder(record.job) / PREPARED_FILE
        self._standby_key = record.container.get("standby", "")
        self.release_gpus: Callable[[], None] | None = None
        """Set by a destination's worker, whose cw-gpu has started the driver already."""
        self.lost: CwError | None = None
        """Why the tree did not get its GPUs back, and was killed."""

    def save(self) -> None:
        """Write promise.json, with which the agent can commit or abort this tree's migration if the worker
        dies. It is not synced, because the job is paused, and a crash of the node ends the tree anyway.
        """
        write_json(self._path, asdict(self.record), durable=False)

    def check_intact(self) -> None:
        """Check that every process of the tree is still there and paused.

        :raises MigrationCancelledError: one was killed or resumed.
        """
        if not self.tree.intact():
            raise MigrationCancelledError(why=f"a process of tree {self.record.tree} was killed or resumed")

    def commit(self) -> None:
        """Commit the migration, by writing and syncing its outcome to this node's disk. Only the one
        destination that was chosen to record the outcome calls this, in the commit phase (WENT).

        After this write the job continues on the destinations and never on the sources, even if the
        coordinator or a worker dies.

        :raises MigrationCancelledError: a process of the tree was killed or resumed, or the migration is
            aborted already.
        """
        self.check_intact()
        if self._decisions.write(self.record.operation, MigrationOutcome.WENT) is not MigrationOutcome.WENT:
            raise MigrationCancelledError(
                why="a node stopped waiting before the commit, which aborted the migration"
            )

    def learn_outcome(self) -> MigrationOutcome | None:
        """Try once to learn whether the migration is committed or aborted; None if there is no answer. Asking
        aborts a migration that is not yet committed.
        """
        operation = self.record.operation
        # Only the decider's log has the secret that authenticates questions about the outcome.
        is_decider = bool(self._decisions.key(operation))
        if is_decider:
            return self._decisions.write(operation, MigrationOutcome.ENDED)
        recorded_outcome = self._decisions.outcome(operation)
        return recorded_outcome or DecidingNode(**self.record.decider).ask_outcome(
            operation, deadlines.OUTCOME_RETRY
        )

    def try_to_resolve(self) -> bool:
        """Finish or undo this tree's migration if we can learn whether it was committed, or clean up if the
        job was stopped. Return whether nothing is left to do.
        """
        outcome = self.learn_outcome()
        if outcome:
            self.apply(outcome)
        elif not (self._store.knows(self.record.job) and self._store.find(self.record.job).runs):
            self._discard()  # somebody has stopped the job
            self._path.unlink(missing_ok=True)
        return not self._path.exists()

    def apply(self, outcome: MigrationOutcome) -> None:
        """Do all steps of a commit or an abort on this node."""
        _log.info(
            "migration %s has the outcome %s; this tree is %s", self.record.operation, outcome, self._role
        )
        if outcome is MigrationOutcome.WENT:
            self.switch()
            self.go()
            self.complete()
        else:
            self._abort(outcome)

    def _abort(self, outcome: MigrationOutcome) -> None:
        with dropping(OSError):  # a full disk must not keep the job paused
            self._decisions.write(self.record.operation, outcome)
        if self._role is MigrationRole.DESTINATION:
            self._discard()
            self._store.forget(self.record.job)
        elif self._role is MigrationRole.STAYING:
            self._routes.cancel()
            self._resume(moved=False)
        else:
            self.tree.unlock()
            self._resume(moved=False)
        self._path.unlink(missing_ok=True)

    def _resume(self, *, moved: bool) -> None:
        gpu = self.record.gpu
        if gpu and self._role is not MigrationRole.STAYING:
            release = self.release_gpus
            self.release_gpus = None
            gpu_error = gpu_resume.resume_gpus(self.tree, release)
            self.lost = gpu_error or self.lost
        self.tree.resume()
        if gpu:
            gpu_resume.resume_ranks(self.tree, gpu if moved else None)

    def _discard(self) -> None:
        self.tree.discard()
        if self._role is not MigrationRole.SOURCE:
            self._routes.cancel()

    def switch(self) -> None:
        """Reroute the job's network connections to the migration's destinations. This comes after the commit,
        while all trees are still paused.
        """
        # First: should the deciding node die, `--assume-dead` must find out that a node has acted.
        self._decisions.write(self.record.operation, MigrationOutcome.WENT)
        if self._role is not MigrationRole.SOURCE:
            self._routes.switch(cast(RouteChanges, self.record.routes))
        elif self._standby_key:
            StandbyRegistry(self._state_dir).mark_moved(
                self._standby_key, self.record.container.get("to", "")
            )
            with dropping(CwError, OSError):
                mark_left(self._store.find(self.record.job).record)
        if self._role is MigrationRole.DESTINATION:
            self.tree.unlock()
            if self._standby_key and self._store.knows(self.record.job):
                mark_arrived(self._store.find(self.record.job).record)

    def go(self) -> None:
        """Resume the tree, unless it is the source's copy."""
        if self._role is not MigrationRole.SOURCE:
            self._resume(moved=True)

    def complete(self) -> None:
        """End the source's copy of the tree, and make the committed migration's changes permanent."""
        if self._role is MigrationRole.SOURCE:
            if "resets" in self.record.routes and self.record.routes["resets"]:  # noqa: RUF019 (for mypy)
                with dropping(CwError):  # the source must end in any case
                    self.tree.reset_peers(self.record.routes["resets"])
            with dropping(CwError):
                dismiss_keeper(self._store.find(self.record.job).record)
            self.tree.discard(spare_init=bool(self._standby_key))
        elif self._role is MigrationRole.DESTINATION:
            self.tree.commit_files()
        job = self.record.container.get("job")
        if job:
            self._keep_record(ClusterJob(**job))
        self._path.unlink(missing_ok=True)
        if self._role is MigrationRole.DESTINATION:
            with dropping(CwError):
                start_watcher(self._store, self._store.running(self.record.job), gpu=bool(self.record.gpu))
        # This comes last, because many routes take seconds, and the agent kills an overdue worker for as long
        # as promise.json exists.
        if self._role is not MigrationRole.SOURCE:
            self._routes.complete()

    def _keep_record(self, job: ClusterJob) -> None:
        """Keep the record of a job in containers on the node of its tree 0, whose standby needs it."""
        if not self.record.container.get("alone"):
            ClusterJobStore(self._state_dir).follow(job)
        elif self._store.knows(job.id):
            write_json(Path(self._store.find(job.id).record.status).with_name(MIGRATED_RECORD), asdict(job))
