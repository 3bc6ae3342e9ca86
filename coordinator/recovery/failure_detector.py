"""The failure detector: finds what a job has lost, and declares an unreachable node dead once there is proof.

Proof is one of: the scheduler says that the node is off, the user passes --assume-dead, or the job's lease
has expired.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches.recoverable import recovery_sources
from cw_snapshot.coordinator.cluster.hook_states import refusing_trees
from cw_snapshot.coordinator.cluster.interrupted_migration import MigrationUndecidedError, current_record
from cw_snapshot.coordinator.cluster.lost_trees import JobLoss, assess_loss, is_outdated, reconstruct_job
from cw_snapshot.coordinator.cluster.node_survey import NodeSurvey, survey_nodes, undecided_migration_nodes
from cw_snapshot.coordinator.cluster.witness_choice import with_witnesses_of
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.lease_rules import majority
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobNotFoundError
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.errors import CwError, ExitCode

BY_LEASE = "lease"


class DeathUnprovenError(CwError):
    """Job {job} may still run on {nodes}: there is no answer, and no proof of death. Nothing was changed.

    Fix: bring back the agent there. If you know that it is off: `cw-snapshot recover {job} {options}`.
    """

    code = "death-unproven"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class NodeLossReport:
    """The trees that a job has lost, and the proof that their nodes are dead."""

    loss: JobLoss
    survey: NodeSurvey
    proofs: dict[str, str]
    """By node name, the proof that an unreachable node is dead: `scheduler` (the scheduler reports it as
    off), `assumed` (the user passed --assume-dead), or `lease`. The last holds only after the witnesses have
    been told to stop renewing the job's lease, and it has expired.
    """
    lease: leases.LeaseStatus | None
    at: float = field(default_factory=time.time)


@dataclass(slots=True)
class FailureDetector:
    """Decides which nodes of a job are dead. It changes nothing, except that it completes or undoes a
    migration whose command has died.
    """

    job: str
    jobs: ClusterJobStore
    cluster: Cluster
    settings: Settings
    assume_dead: Collection[str]
    broken: Collection[str]
    log: Callable[[str], None]

    def wait_for_proof(self, limit: timedelta) -> NodeLossReport:
        """Poll until every unreachable node of the job has answered or is proven dead.

        :raises DeathUnprovenError: that has not happened within `limit`.
        """
        begun, last_logged = time.monotonic(), ""
        while True:
            found = self._probe_nodes(time.monotonic() - begun)
            if not (open_ := [node for node in found.loss.suspects if node not in found.proofs]):
                return found
            typos = [n for n in self.assume_dead if n not in (*self.cluster.nodes, *found.loss.suspects)]
            options = " ".join(f"--assume-dead {n}" for n in (*self.assume_dead, *open_) if n not in typos)
            why = f"the scheduler does not say that it is off, and {_why_no_lease_proof(found)}"
            why += f"; the cluster has no node {', '.join(typos)}" if typos else ""
            if time.monotonic() - begun >= limit.total_seconds():
                evidence = [*(e.message for n, e in found.survey.errors.items() if n in open_), why]
                raise DeathUnprovenError(
                    job=self.job, nodes=", ".join(open_), options=options, evidence=evidence
                )
            if last_logged != (
                last_logged := f"waiting for {', '.join(open_)}: {why}. If it is off, add {options}"
            ):
                self.log(last_logged)
            time.sleep(max(0, found.survey.at + deadlines.NETWORK.total_seconds() - time.time()))

    def _probe_nodes(self, waited: float) -> NodeLossReport:
        while True:
            if job := self.jobs.find(self.job):
                with suppress(MigrationUndecidedError):
                    job = current_record(self.jobs, job, self.cluster)
            before = self.jobs.find(self.job)
            off = self._powered_off_nodes(job) if job else set()
            found = survey_nodes(self.job, self.cluster, [n for n in self.cluster.nodes if n not in off])
            if self.jobs.find(self.job) == before:  # or a migration has just ended
                break
        leased = with_witnesses_of(job, self.cluster)
        has_quorum = len(leased.witnesses.keys() & found.awake) >= majority(leased.witnesses)
        lease = leases.lease_status(self.job, leased) if has_quorum else None
        others = migrating = undecided_migration_nodes(self.jobs, self.job)
        if job is None or (is_outdated(job, found.seen) and not (migrating or self.jobs.is_locked(self.job))):
            # Without its record, the job may be anywhere.
            job, others = self._reconstruct(found, lease), list(self.cluster.nodes)
            off = self._powered_off_nodes(job)
        found.raise_agent_errors(job.nodes)
        loss = assess_loss(job, found.seen, found.awake, others, self.broken)
        if not (loss.trees or job.stopped or job.stop_asked) and wants_same_step(job.labels):
            loss = replace(loss, trees=refusing_trees(job, self.cluster))
        if not (loss.trees or (migrating and loss.suspects)):
            return NodeLossReport(JobLoss(job, [], []), found, {}, None)
        known = dict.fromkeys(self.assume_dead, "assumed") | dict.fromkeys(off, "scheduler")
        unproven = [node for node in loss.suspects if node not in known]
        doubts = doubts_of_kubernetes(self.settings, job.owner, unproven, found.awake)
        known |= {node: "scheduler" for node, doubt in doubts.items() if not doubt}
        proofs = {node: known[node] for node in loss.suspects if node in known}
        if lease and (lease.incarnation, lease.started) != (job.incarnation, job.started):
            lease = None  # of another run
        if lease and _may_fence(loss, proofs, lease, waited if migrating else 0):
            proofs = dict.fromkeys(loss.suspects, BY_LEASE) | proofs
        return NodeLossReport(loss, found, proofs, lease)

    def _powered_off_nodes(self, job: ClusterJob) -> set[str]:
        """Return the nodes whose state files say that they are off, which proves them dead.

        What can't be read is only a warning: it must not cancel the proof for another node, and a lease or
        the user may still know.
        """
        off = set()
        try:
            marks = Membership.of(self.settings).marks
        except CwError as error:
            warn_once(error.message)
            return set()
        for node in dict.fromkeys([*self.cluster.nodes, *job.nodes]):
            try:
                if marks.is_off(node):
                    off.add(node)
            except CwError as error:
                warn_once(error.message)
        return off

    def _reconstruct(self, found: NodeSurvey, lease: leases.LeaseStatus | None) -> ClusterJob:
        members = [one.node for one in found.seen if one.state != "lost"]
        with recovery_sources(self.settings, self.cluster, self.job, found.awake, members=members) as offered:
            for candidate in offered.snapshots:
                if taken := summary_of(candidate.commit).get("cluster_job"):
                    job = reconstruct_job(candidate.commit, found.seen)
                    if lease and lease.incarnation == job.incarnation and lease.started >= taken["started"]:
                        # Witnesses know the exact start, and trees that have moved to silent nodes.
                        silent = {t: node for t, node in lease.nodes.items() if node not in found.awake}
                        nodes = [silent.get(tree, node) for tree, node in enumerate(job.nodes)]
                        job = replace(job, started=lease.started, nodes=nodes)
                    return job
            raise JobNotFoundError(job=self.job, evidence=[*offered.notes, "it has no snapshot either"])


def doubts_of_kubernetes(
    settings: Settings, owner: str, silent: Sequence[str], awake: Sequence[str]
) -> dict[str, str]:
    """Return for each silent node of a job in pods why Kubernetes does not prove it dead, or "" if it does.
    Empty for other jobs.
    """
    if not (silent and awake and owner.startswith("kubernetes:")):
        return {}
    # Only pods need its client.
    from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
    from cw_snapshot.coordinator.schedulers.kubernetes.dead_nodes import why_not_dead

    if not isinstance(store := open_store(settings), KubernetesStore):
        return {}
    return {node: why_not_dead(store.api, node, awake[0]) for node in silent}


def _why_no_lease_proof(found: NodeLossReport) -> str:
    job, lease = found.loss.job, found.lease
    if lease is None:
        return "no majority of the witnesses tells of its lease" if job.lease else "the job has no lease"
    if len(lease.left) < len(job.nodes):
        return "its lease does not yet cover all its nodes"
    return f"its lease of {lease.term.total_seconds():g} s has not run out"


def _may_fence(loss: JobLoss, proofs: Collection[str], lease: leases.LeaseStatus, paused: float) -> bool:
    """Return whether the job's lease may be ended to prove its unreachable nodes dead.

    Ending the lease (fencing) kills every tree of the job, the healthy ones too. So it is allowed only if all
    trees have a lease, and the job can't continue anyway.

    :param paused: for how many seconds the job has been seen paused, waiting to learn whether a migration
        committed.
    """
    nodes = loss.job.nodes
    if len(lease.left) < len(nodes):
        return False
    return paused > lease.term.total_seconds() or any(
        lease.left[tree] == 0 or nodes[tree] in proofs or nodes[tree] not in loss.suspects
        for tree in loss.trees
    )
