"""Find out whether an interrupted migration was committed or aborted, and finish it on the nodes and in the
job's record.

One target node, the `decider`, decides the outcome. The other nodes keep their trees paused (`parked`) until
they learn it. Records and messages call the outcome `verdict`. It is `MigrationOutcome.WENT` for committed,
`MigrationOutcome.ENDED` for aborted, and empty while it is unknown.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, OpenMigration
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode


class MigrationUndecidedError(CwError):
    """A migration of job {job} was interrupted, and only {nodes} can say whether it was committed. The job
    stays paused until there is an answer.

    Fix: bring back the agent on that node; the job then resumes by itself. If you know that the node is dead:
    `cw-snapshot settle {job} --assume-dead {node}`.
    """

    code = "move-undecided"
    exit_code = ExitCode.HARMED


@dataclass(frozen=True, slots=True)
class SettledMigration:
    """Whether an interrupted migration was committed or aborted, and the nodes that may not have acted on
    that yet.
    """

    verdict: MigrationOutcome
    waiting: list[str]
    """The nodes that have not confirmed that they carried out the migration's commit or abort. Their trees
    may still be paused.
    """
    dead: list[str]
    """Nodes that are assumed dead, and did not answer."""


def settle(
    jobs: ClusterJobStore,
    migration: OpenMigration,
    cluster: Cluster,
    *,
    known: MigrationOutcome | None = None,
    assume_dead: Collection[str] = (),
    recording: Callable[[], AbstractContextManager[object]] = nullcontext,
    patience: timedelta = deadlines.GO,
) -> SettledMigration:
    """Finish an interrupted migration: find out whether it was committed or aborted, write that into the
    job's record, and send it to every node involved. The caller holds the job's lock.

    With a shared cluster store, the nodes are told before the record is written, since the job may be paused
    until they know. Other commands learn the outcome from the nodes meanwhile.

    :param known: the outcome, if the caller knows it.
    :param patience: how long the nodes may take to apply it.
    :param recording: wraps the writes that follow the nodes' answers.
    :raises MigrationUndecidedError: no node that answers knows the outcome.
    """
    with cluster.connect([node for node in migration.nodes if node in cluster.nodes]) as clients:
        outcome = MigrationOutcome(
            known or migration.verdict or _learn_outcome(migration, clients, assume_dead)
        )
        finish_recording = jobs.record_outcome_or_defer(migration, outcome)
        settled = _send_outcome(migration, outcome, clients, assume_dead, patience)
    with recording():
        finish_recording()
        if not settled.waiting:
            jobs.close_migration(migration.job)
    return settled


def repeat_outcome(migration: OpenMigration, cluster: Cluster) -> bool:
    """Send a migration's recorded outcome to its nodes in `cluster`, and return whether all have applied it.

    An outcome never changes, so this needs no lock.
    """
    outcome = MigrationOutcome(migration.verdict)
    with cluster.connect([node for node in migration.nodes if node in cluster.nodes]) as clients:
        return not _send_outcome(migration, outcome, clients, (), deadlines.SILENCE).waiting


def _send_outcome(
    migration: OpenMigration,
    outcome: MigrationOutcome,
    clients: Mapping[str, AgentClient],
    assume_dead: Collection[str],
    patience: timedelta,
) -> SettledMigration:
    """Tell the nodes the outcome, again and again until each has applied it or `patience` is over."""
    silent: list[str] = []
    dead = set(assume_dead)
    paused_nodes = list(clients)
    deadline = runtime.monotonic() + patience.total_seconds()
    while paused_nodes and runtime.monotonic() < deadline:
        answers = ask_all(
            {node: clients[node].settle_call(migration.operation, outcome) for node in paused_nodes}
        )
        replies = {node: answer for node, answer in answers.items() if not isinstance(answer, CwError)}
        silent += [node for node in answers if node not in replies and node not in assume_dead]
        dead -= replies.keys()
        paused_nodes = [node for node, answer in replies.items() if answer.parked]
        if paused_nodes:
            runtime.sleep(deadlines.OUTCOME_RETRY.total_seconds() / 4)
    return SettledMigration(outcome, silent + paused_nodes, sorted(dead))


def _learn_outcome(
    migration: OpenMigration, clients: Mapping[str, AgentClient], assume_dead: Collection[str]
) -> str:
    """Ask the nodes whether a migration was committed or aborted. One target node decides that; if it has not
    committed yet, this question makes it abort.

    If that target is dead and no living node knows an outcome, the migration counts as aborted, and the
    source trees may resume. That is safe because a node records an outcome before it acts on it: no living
    tree can have talked to the migrated copies.
    """
    calls = {}
    for node, client in clients.items():
        proposal = MigrationOutcome.ENDED if node == migration.decider else None
        calls[node] = client.settle_call(migration.operation, proposal)
    answers = ask_all(calls)

    verdicts = {node: answer.verdict for node, answer in answers.items() if not isinstance(answer, CwError)}
    outcome = next(filter(None, verdicts.values()), None)
    if outcome:
        return outcome
    silent = [node for node in migration.nodes if node not in verdicts and node not in assume_dead]
    if silent:
        evidence = [answer.message for answer in answers.values() if isinstance(answer, CwError)]
        raise MigrationUndecidedError(
            job=migration.job, nodes=nodes_text(silent), node=silent[0], evidence=evidence
        )
    return MigrationOutcome.ENDED


def _ask_outcome(migration: OpenMigration, cluster: Cluster) -> MigrationOutcome:
    with cluster.connect([node for node in migration.nodes if node in cluster.nodes]) as clients:
        return MigrationOutcome(_learn_outcome(migration, clients, ()))


def current_record(jobs: ClusterJobStore, job: ClusterJob, cluster: Cluster) -> ClusterJob:
    """Return the job's record with the nodes that it is on now. If a `migrate` command of the job has died,
    first finish that migration as committed or aborted.

    :raises MigrationUndecidedError: no node that answers knows that migration's outcome.
    """
    migration = jobs.open_migration(job.id)
    if migration is not None and not migration.verdict:
        try:
            # Ask before taking the lock. A reader that held it while waiting for a dead node would keep
            # `recover` out.
            outcome = None if jobs.is_locked(job.id) else _ask_outcome(migration, cluster)
            with jobs.lock(job.id):
                if jobs.open_migration(job.id) == migration:
                    settle(jobs, migration, cluster, known=outcome)
        except (BusyError, ClusterStoreUnreachableError) as error:
            # We can't finish the migration, and the record may lag behind it. Only read the outcome.
            log_dropped(error)
            with dropping(CwError), cluster.connect([migration.decider]) as clients:
                answer = clients[migration.decider].settle(migration.operation, None)
                if answer.verdict == MigrationOutcome.WENT:
                    return job.after_migration(migration.job_after)
    return jobs.find(job.id) or job
