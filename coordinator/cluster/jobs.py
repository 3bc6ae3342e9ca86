"""Ask the nodes where and whether a job runs.

A job's record names the node of each tree, but a command on another machine may have moved the job since. So
a start or a stop asks all nodes of the cluster, and insists on an answer from the recorded ones.

An `epoch` is a number that rises with each command that holds the job in the cluster store. A node remembers
the highest as its `fence`, and refuses commands with a lower one (`fencing.py`). 0 means no such check.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all, slow_nodes
from cw_snapshot.coordinator.cluster.fencing import trees_of_copy
from cw_snapshot.coordinator.cluster.interrupted_migration import MigrationUndecidedError, current_record
from cw_snapshot.coordinator.cluster.loss.assessment import assess
from cw_snapshot.coordinator.cluster.loss.node_survey import survey_of_answers
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.port_probe import ProbeResult
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.remote_errors import message_without_node
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.errors import NodesMayRunJobError
from cw_snapshot.coordinator.records.operation_records import JobBeingRestoredError
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.findings import Finding

OPTIONAL_NODE_TIMEOUT = timedelta(seconds=2)
"""Timeout for nodes that need not answer. A dead one delays every `run` and `stop` by this much."""
_POLL_INTERVAL = timedelta(seconds=5)
"""How often to ask the nodes whether a job is still running."""


class ClusterJobRunsError(CwError):
    """Job {job} is already running on {nodes}.

    Fix: `cw-snapshot stop {job}` first. `cw-snapshot run --job-id OTHER` starts a new job beside it.
    """

    code = "cluster-job-runs"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


class JobMayRunError(CwError):
    """Job {job} has ended on {ended}. It may still run on {silent}, where no agent answers.

    Fix: bring these nodes back and stop the job again. Name each node that you know to be dead with
    --assume-dead NODE.
    """

    code = "job-may-run"
    exit_code = ExitCode.ABORTED


class NoJobInterfaceError(CwError):
    """Node {node} has no address that a job could use; it has {interfaces}.

    Fix: give the node an address, or name an interface with `cw-snapshot run --interface`.
    """

    code = "no-job-interface"
    exit_code = ExitCode.REFUSED


def nodes_that_may_run(jobs: ClusterJobStore, job: ClusterJob | None) -> list[str]:
    """Return the nodes that must confirm that a job has ended: those of its record, and those of a migration
    that may have committed although the record does not say so yet.
    """
    if job is None:
        return []
    migration = jobs.open_migration(job.id)
    if migration and not migration.verdict:  # its outcome is not recorded yet
        return [*job.may_run_on, *migration.nodes]
    return list(job.may_run_on)


def refuse_second_start(
    jobs: ClusterJobStore,
    job: str,
    record: ClusterJob | None,
    cluster: Cluster,
    assume_dead: Sequence[str],
    *,
    epoch: int = 0,
) -> Cluster:
    """As :func:`refuse_if_running`, where the job's record says which nodes must answer."""
    nodes = nodes_that_may_run(jobs, record)
    # Only a shared record knows of other machines' commands. Without one, a slow node may run the job.
    return refuse_if_running(job, nodes, cluster, assume_dead, patient=not jobs.shared, epoch=epoch)


def refuse_if_running(
    job: str,
    nodes: Sequence[str],
    cluster: Cluster,
    assume_dead: Sequence[str] = (),
    operation: str = "",
    *,
    patient: bool = True,
    epoch: int = 0,
) -> Cluster:
    """Before a start or restore, check with the cluster's nodes that no earlier incarnation of the job still
    runs, and that no other restore of it is under way.

    :param nodes: the nodes on which the job last ran. These must answer. All others are asked too, because a
        command on another machine may have migrated the job since. Those may be unreachable, but one whose
        agent is up and merely slow must answer.
    :param assume_dead: nodes that need not answer. If one does, its answer counts.
    :param operation: the id of the caller's own restore, which is ignored.
    :param patient: False if nodes outside `nodes` need not answer, even if they are only slow.
    :param epoch: that of the caller's hold; `nodes` refuse earlier holders from now on.
    :return: the nodes that have answered.
    :raises ClusterJobRunsError, NodesMayRunJobError, JobBeingRestoredError: the job runs, may run, or is
        being restored.
    """
    needed = dict.fromkeys(node for node in nodes if node not in assume_dead)
    if patient:
        answers, slow_optional_nodes = describe_nodes_patiently(job, cluster, needed, assume_dead, epoch)
    else:
        answers = describe_nodes(job, cluster, needed, epoch)
        slow_optional_nodes = []
    running = [node for node, answer in answers.items() if running_trees(answer)]
    if running:
        raise ClusterJobRunsError(job=job, nodes=nodes_text(running))
    refuse_if_being_restored(job, answers, operation)

    silent = [f"{node}: is not in the cluster any more" for node in needed if node not in answers]
    silent += [
        f"{node}: {message_without_node(answer)}"
        for node, answer in answers.items()
        if node in needed and isinstance(answer, CwError)
    ]
    silent += [f"{node}: {ProbeResult.LISTENS.value}" for node in slow_optional_nodes]
    if silent:
        raise NodesMayRunJobError(job=job, evidence=silent)
    return cluster.only(node for node, answer in answers.items() if not isinstance(answer, CwError))


