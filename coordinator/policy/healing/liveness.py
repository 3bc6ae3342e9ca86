"""Finds out whether a job runs, has ended or has lost nodes.

While all trees run, `confirm_whole` asks no agent: they report changes. It polls the trees only
until every agent has begun to. After any change, `survey` asks the job's nodes anew.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.cluster.jobs import findings_of, record_end
from cw_snapshot.coordinator.cluster.loss.assessment import JobSurvey, JobVerdict, assess
from cw_snapshot.coordinator.cluster.loss.node_survey import (
    loss_causes,
    survey_nodes,
    survey_of_answers,
    undecided_migration_nodes,
)
from cw_snapshot.coordinator.cluster.tree_watch import TreeWatch
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.policy.healing.leftovers import CommandLeftovers
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs import lost_work
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.recovery.decision import Action, Knowledge, next_action
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding

_log = logging.getLogger(__name__)
_FAST_POLL_TIMEOUT = timedelta(seconds=0.5)
"""The timeout for asking an agent, on an open connection, whether its tree still runs. After a timeout, all
of the job's nodes are checked again on new connections.
"""


@dataclass(frozen=True, slots=True)
class Liveness:
    """Whether a job runs on all its nodes (`whole`), has ended, or has lost nodes.

    With no field set, the job is starting or migrating, or its state is unclear.
    """

    whole: bool = False
    ended: bool = False
    """The job was stopped, has finished, or has failed while all its nodes were healthy."""
    failed: bool = False
    """Whether the job has ended with an error or a signal, without a user having asked to stop it."""
    lost: Sequence[str] = ()
    causes: Mapping[str, str] = field(default_factory=dict)
    """For each lost node, a key of `recovery.wording.LOSS_CAUSES`."""
    stop_unconfirmed: bool = False
    """Whether a `take --stop` has died, and no node can say if it has killed the job."""
    failed_repeating: Finding | None = None
    """Set if it has failed before it had regained the work that its last restore had lost."""


class LivenessTracker:
    """Follows the trees of one job."""

    def __init__(self, jobs: ClusterJobStore, cluster: Callable[[], Cluster]) -> None:
        self._jobs = jobs
        self._cluster = cluster
        self._leftovers = CommandLeftovers(jobs, cluster)
        self._connections = ExitStack()
        """Closes `_clients`, the connections on which the trees are polled."""
        self._clients: dict[str, AgentClient] = {}
        self._tree_facts: dict[int, wire.JobFacts] = {}
        """The state of each tree at the last poll."""
        self._tree_watch: TreeWatch | None = None
        """Receives the agents' reports of changes. It is `complete` once every agent has agreed to report."""

    def confirm_whole(self, job: ClusterJob) -> bool:
        """Return whether the job still runs as at the last survey. If so, clean up after dead commands."""
        if not self._follow_trees(job) or self._leftovers.may_keep_paused(job):
            return False
        self._leftovers.clear_intents(job)
        return True

    def survey(self, job: ClusterJob, on_change: Callable[[], object]) -> Liveness:
        """Look for lost nodes by the rules of `recover`, and then for the job's end. Call `close` first.

        :param on_change: if the job is whole, is called on another thread when that may have changed.
        """
        cluster = self._cluster()
        down = self._if_down(job, cluster)
        if down:
            return down
        self._clients = self._connections.enter_context(cluster.connect(job.nodes))
        liveness = self._poll_trees(job, deadlines.SILENCE)
        if liveness.whole:
            self._tree_watch = TreeWatch(job, cluster, self._tree_facts, on_change)
            return liveness
        self.close()
        has_ended = job.stop_asked or job.exit_code == 0  # its nodes may be gone
        return Liveness(ended=True) if has_ended else liveness

    def close(self) -> None:
        if self._tree_watch:
            self._tree_watch.close()
        self._tree_watch = None
        self._stop_polling()

    def is_watched(self, job: ClusterJob) -> bool:
        """Return whether all trees of the job run, as their agents keep confirming. Asks no node."""
        watch = self._tree_watch
        if watch is None or watch.changed:
            return False
        return watch.complete and watch.covers(job) and watch.all_running

    def findings(self, job: ClusterJob) -> list[Finding]:
        """Return what the checks of a watched job have found. Asks no node: the agents report changes."""
        tree_facts = self._tree_facts.copy()  # a poll on another thread may change it
        return findings_of(job, {tree: facts for tree, facts in tree_facts.items() if tree < len(job.nodes)})

    def _follow_trees(self, job: ClusterJob) -> bool:
        """Return whether all trees still run, by their agents' reports or else by a poll."""
        if self._tree_watch is None or self._tree_watch.changed:
            return False
        if not self._tree_watch.covers(job):
            return False
        # If all agents report changes, nothing needs to be polled.
        if self._tree_watch.complete:
            if self._clients:
                self._stop_polling()
            return True
        return self._poll_trees(job, _FAST_POLL_TIMEOUT).whole

    def _stop_polling(self) -> None:
        self._clients = {}
        self._connections.close()

    def _if_down(self, job: ClusterJob, cluster: Cluster) -> Liveness | None:
        """Ask the job's own nodes, and return its state if it has lost nodes or was stopped, otherwise None.
        Such a stop is written into the job's record.

        :raises CwError: an agent refuses, as one of another version does.
        """
        migrating = undecided_migration_nodes(self._jobs, job.id)
        answers = survey_nodes(job.id, cluster, [*job.nodes, *migrating])
        answers.raise_agent_errors(job.nodes)
        survey = JobSurvey.of_record(job, answers.seen, answers.awake, migrating)
        survey = replace(survey, migration_undecided=bool(migrating))
        knowledge = Knowledge.of_record(job, assess(survey), may_wait=True)
        decision = next_action(knowledge, runtime.monotonic())
        _log.debug("job %s: %s, because %s", job.id, decision.action.name.lower(), decision.reason)
        if decision.action is Action.RECORD_STOP:
            self._jobs.mark_stop_requested(job)
            return Liveness(ended=True)
        stop_unconfirmed = knowledge.stopping and knowledge.loss.is_stopped
        if decision.action is Action.NOTHING and not stop_unconfirmed:
            return None
        if self._jobs.find(job.id) != job:  # the record has changed during the survey
            return None

        causes = self._causes_by_node(job, survey, knowledge, stop_unconfirmed=stop_unconfirmed)
        return Liveness(lost=[*causes], causes=causes, stop_unconfirmed=stop_unconfirmed) if causes else None

    def _causes_by_node(
        self, job: ClusterJob, survey: JobSurvey, knowledge: Knowledge, *, stop_unconfirmed: bool
    ) -> dict[str, str]:
        """Return the nodes that count as lost, each with its cause."""
        suspects = dict.fromkeys(knowledge.loss.suspects, "silent")
        # During a start, migration or restore, trees are missing for a good reason.
        if self._jobs.is_changing(job.id):
            return suspects
        if stop_unconfirmed:
            return {node: "silent" if node in survey.silent else "vanished" for node in job.nodes}
        return loss_causes(survey, knowledge.loss) | suspects

    def _poll_trees(self, job: ClusterJob, limit: timedelta) -> Liveness:
        """Ask for the state of each tree, update `_tree_facts`, and record the job's end if it has ended."""
        calls = {
            tree: self._clients[node].job_call(job.id, tree, limit) for tree, node in enumerate(job.nodes)
        }
        answers = ask_all(calls)
        for tree, facts in answers.items():
            if isinstance(facts, CwError) or facts.incarnation != job.incarnation:
                return Liveness()
            self._tree_facts[tree] = facts
            if facts.state not in (wire.JobFacts.RUNNING, wire.JobFacts.ENDED):
                return Liveness()  # only a survey of all nodes can tell a loss from a migration
        assessment = assess(survey_of_answers(job, answers))
        if assessment.verdict is JobVerdict.WHOLE:
            return Liveness(whole=True)
        is_changing = self._jobs.is_changing(job.id) or undecided_migration_nodes(self._jobs, job.id)
        if is_changing or self._jobs.find(job.id) != job:
            return Liveness()
        record_end(self._jobs, job, answers)
        # A stop from another machine leaves no trace in our record, only SIGTERM's exit status.
        stopped = assessment.is_stopped or 128 + signal.SIGTERM in assessment.exit_codes.values()
        failed = bool(assessment.exit_codes) and not stopped
        repeating = (
            finding for finding in findings_of(job, answers) if failed and finding.code == lost_work.CODE
        )
        return Liveness(ended=assessment.is_over, failed=failed, failed_repeating=next(repeating, None))
