"""Moves an unchanged job off its sick or drained nodes: it is saved, and its scheduler starts it again.

`migration.py` finds those nodes, and the scheduler's `JobMover` does the work.

Invariant: a job is stopped only if its scheduler has named healthy nodes that are free for it, or if a
deadline of the administrator has passed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.config.model import MigrateConfig
from cw_snapshot.coordinator.policy.healing import decisions, targets
from cw_snapshot.coordinator.policy.healing.decisions import Blocker, MigrationAttempt
from cw_snapshot.coordinator.policy.healing.health_issues import HealthIssue
from cw_snapshot.coordinator.policy.healing.movers import NO_FREE_NODES, JobMover, MoveOrder, SchedulerDrain
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import CwError

_CHECKS_BETWEEN_OFFERS = 3
"""A job that has to stay asks its scheduler only at every third check, since such a request is costly."""
_MOST_OFFERS = 3
_POLL_SECONDS = 2.0
_STALE_RECORD_SECONDS = 300.0
"""For how long a job's record may still name the nodes that it has left."""
_RETRY_AT_DEADLINE = timedelta(minutes=1)
_LIMIT_FIXES = {
    "cool-down": "wait, drain the node with `--deadline`, or shorten `migrate.cool_down`",
    "out-of-moves": "wait, drain the node with `--deadline`, or raise `migrate.per_hour`",
    "slow-again": "see `cw-snapshot links`",
}
"""An unchanged job can't be migrated by hand."""


def is_overdue(
    sources: Sequence[str],
    drains: Mapping[str, SchedulerDrain],
    since: Mapping[str, float],
    rules: MigrateConfig,
    now: float,
) -> bool:
    """Return whether a job must leave even if it then waits in the queue.

    :param since: when each of the sources was first found sick or drained.
    """
    deadlines = [drains[node].deadline for node in sources if node in drains]
    if rules.deadline is not None:
        deadlines += [since[node] + rules.deadline.total_seconds() for node in sources]
    return any(deadline is not None and now >= deadline for deadline in deadlines)


