"""Finding out how an interrupted move ended, and bringing the nodes and the job's record in line with it."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster, ask_all
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, OpenMigration
from cw_snapshot.coordinator.state import BusyError
from cw_snapshot.errors import CwError, ExitCode


class MigrationUndecidedError(CwError):
    """A move of job {job} was interrupted, and only {nodes} can say which side lives. The job stays paused
    until there is an answer.

    Fix: bring back the agent there; the job then resumes by itself. If you know that the node is dead:
    `cw-snapshot migrate {job} --settle --assume-dead {node}`.
    """

    code = "move-undecided"
    exit_code = ExitCode.HARMED


@dataclass(frozen=True, slots=True)
class SettledMigration:
    """How a move ended."""

    verdict: MigrationOutcome
    waiting: list[str]
    """Nodes that have not confirmed that they carried it out."""
    dead: list[str]
    """Nodes that are assumed dead, and did not answer."""


def settle(
    jobs: ClusterJobStore,
    move: OpenMigration,
    cluster: Cluster,
    *,
    known: MigrationOutcome | None = None,
    assume_dead: Collection[str] = (),
) -> SettledMigration:
    """Learn the verdict, record it, and tell every node. The caller holds the job's lock.

    :param known: the verdict, if the caller knows it.
    :raises MoveUndecidedError: nobody who answers knows it.
    """
    with cluster.connect([node for node in move.nodes if node in cluster.nodes]) as clients:
        verdict = MigrationOutcome(known or move.verdict or _learn_outcome(move, clients, assume_dead))
        jobs.record_outcome(move, verdict)
        silent: list[str] = []
        dead = set(assume_dead)
        parked, deadline = list(clients), time.monotonic() + deadlines.GO.total_seconds()
        while parked and time.monotonic() < deadline:
            answers = ask_all({n: partial(clients[n].settle, move.operation, verdict) for n in parked})
            silent += [n for n, a in answers.items() if isinstance(a, CwError) and n not in assume_dead]
            dead -= {n for n, a in answers.items() if not isinstance(a, CwError)}
            if parked := [n for n, a in answers.items() if not isinstance(a, CwError) and a.parked]:
                time.sleep(deadlines.OUTCOME_RETRY.total_seconds() / 4)
    if not silent and not parked:
        jobs.close_migration(move.job)
    return SettledMigration(verdict, silent + parked, sorted(dead))


def _learn_outcome(
    move: OpenMigration, clients: Mapping[str, AgentClient], assume_dead: Collection[str]
) -> str:
    """A node writes a verdict down before it acts on it. So if the decider is dead and no living node knows
    one, no living tree has seen the destinations run, and the sources may resume."""
    answers = ask_all(
        {
            node: partial(
                client.settle, move.operation, MigrationOutcome.ENDED if node == move.decider else None
            )
            for node, client in clients.items()
        }
    )
    told = {node: answer.verdict for node, answer in answers.items() if not isinstance(answer, CwError)}
    if verdict := next(filter(None, told.values()), None):
        return verdict
    if silent := [node for node in move.nodes if node not in told and node not in assume_dead]:
        evidence = [answer.message for answer in answers.values() if isinstance(answer, CwError)]
        raise MigrationUndecidedError(
            job=move.job, nodes=", ".join(silent), node=silent[0], evidence=evidence
        )
    return MigrationOutcome.ENDED


def current_record(jobs: ClusterJobStore, job: ClusterJob, cluster: Cluster) -> ClusterJob:
    """The job's newest record, with the nodes it is on now. Settles a move whose command has died.

    :raises MoveUndecidedError: nobody can say.
    """
    move = jobs.open_migration(job.id)
    if move is not None and not move.verdict:
        try:
            with jobs.lock(job.id):
                if jobs.open_migration(job.id) == move:
                    settle(jobs, move, cluster)
        except BusyError:  # its command lives, but may lag behind the nodes
            with suppress(CwError), cluster.connect([move.decider]) as clients:
                if clients[move.decider].settle(move.operation, None).verdict == MigrationOutcome.WENT:
                    return move.job_after
    return jobs.find(job.id) or job
