"""Taking a job on several nodes: all its trees at one instant, one commit."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

from cw_snapshot.coordinator.lead.agent_links import NodeLinks
from cw_snapshot.coordinator.lead.cluster import AgentClient, Cluster, answers_of, ask_all
from cw_snapshot.coordinator.lead.cluster_findings import without_inner_connections
from cw_snapshot.coordinator.lead.conduct import Conducted, Conductor, OnProgress
from cw_snapshot.coordinator.lead.placement import member_names
from cw_snapshot.coordinator.lead.wrong_clocks import notes_of_take
from cw_snapshot.coordinator.node.expectation import repository_name
from cw_snapshot.coordinator.node.take_errors import (
    NotEndedError,
    SnapshotLostError,
    TakeAbortedError,
    obstacles,
)
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import GPU_TAKE, TAKE, Barrier, Outcome, Phase
from cw_snapshot.coordinator.protocol.epochs import Epochs
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.records.cluster_records import ClusterJob, ClusterJobs
from cw_snapshot.coordinator.records.jobs import check_identity
from cw_snapshot.coordinator.records.operations import Operation, operation
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.signals import InterruptedBySignalError, ignore_signals, interruptible
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.storage.broker import LocalBroker
from cw_snapshot.storage.commit import NodeManifest
from cw_snapshot.storage.index import ChunkIndex
from cw_snapshot.storage.repository import Repository
from cw_snapshot.storage.timely import commit_in_time


@dataclass(frozen=True, slots=True)
class ClusterTakeRequest:
    """What `cw-snapshot take` was asked for, of a job on several nodes."""

    job: ClusterJob
    stop: bool = False
    name: str | None = None
    force: bool = False
    gpu: bool = False
    """It may use GPUs."""


@dataclass(slots=True)
class ClusterTakeReport:
    """What such a take has to tell."""

    job: str
    snapshot: str = ""
    nodes: list[str] = field(default_factory=list)
    pause_seconds: float | None = None
    """Of the node that stood still for longest; None with `--stop`."""
    node_times: dict[str, dict[str, float]] = field(default_factory=dict)
    """Seconds after its own stop at which each node reached each point of the pause."""
    phase_seconds: dict[str, float] = field(default_factory=dict)
    """Seconds from the beginning until all nodes had done a phase."""
    node_facts: dict[str, dict[str, Any]] = field(default_factory=dict)
    durable_seconds: float = 0.0
    notes: list[str] = field(default_factory=list)
    """What the user should know: parts that `--stop` could not end, or that somebody has stopped."""

    @property
    def findings(self) -> list[Finding]:
        """Of all nodes; the evidence names the node."""
        return [
            Finding.from_json({**found, "evidence": f"{member}: {found['evidence']}"})
            for member, facts in self.node_facts.items()
            for found in facts["findings"]
        ]

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def take(
    request: ClusterTakeRequest,
    cluster: Cluster,
    repository: Repository,
    url: str,
    settings: Settings,
    progress: OnProgress,
) -> ClusterTakeReport:
    """Take a job on all its nodes. It runs on, unless `request.stop`.

    :param url: of the repository; every node opens it by this.
    :raises TakeAbortedError, SnapshotLostError, RemoteError: their exit codes tell how the job stands.
    """
    job = request.job
    if request.name is not None:
        check_identity("snapshot name", request.name)
        repository.refuse_name(request.name)
    details = {
        "options": {
            "stop": request.stop,
            "name": request.name,
            "force": request.force,
            "gpu": request.gpu,
        },
        "repository": repository_name(settings),
        "settings": settings.to_json(),
    }
    report = ClusterTakeReport(job.id, nodes=job.nodes)
    with (
        ClusterJobs(settings.state_dir).alone(job.id),
        interruptible(),
        operation(settings, "take", job.id, details, nodes=job.nodes) as op,
    ):
        try:
            _take(request, cluster, repository, url, settings, progress, op, report)
        except InterruptedBySignalError as error:
            raise TakeAbortedError(cause=error.message, fix="take again.") from error
        finally:
            op.result = report.to_json()
    if op.unwritten:
        report.notes.append(op.unwritten)
    return report


def _take(
    request: ClusterTakeRequest,
    cluster: Cluster,
    repository: Repository,
    url: str,
    settings: Settings,
    progress: OnProgress,
    op: Operation,
    report: ClusterTakeReport,
) -> None:
    job = request.job
    begun = time.monotonic()
    members = dict(zip(member_names(job.nodes), job.nodes, strict=True))
    max_pause = deadlines.HOLD if request.stop else settings.max_pause  # a job that ends may stand still

    def told(node: str, phase: str, done: int, total: int) -> None:
        op.progress(done, total, node)
        progress(node, phase, done, total)

    with cluster.connect(job.nodes) as clients:
        facts = answers_of(ask_all({node: partial(c.describe, job.id) for node, c in clients.items()}))
        epoch = Epochs(settings.state_dir / "epochs.json").next(job.id, newest_epoch(facts.values()))
        barrier = Barrier(epoch, members, GPU_TAKE if request.gpu else TAKE)
        begins = {
            member: wire.Begin(
                epoch=epoch,
                protocol=service.needed_protocol(gpu=request.gpu),
                operation=op.id,
                job=job.id,
                repository=url,
                repository_key=repository.config.master or b"",
                pause_limit_seconds=max_pause.total_seconds(),
                take=wire.BeginTake(
                    stop=request.stop,
                    force=request.force,
                    compression=settings.compression.value,
                    gpu=request.gpu,
                ),
                tree=tree,
            )
            for tree, member in enumerate(members)
        }
        index = repository.load_index()
        links = NodeLinks(
            {member: clients[node] for member, node in members.items()},
            begins,
            LocalBroker(index),
        )
        conductor = Conductor(barrier, links, deadlines.take_phases(max_pause, gpu=request.gpu), told)
        try:
            done = conductor.run(before=op.phase)
            if barrier.outcome is Outcome.DONE:
                ignore_signals()
                op.phase("commit")
                _commit(request, repository, index, done, report, interfaces_of(facts))
                links.finish(durable=not (request.stop and obstacles(report.findings)))
        finally:
            ignore_signals()
            silent = conductor.settle(deadlines.undone(gpu=request.gpu))
            report.phase_seconds = conductor.result.times
        if barrier.outcome is not Outcome.DONE:
            raise failure(barrier, done, silent)
        _refuse_harm(done, report.snapshot)
        if request.stop:
            if found := obstacles(report.findings):
                raise NotEndedError(evidence=[*found, f"the snapshot {report.snapshot} is durable"])
            report.notes += _end_rest(clients, job, {tree for tree, m in enumerate(members) if m in silent})
    report.durable_seconds = round(time.monotonic() - begun, 3)
    report.notes += notes_of_take(repository, job.id, report.snapshot)


def _refuse_harm(done: Conducted, snapshot: str) -> None:
    """A part of the job may be lost after the pause, and the snapshot is durable all the same.

    :raises CwError: what a node told of that.
    """
    if (harm := _harm(done)) is not None:
        harm.evidence.append(f"the snapshot {snapshot} is durable")
        raise harm


def _harm(done: Conducted) -> CwError | None:
    """What the nodes tell of parts of the job that are lost."""
    harm = [error for error in done.errors.values() if error.exit_code is ExitCode.HARMED]
    for other in harm[1:]:
        harm[0].evidence += [other.message, *other.evidence]
    return harm[0] if harm else None


def _end_rest(clients: Mapping[str, AgentClient], job: ClusterJob, trees: set[int]) -> list[str]:
    """End trees that did not say that they have ended. The snapshot is durable: no failure any more."""
    nodes = {tree: job.nodes[tree] for tree in trees}
    answers = ask_all(
        {
            tree: partial(clients[node].end, job.id, tree, timedelta(), job.incarnation)
            for tree, node in nodes.items()
        }
    )
    return [
        f"the tree on {nodes[tree]} may still run, and goes on without the others: {answer.message}. "
        f"`cw-snapshot stop {job.id}` ends it"
        for tree, answer in answers.items()
        if isinstance(answer, CwError)
    ]


def newest_epoch(facts: Iterable[wire.NodeFacts]) -> int:
    """Of the last operation that any of these nodes has seen."""
    return max(found.newest_epoch for found in facts)


def interfaces_of(facts: Mapping[str, wire.NodeFacts]) -> dict[str, dict[str, list[str]]]:
    """Addresses of every node by interface; those for management are no job's."""
    return {
        node: {i.name: list(i.addresses) for i in found.interfaces if not i.name.startswith("mgmt")}
        for node, found in facts.items()
    }