def limits_at(rules: MigrateConfig, drains: Mapping[str, SchedulerDrain], now: float) -> MigrateConfig:
    """Return the limits on a job's moves. A person's deadline for a node lifts them, so that a job which has
    just moved there does not hold up the maintenance.
    """
    is_due = any(drain.deadline is not None and now >= drain.deadline for drain in drains.values())
    if not (is_due and rules.per_hour):
        return rules
    cool_down = min(rules.cool_down, _RETRY_AT_DEADLINE)
    per_hour = max(rules.per_hour, timedelta(hours=1) // _RETRY_AT_DEADLINE)
    return rules.model_copy(update={"cool_down": cool_down, "per_hour": per_hour})


class Departure:
    """One job's moves."""

    def __init__(self, supervisor: JobSupervisor) -> None:
        self._supervisor = supervisor
        self._drains: Mapping[str, SchedulerDrain] = {}
        self._since: dict[str, float] = {}
        self._blocker: Blocker | None = None
        """The scheduler's last answer, if that has kept the job where it is."""
        self._asked_at = -math.inf
        self._left: tuple[ClusterJob, float] | None = None
        """The record with which the job has last left, and when."""

    async def drain_issues(self, mover: JobMover, job: ClusterJob) -> list[HealthIssue]:
        self._drains = await self._supervisor.in_thread(mover.drains, job)
        return [
            HealthIssue(node, "drain", f"the scheduler drains it: {drain.reason}")
            for node, drain in sorted(self._drains.items())
        ]

    def note_issues(self, issues: Sequence[HealthIssue]) -> None:
        self._since = {issue.node: self._since.get(issue.node, runtime.time()) for issue in issues}
        if not issues:
            self._blocker = None

    async def leave(self, mover: JobMover, job: ClusterJob, rules: MigrateConfig) -> Blocker | None:
        """Move the job off the nodes of its supervisor's issues, or return why it stays."""
        supervisor = self._supervisor
        if self._has_just_left(job):
            return None
        if any(issue.fatal for issue in supervisor.issues):
            fix = (
                "drain that node first; a requeue or an eviction then resumes the job from its last snapshot"
            )
            return Blocker("gpu-failed", "the GPU's state can't be saved", fix)
        limits = limits_at(rules, self._drains, runtime.time())
        sources = decisions.nodes_to_migrate_from(
            supervisor.state, supervisor.issues, job.nodes, limits, supervisor.ticks
        )
        if isinstance(sources, Blocker):
            return replace(sources, fix=_LIMIT_FIXES.get(sources.code, ""))

        must_leave = is_overdue(sources, self._drains, self._since, rules, runtime.time())
        is_recent = supervisor.ticks - self._asked_at < _CHECKS_BETWEEN_OFFERS * rules.every.total_seconds()
        if self._blocker and is_recent and not (must_leave and self._blocker.code == NO_FREE_NODES):
            return self._blocker
        self._asked_at = supervisor.ticks
        async with supervisor.context.choosing:  # two jobs must not count on the same nodes
            offer, avoided = await self._healthy_offer(mover, job, sources)
            self._blocker = None
            if offer is None:
                return None
            if isinstance(offer, Blocker) and not (must_leave and offer.code == NO_FREE_NODES):
                self._blocker = offer
                return offer
            issues = [issue for issue in supervisor.issues if issue.node in sources]
            sick = {issue.node: str(issue) for issue in issues if issue.sign != "drain"}
            free = [] if isinstance(offer, Blocker) else offer
            order = MoveOrder(sources, sick, avoided, free, rules.drain_source)
            has_begun = await self._begin(mover, job, order, issues)
        if has_begun is not True:
            return has_begun or None
        with targets.reserve(supervisor, ()):  # takes must wait
            return await self._await_end(mover, job, issues)

    def _has_just_left(self, job: ClusterJob) -> bool:
        """Return whether this is still the record with which the job has left its nodes."""
        if self._left is None:
            return False
        record, left_at = self._left
        return record == job and self._supervisor.ticks - left_at < _STALE_RECORD_SECONDS

    async def _healthy_offer(
        self, mover: JobMover, job: ClusterJob, sources: Sequence[str]
    ) -> tuple[list[str] | Blocker | None, set[str]]:
        """Return the scheduler's answer, and the nodes that it has offered although they are sick."""
        supervisor = self._supervisor
        unfit: dict[str, str] = {}
        for _ in range(_MOST_OFFERS):
            offer = await supervisor.in_thread(mover.free_nodes, job, sources, set(unfit))
            if isinstance(offer, Blocker) and offer.code == NO_FREE_NODES:
                break
            if not isinstance(offer, list):
                return offer, set()
            unhealthy = await targets.unhealthy(supervisor, job, offer)
            if not unhealthy.keys() & offer:
                return offer, set(unfit) | (unhealthy.keys() - set(job.nodes))
            unfit |= unhealthy
        else:
            offer = Blocker(NO_FREE_NODES, "the free nodes are not healthy")
        reasons = merge_lines(f"{node} {why}" for node, why in unfit.items())
        return replace(offer, message="; ".join([offer.message, *reasons])), set(unfit) - set(job.nodes)

    async def _begin(
        self, mover: JobMover, job: ClusterJob, order: MoveOrder, issues: Sequence[HealthIssue]
    ) -> Blocker | bool:
        supervisor = self._supervisor
        earlier = supervisor.state
        if not supervisor.is_active:
            return False
        # The attempt is saved before it begins, so that it counts even if this runner dies.
        begun = decisions.begin_migration(earlier, _attempt(job, issues), supervisor.ticks)
        save_failure = supervisor.save_state(replace(earlier, moves=begun.moves))
        if save_failure:
            supervisor.state = earlier
            return save_failure
        if not await supervisor.in_thread(mover.begin, job, order):
            supervisor.save_state(earlier)
            return False
        why = f"free for it: {nodes_text(order.targets)}" if order.targets else "its deadline has passed"
        supervisor.log(f"saving it to leave {_nodes_of(issues)}; {why}")
        return True

    async def _await_end(
        self, mover: JobMover, job: ClusterJob, issues: Sequence[HealthIssue]
    ) -> Blocker | None:
        supervisor = self._supervisor
        failure = None
        while failure is None:
            # A job that has left is released too, and its move is yet to be counted.
            if not (supervisor.is_active or supervisor.released):
                return None
            await asyncio.sleep(_POLL_SECONDS)
            with dropping(CwError):
                failure = await supervisor.in_thread(mover.failure, job)
        result = "failed" if failure else "restarted"
        attempt = _attempt(job, issues)
        supervisor.save_state(decisions.end_migration(supervisor.state, attempt, result, supervisor.ticks))
        if failure:
            fix = "remove that cause; the policy tries again after its `cool_down`"
            return Blocker("not-saved", failure, fix)
        self._left = (job, supervisor.ticks)
        supervisor.issues = ()
        self.note_issues(())
        supervisor.log(f"has left {_nodes_of(issues)}")
        return None


def _attempt(job: ClusterJob, issues: Sequence[HealthIssue]) -> MigrationAttempt:
    sources = {issue.node for issue in issues}
    trees = {str(tree): node for tree, node in enumerate(job.nodes) if node in sources}
    return MigrationAttempt(job.incarnation, trees, list(issues))


def _nodes_of(issues: Sequence[HealthIssue]) -> str:
    return nodes_text(sorted({issue.node for issue in issues}))