def vacant_nodes(job: str, cluster: Cluster) -> list[str]:
    """Return the nodes that say that they neither run a tree of the job nor restore one."""
    vacant = []
    for node, answer in describe_nodes(job, cluster, ()).items():
        if isinstance(answer, CwError):
            continue
        if not answer.running_trees and not answer.restores:
            vacant.append(node)
    return vacant


def refuse_if_being_restored(
    job: str, answers: Mapping[str, wire.NodeFacts | CwError], operation: str = ""
) -> None:
    for answer in answers.values():
        if isinstance(answer, CwError):
            continue
        other_restores = set(answer.restores) - {operation}
        if other_restores:
            raise JobBeingRestoredError(job=job, operation=min(other_restores))


def describe_nodes(
    job: str, cluster: Cluster, needed: Collection[str], epoch: int = 0
) -> dict[str, wire.NodeFacts | CwError]:
    """Ask every node's agent whether it runs or restores a job, and return the answer or error by node. Nodes
    that are not in `needed` get a shorter timeout, and are not told the `epoch`.
    """
    with cluster.connect(list(cluster.nodes)) as clients:
        calls = {}
        for node, client in clients.items():
            if node in needed:
                calls[node] = client.describe_call(job, CALL_TIMEOUT, epoch)
            else:
                calls[node] = client.describe_call(job, OPTIONAL_NODE_TIMEOUT)
        return ask_all(calls)


def describe_nodes_patiently(
    job: str,
    cluster: Cluster,
    needed: Collection[str] = (),
    assume_dead: Collection[str] = (),
    epoch: int = 0,
) -> tuple[dict[str, wire.NodeFacts | CwError], list[str]]:
    """As :func:`describe_nodes`, but agents that are up and have missed the shorter timeout are asked again,
    with the full one.

    :param needed: nodes that get the full timeout at once, and so no second try.
    :param assume_dead: nodes that get no second try either.
    :return: the answer or error of each node, and the nodes that were too slow even the second time.
    """
    answers = describe_nodes(job, cluster, needed, epoch)
    asked_once = {*needed, *assume_dead}
    nodes_to_retry = slow_nodes(cluster, {node: answers[node] for node in answers if node not in asked_once})
    if not nodes_to_retry:
        return answers, []
    second_answers = describe_nodes(job, cluster.only(nodes_to_retry), nodes_to_retry)
    return answers | second_answers, slow_nodes(cluster, second_answers)


def running_trees(answer: wire.NodeFacts | CwError) -> Sequence[int]:
    return [] if isinstance(answer, CwError) else answer.running_trees


def tree_states(job: ClusterJob, cluster: Cluster) -> dict[int, wire.JobFacts | CwError]:
    """Ask the agents for the state of each tree of a job, such as running or ended. Return that state, or the
    error of the tree's node. If the job was stopped, a tree on an unreachable node is reported as lost
    instead.
    """
    # A node that has left the cluster is an error, unless the job was stopped.
    nodes_to_ask = [node for node in job.nodes if node in cluster.nodes or not job.stopped]
    with cluster.connect(nodes_to_ask) as clients:
        calls = {
            tree: clients[node].job_call(job.id, tree)
            for tree, node in enumerate(job.nodes)
            if node in clients
        }
        answers = ask_all(calls, only_reads=True)
    if job.stopped:
        facts_by_tree = {tree: answer for tree, answer in answers.items() if not isinstance(answer, CwError)}
        return {
            tree: facts_by_tree.get(tree, wire.JobFacts(state=wire.JobFacts.LOST))
            for tree in range(len(job.nodes))
        }
    return answers


def current_tree_states(
    jobs: ClusterJobStore, job: ClusterJob, cluster: Cluster
) -> tuple[ClusterJob, dict[int, wire.JobFacts | CwError]]:
    """Return the newest record of `job`'s incarnation, and its trees' states. This follows a migration, even
    one that happens while we ask, but never goes on to another incarnation.

    While the cluster store is unreachable, a state that only the store could explain becomes an error
    (:func:`trees_of_copy`).
    """
    try:
        record_before = current_record(jobs, job, cluster)
        while True:
            if record_before.incarnation == job.incarnation:
                job = record_before
            trees = tree_states(job, cluster)
            # Read the record again. If a migration has moved the job meanwhile, we asked the wrong nodes.
            record_after = current_record(jobs, job, cluster)
            has_migrated = (
                record_after.incarnation == job.incarnation and record_after.nodes != record_before.nodes
            )
            if not has_migrated:
                return job, trees_of_copy(jobs, job, trees, cluster)
            record_before = record_after
    except MigrationUndecidedError as error:
        return job, dict.fromkeys(range(len(job.nodes)), error)


