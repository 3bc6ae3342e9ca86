"""Says of each job that is down what it waits for, and which command helps. Pure.

`cluster.loss.assessment` says what a job is missing, and must treat every silent agent as a possible death.
The views here are slower to call a job down: jobs outlive agents, so a node that is up without its agent
is no outage by itself.

A job is down if it should run and has lost nodes (:func:`_lost_nodes`). It then waits for the first of these
that applies:

1. The cluster store, if that is unreachable.
2. Whatever keeps a policy runner from recovering it, such as the lack of a spare.
3. The runner's recovery, or a `recover` or `restore` that is running.
4. The operator, who is shown the command.

A recovery needs proof that a silent node is dead, or the job might run twice. A node without such proof is
"unproven". An `Outage` is what a runner has saved about a job; an `OutageReport` is what we show.

Times are seconds since 1970.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from cw_snapshot.coordinator.admin.status.risk import JobLoss, JobOverview, saved_at
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind, SilentNode, proofs_of
from cw_snapshot.coordinator.host.slurm_allocation import UNCHANGED_LABEL
from cw_snapshot.coordinator.policy.healing.outages import NO_PROOF, NO_SPARE, RECOVERING, Outage
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors.versions import versions_text
from cw_snapshot.snapshot.findings import Finding


class NodeCondition(Enum):
    """How a node answers. Each value completes a sentence that begins with its name."""

    OFF = "is off"
    SILENT = "does not answer"
    NO_AGENT = "is up, but its agent does not run"
    BAD_AGENT = "is up, but its agent hangs or rejects this machine"
    OTHER_VERSION = "is up, but its agent has another version than this machine"
    UP = "is up"

    @property
    def word(self) -> str:
        """The condition in a table and in JSON, such as `no-agent`."""
        return self.name.lower().replace("_", "-")


_GONE = (NodeCondition.OFF, NodeCondition.SILENT)
_NODES_NAMED = 3
"""How many nodes the cause of an outage names. The rest are counted."""


@dataclass(slots=True)
class NodeOverview:
    """What a node's agent, the cluster file and the store say about a node."""

    name: str
    condition: NodeCondition = NodeCondition.UP
    jobs: list[str] = field(default_factory=list)
    spare: bool = False
    """Whether it may replace another node when it is idle."""
    witness: bool = False
    drained: str = ""
    """Why jobs must leave it; empty if they need not."""
    slurm_jobs: list[str] = field(default_factory=list)
    other_version: str = ""
    """The version of its agent, if that differs from ours."""

    @property
    def answers(self) -> bool:
        return self.condition is NodeCondition.UP

    @property
    def is_gone(self) -> bool:
        return self.condition in _GONE

    def to_json(self) -> dict[str, object]:
        """Return the fields that `cluster status` and `cluster nodes` share."""
        return {
            "node": self.name,
            "condition": self.condition.word,
            "jobs": self.jobs,
            "free_spare": self.is_free_spare,
        }

    @property
    def is_free_spare(self) -> bool:
        is_idle = not (self.jobs or self.slurm_jobs)
        is_in_service = self.answers and not self.drained
        return self.spare and is_in_service and is_idle


def versions_of(nodes: Iterable[NodeOverview]) -> dict[str, str]:
    """Return the nodes that have another version than ours, each with that version."""
    return {node.name: node.other_version for node in nodes if node.other_version}


@dataclass(slots=True)
class JobAnswers:
    """What the nodes say of a job; see the fields of `JobOverview`."""

    job: str
    state: str
    loss: JobLoss | None = None
    """None if the job could not be assessed."""
    finished: bool = False
    """Whether it is over, and has not failed."""
    errors: list[str] = field(default_factory=list)
    same_step: str = ""
    mirror: str = ""
    running_findings: list[Finding] = field(default_factory=list)

    def apply_to(self, job: JobOverview) -> None:
        """Put into `job` what decides whether the job is down."""
        job.state = self.state
        job.loss = self.loss or job.loss
        job.should_run = (job.should_run or bool(job.outage)) and not self.finished