def _commit(
    request: ClusterTakeRequest,
    repository: Repository,
    index: ChunkIndex,
    done: Conducted,
    report: ClusterTakeReport,
    interfaces: Mapping[str, Mapping[str, list[str]]],
) -> None:
    job = request.job
    members = member_names(job.nodes)
    opened, pages = done.facts[Phase.OPEN], done.facts[Phase.PAGES]
    went = done.facts[Phase.RELEASE if request.gpu else Phase.GO]
    report.node_times = {member: facts["times"] for member, facts in went.items()}
    report.notes = [f"{member}: {note}" for member, facts in went.items() for note in facts.get("notes", [])]
    findings = without_inner_connections(
        {m: opened[m]["findings"] + pages[m].get("findings", []) for m in members}, job.former_addresses
    )
    report.node_facts = {
        member: {**opened[member], **pages[member], "findings": findings[member]} for member in members
    }
    if not request.stop:
        report.pause_seconds = max(times["went"] for times in report.node_times.values())
    stats = pages[members[0]]["stats"]
    summary = {
        "take": {
            "pause_seconds": report.pause_seconds,
            "node_times": report.node_times,
            "pages": {key: sum(pages[member]["stats"][key] for member in members) for key in stats},
        },
        "processes": sum(opened[member]["processes"] for member in members),
        "cluster_job": asdict(job),
        "interfaces": interfaces,
        "records": [opened[member]["record"] for member in members],
        "job": None,
    }
    commit = commit_in_time(
        repository,
        index=index,
        job=job.id,
        incarnation=job.incarnation,
        nodes=[
            NodeManifest(node, pages[member]["manifest"], pages[member]["size"])
            for member, node in zip(members, job.nodes, strict=True)
        ],
        indexes=[pages[member]["index"] for member in members if pages[member]["index"]],
        name=request.name,
        summary=summary,
    )
    report.snapshot = commit.snapshot


def failure(barrier: Barrier, done: Conducted, silent: frozenset[str]) -> CwError:
    """What to tell the user. The worst error of any node decides how the job stands."""
    if (harm := _harm(done)) is not None:
        return harm
    evidence = barrier.why[1:]
    evidence += [f"{node}: has not said that it ended its part" for node in sorted(silent)]
    worst = max(done.errors.values(), key=lambda error: error.exit_code, default=None)
    if (
        worst is not None
        and barrier.phase in (Phase.PLAN, Phase.OPEN)
        and worst.exit_code in (ExitCode.REFUSED, ExitCode.NOT_FOUND)
    ):
        return worst
    for error in done.errors.values():
        evidence += [line for line in error.evidence if line not in evidence]
    cause = barrier.why[0] if barrier.why else "no reason is known"
    fix = worst.fix if worst is not None and worst.fix else "take again."
    kind = SnapshotLostError if barrier.outcome is Outcome.LOST else TakeAbortedError
    return kind(cause=cause, fix=fix, evidence=evidence)