def is_stable(
    jobs: ClusterJobStore, job: ClusterJob, trees: Mapping[int, wire.JobFacts | CwError], cluster: Cluster
) -> bool:
    """Return whether the job record and tree states that :func:`current_tree_states` returned are still up to
    date: no restore of the job is under way or has finished since, and the nodes report the same states
    again. While the store is away, the nodes alone say so.
    """
    store_answers = not jobs.outage(job.id)
    if store_answers and jobs.is_changing(job.id):
        return False
    return current_tree_states(jobs, jobs.find(job.id) or job, cluster) == (job, trees)


def note_if_ended(
    jobs: ClusterJobStore, job: ClusterJob, trees: Mapping[int, wire.JobFacts | CwError], cluster: Cluster
) -> None:
    """Remove a job from the state directory's list of running jobs if the tree states that its nodes have
    reported show that none of its trees runs. If all have ended by themselves, record that too.
    """
    some_may_run = any(
        isinstance(facts, CwError) or facts.state == wire.JobFacts.RUNNING for facts in trees.values()
    )
    if not some_may_run and is_stable(jobs, job, trees, cluster):
        jobs.mark_inactive(record_end(jobs, job, trees))


def record_end(
    jobs: ClusterJobStore, job: ClusterJob, trees: Mapping[int, wire.JobFacts | CwError]
) -> ClusterJob:
    """Record that a job need not run any more, if these answers show the end of every tree. Return its
    record. The caller must have checked that no command is changing the job.
    """
    assessment = assess(survey_of_answers(job, trees))
    if not assessment.is_over or len(assessment.ended) < len(job.nodes):
        return job
    return jobs.mark_ended(job, max(assessment.exit_codes.values(), default=0))


def findings_of(job: ClusterJob, trees: Mapping[int, wire.JobFacts | CwError]) -> list[Finding]:
    """Return what the checks of a job's running trees have found, as far as their nodes have answered."""
    answers = {tree: facts.findings for tree, facts in trees.items() if not isinstance(facts, CwError)}
    return running_findings.of_nodes(job.nodes, answers)


def may_run(
    jobs: ClusterJobStore,
    job: ClusterJob,
    cluster: Cluster,
    tell: Callable[[str], None],
    on_findings: Callable[[list[Finding]], None] = lambda _: None,
) -> bool:
    """Return whether a job may still be running on all its nodes: False only if a node says that its tree of
    the job does not run. An end that this shows is recorded (:func:`note_if_ended`).

    :param tell: receives the error of each node that does not answer.
    :param on_findings: receives the findings that came with the answers.
    """
    try:
        job, trees = current_tree_states(jobs, job, cluster)
        on_findings(findings_of(job, trees))
        note_if_ended(jobs, job, trees, cluster)
    except CwError as error:
        tell(f"job {job.id}: {error.message}")
        return True
    for answer in trees.values():
        if isinstance(answer, CwError):
            tell(f"job {job.id}: {answer.message}")
        elif answer.state != wire.JobFacts.RUNNING:
            return False
    return True


@dataclass(slots=True)
class RunningCheck:
    """Checks whether the whole job is running. Cheap to call often: it rarely queries the nodes."""

    jobs: ClusterJobStore
    job: ClusterJob
    cluster: Cluster
    _asked_at: float = 0.0
    _was_running: bool = True

    def __call__(self) -> bool:
        if runtime.monotonic() - self._asked_at > _POLL_INTERVAL.total_seconds():
            self._was_running = self._ask()
            self._asked_at = runtime.monotonic()
        return self._was_running

    def _ask(self) -> bool:
        """Ask the nodes whether the job runs. A job that is being recovered, or may be, counts as running."""
        with dropping(CwError):
            job, trees = current_tree_states(self.jobs, self.jobs.find(self.job.id) or self.job, self.cluster)
            states = (facts.state for facts in trees.values() if not isinstance(facts, CwError))
            if any(state != wire.JobFacts.RUNNING for state in states):
                return not is_stable(self.jobs, job, trees, self.cluster)
        return True


def job_addresses(node: str, facts: wire.NodeFacts, interface: str | None) -> tuple[str, list[str]]:
    """Return the network interface that a job uses on a node, and its addresses, IPv4 first.

    :param interface: its name; None for the first whose name does not begin with `mgmt`.
    """
    addresses_by_interface = {nic.name: list(nic.addresses) for nic in facts.interfaces}
    if interface is None:
        interface = next((name for name in addresses_by_interface if not name.startswith("mgmt")), None)
    if interface is None or not addresses_by_interface.get(interface):
        raise NoJobInterfaceError(node=node, interfaces=", ".join(addresses_by_interface) or "none")
    return interface, sorted(addresses_by_interface[interface], key=lambda address: ":" in address)