@dataclass(frozen=True, slots=True)
class OutageReport:
    """A job that is down, for the status page and `policy explain`."""

    job: str
    nodes: list[str]
    """The nodes that it has lost."""
    cause: str
    since: float | None
    """None if neither a runner nor a witness has timed it."""
    redo: float | None
    """Seconds of work between its newest good snapshot and `since`; None if either is unknown."""
    waits_for: str = "you"
    why: str = ""
    command: str = ""
    condition: str = ""
    """What the operator must do or know before typing the command."""
    by_policy: bool = False
    """Whether a policy runner is handling the outage, so that `waits_for` is what the runner waits for."""


def is_recovered_by_us(record: ClusterJob) -> bool:
    """Return False for a job in pods, which Kubernetes restarts."""
    return not owner_of(record).startswith("kubernetes:")


def should_run(record: ClusterJob) -> bool:
    """Return whether the loss of a node is an outage of this job, which is listed as active."""
    is_requeued_by_slurm = UNCHANGED_LABEL in record.labels
    return is_recovered_by_us(record) and record.should_run is not False and not is_requeued_by_slurm


def assess_outage(
    job: JobOverview, nodes: Mapping[str, NodeOverview], *, runner: bool, store_usable: bool
) -> OutageReport | None:
    """Return the outage of a job that has lost nodes, or None if it may be making steps.

    :param runner: whether a policy runner is active. If not, what one has saved may be out of date.
    """
    recorded_outage = job.outage if job.state != "running" else None
    # A saved outage still says when the job went down. What it waits for is true only while a runner is
    # active.
    policy_outage = recorded_outage if runner else None
    lost = _lost_nodes(job.loss, nodes, policy_outage.nodes if policy_outage else ())
    if not (lost and job.should_run):
        return None

    since = recorded_outage.since if recorded_outage else job.loss.last_renewal
    snapshot_time = saved_at(job)
    redo = None if since is None or snapshot_time is None else max(0.0, since - snapshot_time)
    report = OutageReport(job.id, lost, _cause(lost, nodes), since, redo)
    if not store_usable:
        return _without_store(report, job, nodes)
    unproven = _unproven(lost, nodes)
    if policy_outage and policy_outage.code != RECOVERING:
        return _with_policy_obstacle(report, policy_outage, unproven)
    # With a lease, a recovery gets its proof by waiting.
    to_declare_dead = [] if job.lease else unproven
    return _with_recovery(report, job, policy_outage, to_declare_dead, runner=runner)


def _lost_nodes(loss: JobLoss, nodes: Mapping[str, NodeOverview], lost_by_policy: Sequence[str]) -> list[str]:
    """Return the nodes that a job has lost; none if all that is missing is agents.

    :param loss: its `suspects` are the nodes that have not said how their trees are. Its `lost_trees` are the
        nodes that answer, and whose tree has vanished.
    :param lost_by_policy: the nodes that a runner has found lost. A runner also knows of failed GPUs.
    """
    silent = _silent_among(loss.suspects, nodes)
    # An agent that has lost its records answers, and knows nothing of the tree.
    has_forgotten = any(
        name in nodes and nodes[name].answers for name in set(lost_by_policy) & set(loss.suspects)
    )
    # A runner also waits for a migration's destination, which the job's record does not name.
    has_node_gone = any(nodes[name].is_gone for name in (*loss.suspects, *lost_by_policy) if name in nodes)
    is_down = loss.has_stalled or has_forgotten or has_node_gone
    if not is_down:
        return []
    return list(dict.fromkeys([*(nodes[name].name for name in silent), *loss.lost_trees, *lost_by_policy]))


def _silent_among(names: Sequence[str], nodes: Mapping[str, NodeOverview]) -> list[str]:
    """Return those of these nodes that are in the cluster, and whose agents don't answer."""
    return [name for name in names if name in nodes and not nodes[name].answers]


