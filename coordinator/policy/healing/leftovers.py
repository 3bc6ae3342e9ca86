"""Cleans up after a command that died while all trees of its job still existed.

Such a command may leave an unfinished migration, which keeps the job paused. It may also leave intents in the
job's record: `leaving` and `stopping`, which say that it was about to kill trees. The agents report no change
in such a job, so the policy would otherwise never look at it again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.interrupted_migration import repeat_outcome
from cw_snapshot.coordinator.cluster.jobs import describe_nodes, tree_states
from cw_snapshot.coordinator.cluster.loss.node_survey import listed_state, survey_of_answers
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)
_MIGRATION_INTERVAL = 15.0
"""Seconds between two looks for an unfinished migration. Each costs a read of the cluster's store."""
_KILL_ARRIVES_WITHIN = 60.0
"""For how many seconds after a command's death a node may still carry out its order to kill a tree."""


class CommandLeftovers:
    """The unfinished migration of one job, and the intents in its record."""

    def __init__(self, jobs: ClusterJobStore, cluster: Callable[[], Cluster]) -> None:
        self._jobs = jobs
        self._cluster = cluster
        self._next_check_at = runtime.monotonic() + _MIGRATION_INTERVAL
        self._applied_migration = ""
        self._abandoned: ClusterJob | None = None
        """The record whose intents no command has been seen to work on since `_abandoned_at`."""
        self._abandoned_at = 0.0

    def may_keep_paused(self, job: ClusterJob) -> bool:
        """Return whether the job may be paused by an abandoned migration whose outcome is not recorded. If
        the outcome is recorded, send it to the job's nodes.

        The outcome (`verdict`) says whether the source or the target runs on. A paused tree asks only the one
        node that decides this, and would wait in vain if that node is dead.
        """
        if runtime.monotonic() < self._next_check_at:
            return False
        self._next_check_at = runtime.monotonic() + _MIGRATION_INTERVAL
        migration = self._jobs.open_migration(job.id)
        if migration is None or migration.operation == self._applied_migration:
            return False
        if self._jobs.is_changing(job.id):  # a command is still at work
            return False
        _log.info("job %s: no command works on its unfinished migration %s", job.id, migration.operation)
        if not migration.verdict:
            return True
        if repeat_outcome(migration, self._cluster().only(job.nodes)):
            self._applied_migration = migration.operation
        return False

    def clear_intents(self, job: ClusterJob) -> None:
        """Clear `leaving` and `stopping` once it is certain that their command has killed no tree.

        If they were cleared too early, killed trees would seem to have failed by themselves. No policy heals
        such a failure.
        """
        now = runtime.monotonic()
        has_intents = job.leaving or job.stopping
        if not has_intents or self._jobs.is_changing(job.id):
            self._abandoned = None
        elif job != self._abandoned:
            self._abandoned = job
            self._abandoned_at = now
        elif now - self._abandoned_at > _KILL_ARRIVES_WITHIN and self._runs(job):
            _log.info("job %s: it runs on, although a command was about to kill it", job.id)
            # A kill may arrive until the nodes are fenced, so they are asked again after that.
            self._jobs.clear_intents(job, lambda: self._fence_all_nodes(job) and self._runs(job))

    def _fence_all_nodes(self, job: ClusterJob) -> bool:
        """Make the job's nodes refuse its earlier holders, and return whether all have answered.

        A command that has lost its hold may only be suspended, and send its orders to kill when it wakes up.
        """
        epoch = self._jobs.epoch(job.id)
        if not epoch:  # without a shared store, a command keeps its lock for as long as it lives
            return True
        answers = describe_nodes(job.id, self._cluster().only(job.nodes), set(job.nodes), epoch)
        unfenced = [node for node, answer in answers.items() if isinstance(answer, CwError)]
        if unfenced:
            _log.info(
                "job %s: the command's intent stays until %s can be fenced", job.id, nodes_text(unfenced)
            )
        return not unfenced

    def _runs(self, job: ClusterJob) -> bool:
        """Ask the nodes whether the job runs. Their own reports lag behind if this runner was suspended."""
        return listed_state(survey_of_answers(job, tree_states(job, self._cluster()))) == "running"
