"""The failure detector of `recover`: surveys a recorded job, and gathers the proofs for its silent nodes.

It decides nothing itself: `cluster/loss` assesses the survey, and `decision` chooses the next action.

A *survey* asks all nodes for their trees of the job. The nodes that answer are `awake`, and the trees that
they report are `seen`. A silent node may only be cut off, so its death needs a *proof*: it is marked as
switched off, Kubernetes has given it up, the user declares it dead, or the job's lease ends its trees.
"""

from __future__ import annotations

import signal
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches.recoverable import recovery_sources
from cw_snapshot.coordinator.cluster.hook_states import refusing_trees
from cw_snapshot.coordinator.cluster.interrupted_migration import MigrationUndecidedError, current_record
from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment, JobSurvey, assess
from cw_snapshot.coordinator.cluster.loss.evidence import ask_kubernetes, marked_off
from cw_snapshot.coordinator.cluster.loss.node_survey import (
    NodeSurvey,
    loss_causes,
    survey_nodes,
    undecided_migration_nodes,
)
from cw_snapshot.coordinator.cluster.loss.proofs import Proof, SilentNode
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord, is_outdated, reconstruct_job
from cw_snapshot.coordinator.cluster.versions import other_versions
from cw_snapshot.coordinator.cluster.witness_choice import with_witnesses_of
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.lease_rules import majority
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobNotFoundError
from cw_snapshot.coordinator.recovery.decision import Knowledge
from cw_snapshot.coordinator.schedulers.host_lists import assume_dead_options, nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

_REPORTED_AS = {
    Proof.MARKED_OFF: "scheduler",
    Proof.KUBERNETES: "scheduler",
    Proof.DECLARED: "assumed",
    Proof.LEASE: "lease",
    Proof.NEVER_LEASED: "lease",
}


class DeathUnprovenError(CwError):
    """Job {job} may still run on {nodes}: there is no answer, and no proof of death. Nothing was changed.

    Fix: bring back the node's agent. If you know that the node is off: `cw-snapshot recover {job} {options}`.
    """

    code = "death-unproven"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


@dataclass(frozen=True, slots=True)
class NodeLossReport:
    """The trees that a job has lost, and the proof that their nodes are dead."""

    job: ClusterJob
    survey: NodeSurvey
    loss: JobAssessment
    lease: leases.LeaseStatus | None = None
    at: float = field(default_factory=runtime.time)
    causes: dict[str, str] = field(default_factory=dict)
    """A key of `wording.LOSS_CAUSES` for each node that lacks its tree."""
    may_wait: bool = False
    """Whether there is time left to wait for proof."""

    @property
    def reported_proofs(self) -> dict[str, str]:
        """The proof for each dead node, as `recover --json` names it."""
        return {node: _REPORTED_AS[proof] for node, proof in self.loss.proofs.items()}

    @property
    def knowledge(self) -> Knowledge:
        return Knowledge.of_record(self.job, self.loss, may_wait=self.may_wait)