def doubt_of(job: JobOverview, nodes: Mapping[str, NodeOverview], now: float) -> str:
    """Return what is known of a job that is not down, although some of its agents don't answer."""
    versions = versions_of(nodes[name] for name in job.nodes if name in nodes)
    if versions:
        return f"{versions_text(versions)}, so the job is not protected (version-differs)"
    silent = _silent_among(job.loss.suspects, nodes)
    if not silent:
        return ""
    cause = _cause(silent, nodes, rest="do not answer")
    if job.loss.last_renewal is None:
        return cause
    return f"{cause}; its lease was renewed {now - job.loss.last_renewal:.0f} s ago"


def _unproven(lost: Sequence[str], nodes: Mapping[str, NodeOverview]) -> list[str]:
    """Return the lost nodes for which `recover` would demand proof that they are dead.

    The only proof that a view knows is a node's mark as off. That counts for every kind of job.
    """
    silent = {
        name: SilentNode(marked_off=nodes[name].condition is NodeCondition.OFF)
        for name in _silent_among(lost, nodes)
    }
    proofs = proofs_of(JobKind.PROCESSES, silent)
    return [name for name in silent if name not in proofs]


def _without_store(
    report: OutageReport, job: JobOverview, nodes: Mapping[str, NodeOverview]
) -> OutageReport | None:
    """Say that the job waits for the store. Return None if it is seen to run on other nodes after all."""
    if any(job.id in node.jobs and node.name not in job.nodes for node in nodes.values()):
        return None  # our copy of its record is from before a recovery or migration
    why = "No job can be recovered while the cluster store is unreachable."
    return replace(report, waits_for="the cluster store", why=why, command="cw-snapshot doctor")


def _with_policy_obstacle(report: OutageReport, outage: Outage, unproven: Sequence[str]) -> OutageReport:
    """Say what keeps the policy from recovering the job, and what the operator can do."""
    condition = ""
    if outage.code in NO_PROOF:
        condition = _warning_for_assume_dead(unproven or report.nodes)
    elif outage.code in NO_SPARE:
        condition = (
            "The policy continues when a spare is free. Or type this, with an idle node's name for NODE"
        )
    report = replace(report, waits_for=outage.waits_for, why=outage.message, by_policy=True)
    return replace(report, command=outage.command, condition=condition)


def _with_recovery(
    report: OutageReport,
    job: JobOverview,
    policy_outage: Outage | None,
    unproven: Sequence[str],
    *,
    runner: bool,
) -> OutageReport:
    """Say who recovers the job, or else give the command for it."""
    options = []
    for name in unproven:
        options += ["--assume-dead", name]
    command = shlex.join(["cw-snapshot", "recover", job.id, *options])
    report = replace(report, command=command, condition=_warning_for_assume_dead(unproven))
    if policy_outage and unproven:  # its recovery waits for a while before it is refused
        return replace(report, waits_for=f"proof that {_subject(unproven)} dead", by_policy=True)
    if policy_outage:
        return replace(report, waits_for=policy_outage.waits_for, command="", by_policy=True)
    for operation in job.operations:
        if operation.runs and operation.kind in ("recover", "restore"):
            wait_command = f"cw-snapshot wait {operation.id}"
            return replace(report, waits_for="the running recovery", command=wait_command, condition="")
    return replace(
        report, why="No policy is recovering the job." if runner else "No policy runner is running."
    )


def _cause(lost: Sequence[str], nodes: Mapping[str, NodeOverview], rest: str = "are lost") -> str:
    """Say what is wrong with the first few nodes. `rest` is what is said of the others together."""

    def describe(name: str) -> str:
        node = nodes.get(name)
        return "has lost its part of the job" if node is None or node.answers else node.condition.value

    more = f"; {len(lost) - _NODES_NAMED} more nodes {rest}" if len(lost) > _NODES_NAMED else ""
    return "; ".join(f"{name} {describe(name)}" for name in lost[:_NODES_NAMED]) + more


def _subject(nodes: Sequence[str]) -> str:
    """Return node names as the subject of a sentence, with "is" or "are"."""
    return f"{nodes_text(nodes)} {'is' if len(nodes) == 1 else 'are'}"


def _warning_for_assume_dead(nodes: Sequence[str]) -> str:
    """Return the warning that goes with a command which declares these nodes dead."""
    if not nodes:
        return ""
    return f"Type this only if you know that {_subject(nodes)} off; otherwise the job may run twice"
