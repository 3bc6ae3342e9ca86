"""Find out whether a migration, committed or aborted, has cost the job a tree or its communicators."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import NoReturn

from cw_snapshot.coordinator.cluster.jobs import tree_states
from cw_snapshot.coordinator.operations import failures
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.migration.commit import (
    MigratedRanksLostError,
    MigratedRanksUnknownError,
    MigratedTreeLostError,
)
from cw_snapshot.coordinator.operations.migration.containers import ContainerMoves
from cw_snapshot.coordinator.operations.migration.participants import MigrationParticipants
from cw_snapshot.coordinator.operations.migration.ranks import UnconfirmedRanks, await_ranks
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages import migration as migration_messages
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.host_lists import nodes_argument, nodes_text
from cw_snapshot.errors import CwError, ExitCode

_RANKS_LOST = ("nccl-lost", "gpu-lost")
"""The codes with which a node says that it has killed ranks that did not come back."""


@dataclass(frozen=True, slots=True)
class HarmCheck:
    """The checks after the nodes have applied a migration's outcome."""

    job: ClusterJob
    """The job's record after that outcome."""
    participants: MigrationParticipants
    done: OperationResult
    executor: ClusterExecutor
    containers: ContainerMoves | None

    def check_errors_after_commit(self) -> None:
        """Raise if a node has reported that it killed ranks. Other errors are only notes by now."""
        lost = [error for error in self.done.errors.values() if error.code in _RANKS_LOST]
        if lost:
            evidence = [line for error in lost for line in (error.message, *error.evidence)]
            raise MigratedRanksLostError(
                job=self.job.id, nodes=nodes_argument(self.job.nodes), evidence=evidence
            )

    def raise_abort(self, *, gpu: bool) -> NoReturn:
        """Raise the reason why the job has not moved. Harm to the job is reported in place of its cause."""
        lost_nodes = nodes_text(self.containers.lost_nodes(self.job)) if self.containers else ""
        if lost_nodes:
            why = self.done.barrier.why
            raise MigratedTreeLostError(
                job=self.job.id, state="was not migrated", nodes=lost_nodes, evidence=why
            )
        abort_error = failures.migration_error(self.done)
        if gpu and getattr(abort_error, "exit_code", None) is not ExitCode.HARMED:
            self._check_ranks_after_abort()
        raise abort_error from self.done.raised

    def confirm_ranks(self) -> None:
        """After the commit, raise unless all communicators are up. Agents answer for the trees whose worker
        has not said so.
        """
        answers = self.done.results(migration_messages.findings_of(Phase.UP))
        confirmed = set()
        for name, answer in answers.items():
            if all(finding["code"] != "nccl-waits" for finding in answer["findings"]):
                confirmed.add(name)
        trees_to_ask = [tree for tree, name in enumerate(self.participants.after) if name not in confirmed]
        unconfirmed = self._await_ranks(trees_to_ask)

        nodes = nodes_argument(self.job.nodes)
        evidence = [*unconfirmed.lost.values(), *unconfirmed.unknown.values()]
        if unconfirmed.lost:
            raise MigratedRanksLostError(
                job=self.job.id, nodes=nodes, evidence=evidence + self.done.barrier.why
            )
        unknown_nodes = nodes_text(dict.fromkeys(self.job.nodes[tree] for tree in unconfirmed.unknown))
        if unknown_nodes:
            raise MigratedRanksUnknownError(
                job=self.job.id, unknown=unknown_nodes, nodes=nodes, evidence=evidence
            )

    def check_trees(self) -> None:
        """Raise if a node says that its tree has died since the migration."""
        if self.containers and self.containers.alone:
            lost = self.containers.lost_nodes(self.job)
        else:
            lost = []
            for tree, facts in tree_states(self.job, self.executor.cluster).items():
                if isinstance(facts, CwError):
                    continue
                if facts.state == wire.JobFacts.LOST or facts.exit_code:
                    lost.append(self.job.nodes[tree])
        if lost:
            raise MigratedTreeLostError(
                job=self.job.id, state="was migrated", nodes=nodes_text(dict.fromkeys(lost))
            )

    def _check_ranks_after_abort(self) -> None:
        """After an abort, raise if a tree whose worker has died did not get its communicators back."""
        trees = [tree for tree, name in enumerate(self.participants.before) if name in self.done.silent]
        if Phase.CUT not in self.done.by_phase:  # no communicator has been touched
            return
        lost = self._await_ranks(trees).lost
        if lost:
            nodes = nodes_text(dict.fromkeys(self.job.nodes[tree] for tree in lost))
            evidence = [*lost.values(), *self.done.barrier.why]
            raise MigratedTreeLostError(
                job=self.job.id, state="was not migrated", nodes=nodes, evidence=evidence
            )

    def _await_ranks(self, trees: Collection[int]) -> UnconfirmedRanks:
        """Ask these trees' agents until their NCCL communicators are up. Return the unconfirmed trees."""
        cut = self.done.results(migration_messages.CUT)
        plans = self.participants.of_sources(self.done.results(migration_messages.PLAN))
        # A worker that has died before the cut has not counted its ranks.
        counted = {name: result["ranks"] for name, result in cut.items()}
        ranks = {tree: counted.get(self.participants.before[tree], 0) for tree in trees}
        most_bytes = max(plan["gpu_bytes"] for plan in plans.values())
        limit = deadlines.nccl_resumed(deadlines.nccl_up(self.executor.settings.nccl_timeout, most_bytes))
        alone = bool(self.containers and self.containers.alone)
        return await_ranks(self.job, ranks, self.executor.cluster, limit, alone=alone)