@dataclass(slots=True)
class FailureDetector:
    """Finds out which nodes of a job are dead. It changes nothing, except that it completes or undoes a
    migration whose command has died.
    """

    job: str
    jobs: ClusterJobStore
    cluster: Cluster
    settings: Settings
    assume_dead: Collection[str]
    broken: Collection[str]
    """The nodes of `--broken`, whose trees count as lost even if they answer."""
    limit: timedelta = timedelta()
    """How long to wait for proof."""
    _wait_began_at: float = 0.0
    _late_since: dict[str, float] = field(default_factory=dict)
    """Since when each node's agent has been silent while its tree renews the lease."""

    def survey(self) -> NodeLossReport:
        """Survey the job, and begin the wait for proof."""
        self._wait_began_at = runtime.monotonic()
        return self._probe_nodes(waited=0.0)

    def survey_again(self, report: NodeLossReport) -> NodeLossReport:
        runtime.sleep(max(0, report.survey.at + deadlines.NETWORK.total_seconds() - runtime.time()))
        return self._probe_nodes(runtime.monotonic() - self._wait_began_at)

    def waiting_line(self, report: NodeLossReport) -> str:
        why, options = self._explain(report)
        return f"waiting for {nodes_text(report.loss.unproven)}: {why}. If the node is off, add {options}"

    def refusal(self, report: NodeLossReport) -> DeathUnprovenError:
        why, options = self._explain(report)
        unproven = report.loss.unproven
        evidence = [error.message for node, error in report.survey.errors.items() if node in unproven]
        nodes = nodes_text(unproven)
        return DeathUnprovenError(job=self.job, nodes=nodes, options=options, evidence=[*evidence, why])

    def _explain(self, report: NodeLossReport) -> tuple[str, str]:
        """Return why proof is lacking, and the options that would declare the nodes dead."""
        typos = [
            node for node in self.assume_dead if node not in (*self.cluster.nodes, *report.loss.suspects)
        ]
        dead = [node for node in (*self.assume_dead, *report.loss.unproven) if node not in typos]
        why = f"the scheduler does not say that the node is off, and {_why_no_lease_proof(report)}"
        if typos:
            why += f"; the cluster has no node {nodes_text(typos)}"
        return why, assume_dead_options(dead)

    def _probe_nodes(self, waited: float) -> NodeLossReport:
        """Survey the job once.

        :param waited: for how many seconds it has been waiting for proof.
        """
        may_wait = waited < self.limit.total_seconds()
        # First find the job's true record, and the lease that belongs to it.
        job, off_nodes, answers = self._ask_nodes()
        lease = self._read_lease(job, answers)
        migration_nodes = undecided_migration_nodes(self.jobs, self.job)
        other_hosts = migration_nodes
        if job is None or self._is_outdated(job, answers, migration_nodes, lease):
            job = self._reconstruct(answers, lease)
            off_nodes = self._nodes_off(job)
            other_hosts = list(self.cluster.nodes)  # without its record, the job may be anywhere
        answers.raise_agent_errors(job.nodes, other_hosts)
        lease = self._lease_of_record(job, lease)

        # Then gather what each source knows about the silent nodes.
        survey = JobSurvey.of_record(job, answers.seen, answers.awake, other_hosts)
        late: set[str] = set()
        if lease and may_wait:
            late = self._track_late_nodes(job, lease, survey.silent)
        silent = {
            node: SilentNode(
                marked_off=node in off_nodes,
                declared_dead=node in self.assume_dead,
                never_leased=job.awaits_lease,
                renews=node in late,
            )
            for node in survey.silent
        }
        survey = replace(survey, silent=silent, broken=self.broken, migration_undecided=bool(migration_nodes))
        is_stopped = job.stopped or job.stop_asked
        # A restored job with `--same-step` replays its steps. A rank that refuses that replay stays alive and
        # waits, but its tree counts as lost (docs/internals/same-step.md).
        may_be_replaying = wants_same_step(job.labels) and not is_stopped
        if may_be_replaying and not assess(survey).lost:
            survey = replace(survey, refusing=refusing_trees(job, self.cluster))
        survey, _ = ask_kubernetes(survey, self.settings, answers.awake)
        if lease:
            paused_past_lease = bool(migration_nodes) and waited > lease.term.total_seconds()
            survey = replace(survey, lease_left=lease.left, paused_past_lease=paused_past_lease)
        loss = assess(survey)
        return NodeLossReport(job, answers, loss, lease, causes=loss_causes(survey, loss), may_wait=may_wait)

    def _lease_of_record(
        self, job: ClusterJob, lease: leases.LeaseStatus | None
    ) -> leases.LeaseStatus | None:
        """Return the lease of the recorded incarnation, given the `lease` that the witnesses reported."""
        if lease and _is_left_by_failed_restore(job, lease):
            # A failed restore has put the record back, and could not withdraw its own lease.
            lease = leases.lease_status(self.job, with_witnesses_of(job, self.cluster), job.incarnation)
        if lease and not _is_lease_of(job, lease):
            return None  # of another run
        return lease

    def _track_late_nodes(
        self, job: ClusterJob, lease: leases.LeaseStatus, silent: Collection[str]
    ) -> set[str]:
        """Update `_late_since`. Return the silent nodes worth asking again: their trees renew the lease."""
        now = runtime.monotonic()
        renewing_trees = [
            tree for tree, quiet in lease.silent_for.items() if quiet < deadlines.SILENCE.total_seconds()
        ]
        renewing = {job.nodes[tree] for tree in renewing_trees}
        self._late_since = {node: self._late_since.get(node, now) for node in silent if node in renewing}
        # To wait for longer than a term would cost more than to end the lease.
        patience = min(lease.term, deadlines.LATE_AGENT).total_seconds()
        return {node for node, since in self._late_since.items() if now - since < patience}

    def _ask_nodes(self) -> tuple[ClusterJob | None, set[str], NodeSurvey]:
        """Return the job's record, the nodes that are marked off, and the answers of all others."""
        while True:
            job = self.jobs.find(self.job)
            if job:
                with dropping(MigrationUndecidedError):
                    job = current_record(self.jobs, job, self.cluster)
            record_before = self.jobs.find(self.job)
            off_nodes = self._nodes_off(job) if job else set()
            answers = survey_nodes(
                self.job, self.cluster, [node for node in self.cluster.nodes if node not in off_nodes]
            )
            # If a migration has just ended, the answers may be from before it.
            if self.jobs.find(self.job) == record_before:
                return job, off_nodes, answers

    def _nodes_off(self, job: ClusterJob) -> set[str]:
        return marked_off(self.settings, [*self.cluster.nodes, *job.nodes])

    def _read_lease(self, job: ClusterJob | None, answers: NodeSurvey) -> leases.LeaseStatus | None:
        with_witnesses = with_witnesses_of(job, self.cluster)
        # Without a majority, asking would only wait for the silent witnesses.
        awake_witnesses = with_witnesses.witnesses.keys() & {*answers.awake, *other_versions(answers.errors)}
        has_quorum = len(awake_witnesses) >= majority(with_witnesses.witnesses)
        return leases.lease_status(self.job, with_witnesses) if has_quorum else None

    def _is_outdated(
        self,
        job: ClusterJob,
        answers: NodeSurvey,
        migration_nodes: Sequence[str],
        lease: leases.LeaseStatus | None,
    ) -> bool:
        """Return whether the nodes show that the job's record is out of date."""
        # A recovery whose restore has failed puts the old record back, which then has `leaving` set. Nodes
        # may still report dead trees of that failed incarnation, and those must not make the record seem old.
        # We ignore them only if no other machine can have restored the job: that would show in a shared
        # record, or as another lease.
        record_is_newest = self.jobs.shared or (lease is not None and _is_lease_of(job, lease))
        record_was_put_back = record_is_newest and bool(job.leaving)
        trees = [tree for tree in answers.seen if not (record_was_put_back and _was_lost_or_killed(tree))]
        if not is_outdated(job, trees):
            return False
        # While a command changes the job, trees differ from its record for a good reason.
        return not (migration_nodes or self.jobs.is_locked(self.job))

    def _reconstruct(self, answers: NodeSurvey, lease: leases.LeaseStatus | None) -> ClusterJob:
        """Rebuild the job's record from a snapshot, the nodes' answers and the lease."""
        members = [tree.node for tree in answers.seen if tree.state != "lost"]
        with recovery_sources(
            self.settings, self.cluster, self.job, answers.awake, members=members
        ) as offered:
            for candidate in offered.snapshots:
                snapshot_record = summary_of(candidate.commit).get("cluster_job")
                if snapshot_record:
                    job = reconstruct_job(candidate.commit, answers.seen)
                    if lease and _may_be_lease_of(job, lease, snapshot_record["started"]):
                        # Witnesses know the exact start, and trees that have moved to silent nodes.
                        silent_hosts = {
                            tree: node for tree, node in lease.nodes.items() if node not in answers.awake
                        }
                        nodes = [silent_hosts.get(tree, node) for tree, node in enumerate(job.nodes)]
                        job = replace(job, started=lease.started, nodes=nodes)
                    return job
            raise JobNotFoundError(job=self.job, evidence=[*offered.notes, "the job has no snapshot either"])


def _was_lost_or_killed(tree: TreeRecord) -> bool:
    return tree.state == "lost" or tree.exit_code == 128 + signal.SIGKILL


def _is_left_by_failed_restore(job: ClusterJob, lease: leases.LeaseStatus) -> bool:
    """Return whether the lease is of a later incarnation than the record, and has run out on all nodes."""
    return lease.incarnation > job.incarnation and not any(lease.left_on.values())


def _may_be_lease_of(job: ClusterJob, lease: leases.LeaseStatus, earliest_start: str) -> bool:
    """As :func:`_is_lease_of`, for a rebuilt record, which may lack the exact time of its start."""
    return lease.incarnation == job.incarnation and lease.started >= earliest_start


def _is_lease_of(job: ClusterJob, lease: leases.LeaseStatus) -> bool:
    return (lease.incarnation, lease.started) == (job.incarnation, job.started)


def _why_no_lease_proof(report: NodeLossReport) -> str:
    job = report.job
    lease = report.lease
    if lease is None:
        return "no majority of the witnesses reports the job's lease" if job.lease else "the job has no lease"
    if len(lease.left) < len(job.nodes):
        return "the job's lease does not yet cover all its nodes"
    return f"the job's lease of {lease.term.total_seconds():g} s has not run out"
