"""Restoring a job on several nodes: all its trees, on another allocation, or nothing anywhere."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.allocation import allocation_end, labels_here
from cw_snapshot.coordinator.lead import restore as restore_here
from cw_snapshot.coordinator.lead.agent_links import NodeLinks
from cw_snapshot.coordinator.lead.cluster import AgentClient, Cluster, answers_of, ask_all
from cw_snapshot.coordinator.lead.cluster_jobs import refuse_if_running
from cw_snapshot.coordinator.lead.cluster_take import interfaces_of, newest_epoch
from cw_snapshot.coordinator.lead.conduct import Conducted, Conductor, OnProgress
from cw_snapshot.coordinator.lead.placement import OldTree, Placement, choose_nodes, member_names, place
from cw_snapshot.coordinator.manifests import open_tree
from cw_snapshot.coordinator.node.expectation import repository_name
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import PLAN_ONLY, RESTORE, Barrier, Outcome, Phase
from cw_snapshot.coordinator.protocol.epochs import Epochs
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.records.cluster_records import ClusterJob, ClusterJobs
from cw_snapshot.coordinator.records.jobs import JobStore, now_text
from cw_snapshot.coordinator.records.operations import Operation, new_name, operation
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.signals import InterruptedBySignalError, ignore_signals, interruptible
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.rules import FilePolicy
from cw_snapshot.storage.broker import LocalBroker
from cw_snapshot.storage.commit import Commit, SnapshotRef
from cw_snapshot.storage.repository import Repository


class RestoreAbortedError(CwError):
    """The restore was given up, and what had been made on each node was ended. Cause: {cause}

    Fix: {fix}
    """

    exit_code = ExitCode.ABORTED


class RestoreUnsureError(CwError):
    """The restore failed after the job was let go, and its trees on {nodes} may run: they can't be asked.
    All others were ended. Cause: {cause}

    Fix: bring these nodes back, then `cw-snapshot stop {job}`; or restore with --assume-dead NODE, if you
    know that they are dead.
    """

    exit_code = ExitCode.ABORTED


@dataclass(frozen=True, slots=True)
class ClusterRestoreRequest:
    """What `cw-snapshot restore --nodes` was asked for."""

    snapshot: SnapshotRef
    nodes: Sequence[str]
    files: FilePolicy = FilePolicy.REFUSE
    redirect_to: Path | None = None
    assume_dead: Sequence[str] = ()


@dataclass(slots=True)
class ClusterRestoreReport:
    """What such a restore has to tell."""

    job: str
    snapshot: str
    incarnation: int = 0
    trees: list[dict[str, Any]] = field(default_factory=list)
    """Of each: its old and its new node, and its addresses."""
    node_facts: dict[str, dict[str, Any]] = field(default_factory=dict)
    phase_seconds: dict[str, float] = field(default_factory=dict)
    """Seconds from the beginning until all nodes had done a phase."""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def restore(
    request: ClusterRestoreRequest,
    cluster: Cluster,
    repository: Repository,
    url: str,
    settings: Settings,
    progress: OnProgress,
    *,
    plan_only: bool = False,
) -> ClusterRestoreReport:
    """Bring a job back on `request.nodes`; with `plan_only` only tell what would happen.

    :raises ClusterJobRunsError, NodesMayRunJobError: an earlier incarnation runs, or may.
    :raises PlacementError: the job does not fit on these nodes.
    :raises RestoreAbortedError, RemoteError: nothing of it is left anywhere.
    """
    commit = repository.read_commit(request.snapshot)
    job = commit.job
    jobs = ClusterJobs(settings.state_dir)
    run = _Restore(request, commit, cluster, repository, url, settings, progress)
    if plan_only:
        where = _refuse_if_it_runs_here(commit, jobs.find(job), cluster, settings)
        refuse_if_running(job, where, cluster, request.assume_dead)
        with interruptible():
            return run.plan()
    details = {
        "snapshot": commit.snapshot,
        "options": {
            "files": request.files.value,
            "redirect_to": str(request.redirect_to) if request.redirect_to else None,
            "assume_dead": list(request.assume_dead),
        },
        "repository": repository_name(settings),
        "settings": settings.to_json(),
    }
    with (
        jobs.alone(job),
        interruptible(),
        operation(settings, "restore", job, details, nodes=request.nodes) as op,
    ):
        try:
            known = jobs.find(job)
            where = _refuse_if_it_runs_here(commit, known, cluster, settings)
            needed = [node for node in where if node not in request.assume_dead]
            refuse_if_running(job, needed, cluster.only(needed))
            with ThreadPoolExecutor(1) as aside:
                # All others may be dead, and that takes time to find out.
                ask = partial(refuse_if_running, job, needed, cluster, request.assume_dead, op.id)
                return run.restore(op, known, jobs, aside.submit(ask).result)
        except InterruptedBySignalError as error:
            raise RestoreAbortedError(cause=error.message, fix="restore again.") from error
        finally:
            op.result = run.report.to_json()


def _refuse_if_it_runs_here(
    commit: Commit, known: ClusterJob | None, cluster: Cluster, settings: Settings
) -> list[str]:
    """Two incarnations of one job would write to the same files. Returns the nodes that may run one.

    :param known: to us; a job that another machine has commanded is known by its snapshot alone.
    """
    JobStore(settings.state_dir).refuse_if_running(commit.job)
    restore_here.refuse_if_original_runs(commit)
    nodes = list(known.may_run_on) if known else []
    if known is None or known.incarnation <= commit.incarnation:
        taken = (commit.summary.get("cluster_job") or {}).get("nodes", [])
        # A job that was queued again has another allocation, and maybe another cluster file.
        nodes += [node for node in taken if node in cluster.nodes]
    return nodes


class _Restore:
    """One restore over all nodes."""

    def __init__(
        self,
        request: ClusterRestoreRequest,
        commit: Commit,
        cluster: Cluster,
        repository: Repository,
        url: str,
        settings: Settings,
        progress: OnProgress,
    ) -> None:
        self._request = request
        self._commit = commit
        self._cluster = cluster
        self._repository = repository
        self._url = url
        self._settings = settings
        self._progress = progress
        self._nodes = choose_nodes(len(commit.nodes), request.nodes)
        self._members = member_names(self._nodes)
        self._seen_epoch = 0
        """The newest that a node knows of."""
        self._gpu = False
        """The job used GPUs."""
        self.report = ClusterRestoreReport(commit.job, commit.snapshot)
        """What is known so far, also when it fails."""

    def plan(self) -> ClusterRestoreReport:
        with self._cluster.connect(self._nodes) as clients:
            done = self._conduct(clients, None, PLAN_ONLY, 0, self._place(clients))
        self.report.node_facts = done.facts.get(Phase.PLAN, {})
        return self.report

    def restore(
        self, op: Operation, known: ClusterJob | None, jobs: ClusterJobs, awake: Callable[[], Cluster]
    ) -> ClusterRestoreReport:
        """:param awake: waits for what all nodes say, and returns those that answer; raises when one runs the
        job."""
        commit, report = self._commit, self.report
        report.incarnation = max(commit.incarnation, known.incarnation if known else 0) + 1
        before = commit.summary.get("cluster_job") or commit.summary.get("job") or {}
        record = ClusterJob(
            id=commit.job,
            incarnation=report.incarnation,
            nodes=self._nodes,
            command=before.get("command", []),
            started=now_text(),
            user=before.get("user", ""),
            labels=labels_here(before.get("labels", {}), os.environ),
            restored_from=commit.snapshot,
            ends=allocation_end(os.environ),
        )
        with self._cluster.connect(self._nodes) as clients:
            placement = self._place(clients)
            record = replace(record, former_addresses=placement.former)
            # First: should we die, the next restore asks these nodes too.
            jobs.save(record)
            try:
                done = self._conduct(clients, op, RESTORE, report.incarnation, placement, awake)
            except RestoreUnsureError:
                raise
            except BaseException:
                jobs.put_back(record.id, known)
                raise
        report.node_facts = {
            member: {**done.facts[Phase.PLAN][member], **done.facts[Phase.PAGES][member]}
            | done.facts[Phase.COMPLETE][member]
            for member in self._members
        }
        return report

    def _conduct(
        self,
        clients: Mapping[str, AgentClient],
        op: Operation | None,
        phases: tuple[Phase, ...],
        incarnation: int,
        placement: Placement,
        awake: Callable[[], Cluster] | None = None,
    ) -> Conducted:
        """:param op: None of a plan, which is not recorded."""
        operation = op.id if op else new_name("plan")
        epoch = Epochs(self._settings.state_dir / "epochs.json").next(self._commit.job, self._seen_epoch)
        barrier = Barrier(epoch, self._members, phases)
        begins = {
            member: self._begin(epoch, operation, tree, incarnation, placement, phases)
            for tree, member in enumerate(self._members)
        }
        links = NodeLinks(
            {member: clients[node] for member, node in zip(self._members, self._nodes, strict=True)},
            begins,
            LocalBroker(self._repository.load_index()),
        )

        def told(node: str, phase: str, done: int, total: int) -> None:
            if op:
                op.progress(done, total, node)
            self._progress(node, phase, done, total)

        conductor = Conductor(barrier, links, deadlines.restore_phases(gpu=self._gpu), told)

        def before(phase: Phase) -> None:
            if op:
                op.phase(phase)
            if phase is Phase.FETCH and awake:
                # Another machine may have begun when we did. By now each of us is known to its nodes, and
                # at least one finds the other.
                refuse_if_running(self._commit.job, [], awake(), operation=operation)
            if phase is Phase.GO:
                ignore_signals()  # once it runs it is not ended again

        try:
            done = conductor.run(before)
            if barrier.outcome is Outcome.DONE:
                links.finish(durable=True)
        finally:
            ignore_signals()
            silent = conductor.settle(deadlines.GIVE_UP)
            self.report.phase_seconds = conductor.result.times
        if barrier.outcome is not Outcome.DONE:
            left = self._end_everywhere(clients, incarnation) if barrier.outcome is Outcome.LOST else {}
            raise _failure(self._commit.job, barrier, done, silent, left)
        return done

    def _end_everywhere(self, clients: Mapping[str, AgentClient], incarnation: int) -> dict[str, str]:
        """After GO: a node that has heard of COMPLETE keeps its tree. Returns the nodes whose trees may
        still run, and why."""
        answers = ask_all(
            {
                (tree, node): partial(clients[node].end, self._commit.job, tree, timedelta(), incarnation)
                for tree, node in enumerate(self._nodes)
            }
        )
        return {node: a.message for (_, node), a in answers.items() if isinstance(a, CwError)}

    def _place(self, clients: Mapping[str, AgentClient]) -> Placement:
        job = self._commit.job
        facts = answers_of(ask_all({node: partial(c.describe, job) for node, c in clients.items()}))
        self._seen_epoch = newest_epoch(facts.values())
        known = self._commit.summary.get("interfaces", {})
        trees = [(m.node, open_tree(self._repository, m.ref).metadata) for m in self._commit.nodes]
        self._gpu = any("gpu" in tree for _, tree in trees)
        old = [OldTree(node, known.get(node, {}), tree["sockets"]) for node, tree in trees]
        former = (self._commit.summary.get("cluster_job") or {}).get("former_addresses", {})
        placement = place(old, self._nodes, interfaces_of(facts), former)
        self.report.trees = [
            {"tree": t.tree, "from": t.old_node, "to": t.node, "addresses": t.own} for t in placement.trees
        ]
        return placement

    def _begin(
        self,
        epoch: int,
        operation: str,
        tree: int,
        incarnation: int,
        placement: Placement,
        phases: tuple[Phase, ...],
    ) -> wire.Begin:
        manifest = self._commit.nodes[tree]
        summary = self._commit.summary
        # That of a job on one machine, which had no agent, is the snapshot's.
        records = summary.get("records") or [summary.get("job")] * len(self._commit.nodes)
        redirect = self._request.redirect_to
        return wire.Begin(
            epoch=epoch,
            protocol=service.needed_protocol(gpu=self._gpu),
            operation=operation,
            job=self._commit.job,
            repository=self._url,
            repository_key=self._repository.config.master or b"",
            pause_limit_seconds=deadlines.restored_hold(gpu=self._gpu).total_seconds(),
            tree=tree,
            restore=wire.BeginRestore(
                manifest=manifest.digest,
                manifest_size=manifest.size,
                snapshot=self._commit.snapshot,
                incarnation=incarnation,
                record=json.dumps(records[tree] or {}),
                own_addresses=placement.trees[tree].own,
                peer_addresses=placement.peers,
                endpoints=placement.endpoints,
                former_addresses=placement.former,
                files=self._request.files.value,
                redirect_to=str(redirect) if redirect else "",
                trust=self._settings.trust,
                plan_only=phases is PLAN_ONLY,
            ),
        )


def _failure(
    job: str, barrier: Barrier, done: Conducted, silent: frozenset[str], left: Mapping[str, str]
) -> CwError:
    """What to tell the user: a refusal as it is, anything else as what it did to the restore.

    :param left: nodes that may still run a part of it.
    """
    worst = max(done.errors.values(), key=lambda error: error.exit_code, default=None)
    if worst is not None and barrier.phase is Phase.PLAN:
        return worst
    evidence = barrier.why[1:]
    for error in done.errors.values():
        evidence += [line for line in error.evidence if line not in evidence]
    evidence += [f"{node}: has not said that it ended what it had made" for node in sorted(silent)]
    cause = barrier.why[0] if barrier.why else "no reason is known"
    if left:
        evidence += [f"{node}: {why}" for node, why in left.items()]
        return RestoreUnsureError(job=job, nodes=", ".join(left), cause=cause, evidence=evidence)
    fix = worst.fix if worst is not None and worst.fix else "restore again."
    return RestoreAbortedError(cause=cause, fix=fix, evidence=evidence)
