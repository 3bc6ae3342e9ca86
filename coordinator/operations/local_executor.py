"""Run takes and restores of a job on this machine, in the command's own process.

The phases are driven as in a cluster, but with one participant, which `LocalTransport` calls directly. The
base class in executor.py describes the methods of `LocalExecutor` that have no docstring here.
"""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, cast

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.agent_cache import AgentCache
from cw_snapshot.coordinator.dataplane.outlines import whole_outlines
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.host.resource_limits import refuse_low_limits
from cw_snapshot.coordinator.host.signals import defer_signals
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.participants import participant_for
from cw_snapshot.coordinator.node.phases.participant import OperationContext, Participant
from cw_snapshot.coordinator.operations.containers import old_tree, place_into
from cw_snapshot.coordinator.operations.executor import Executor, RestorePlacement
from cw_snapshot.coordinator.operations.gpu_targets import require_verdict_here
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.operations.reports import TakeReport
from cw_snapshot.coordinator.operations.requests import RestoreRequest, TakeRequest
from cw_snapshot.coordinator.protocol.barrier import Phase, Vote
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.summary import CommitSummary, job_of, summary_of
from cw_snapshot.coordinator.protocol.messages.take import UploadInput
from cw_snapshot.coordinator.protocol.node_requests import NodeRequest
from cw_snapshot.coordinator.protocol.transport import (
    InboxMessage,
    PhaseAnswer,
    StreamEnded,
    Transport,
)
from cw_snapshot.coordinator.records.directory import job_lock
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.schedulers.host_lists import nodes_argument
from cw_snapshot.errors import CwError, ExitCode, SystemFailedError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.write.broker import LocalBroker

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.caches.replication import Replication
    from cw_snapshot.coordinator.node.phases.take import TakeParticipant
    from cw_snapshot.coordinator.node.phases.take_report import TreeTakeReport
    from cw_snapshot.coordinator.records.operation_types import OperationDetails


class ClusterSnapshotError(CwError):
    """Snapshot {snapshot} is of a job on nodes of a cluster, and a restore does not choose nodes by itself.

    Fix: name them with --nodes. If the job's former nodes are still yours to use, give `--nodes {nodes}`.
    """

    code = "cluster-snapshot"
    exit_code = ExitCode.REFUSED


def is_of_cluster(commit: Commit) -> bool:
    """Return whether a snapshot was taken of a job on nodes of a cluster. Such a snapshot is restored only
    through agents, since only they can tell whether the job still runs.
    """
    return len(commit.nodes) != 1 or bool(summary_of(commit).get("cluster_job"))


class LocalTransport(Transport):
    """The transport to a participant in this process, where each phase is a function call.

    No message is lost or late here, so operations need no number (epoch) and no deadline. If this process
    dies, the tree's guard cleans up.
    """

    epoch = 0

    def __init__(self, name: str, participant: Participant) -> None:
        self.inbox = runtime.new_queue()
        self.participant = participant
        self.error: BaseException | None = None
        """The exception that the participant raised; None if it has not failed. If undoing the operation
        raises too, that exception replaces it.
        """
        self._name = name
        self._has_ended = False
        """Whether the participant has finished or undone its part. Closing then undoes nothing."""

    def attach_inputs(self, inputs: Mapping[str, JsonObject]) -> None:
        self.participant.receive_input(inputs[self._name])

    def send_phase(self, phase: Phase) -> None:
        if phase is Phase.ABORT:
            self._undo()
            return
        try:
            phase_result = self.participant.run_phase(phase)
            answer = PhaseAnswer(Vote(self.epoch, self._name, phase, yes=True), phase_result)
        except Exception as error:
            log_unexpected(error, file_only=True)
            self.error = error
            answer = PhaseAnswer(Vote(self.epoch, self._name, phase, yes=False, why=str(error)))
        self.inbox.put(InboxMessage(self._name, answer))

    def finish(self, *, durable: bool) -> None:
        try:
            self.participant.finish(durable=durable)
            self._has_ended = True
        except Exception as error:
            log_unexpected(error, file_only=True)
            self.error = error

    def close(self) -> None:
        self._undo()
        self.inbox.put(InboxMessage(self._name, StreamEnded(None)))

    def _undo(self) -> None:
        defer_signals()  # if a signal interrupts us before this line, close() calls this method again
        if not self._has_ended:
            self._has_ended = True
            try:
                # `cause` is the coordinator's own error, which the phase driver sets.
                self.participant.undo(self.error or self.cause)
            except Exception as undo_error:
                log_unexpected(undo_error, file_only=True)
                self.error = undo_error


class LocalExecutor(Executor):
    """Runs takes and restores of a job with one tree on this machine. It needs no agent, and does not import
    gRPC, unless the job is in a container whose agent has a cache.
    """

    in_cluster = False

    def __init__(self, store: JobRecords, settings: Settings) -> None:
        super().__init__(store, settings)
        self.nodes = [platform.node() or "node"]
        self._cache: AgentCache | None = None
        """For a take: the cache that it uses."""

    def _lock(self, job: str, kind: str) -> AbstractContextManager[None]:
        refuse_low_limits()  # as a worker does
        return job_lock(self.store.lock_path(job), job)

    def _max_sockets(self, job: str, nodes: Sequence[str], root: int) -> int:
        from cw_snapshot.snapshot.preflight.prediction.tree_size import count_sockets  # imports numpy

        return count_sockets(root or self.store.running(job).root_pid)

    def open_transport(
        self,
        nodes: Sequence[str],
        node_requests: Sequence[NodeRequest],
        repository: Repository | None,
        *,
        gpu: bool,
    ) -> Transport:
        (node,) = nodes
        (node_request,) = node_requests

        def get_repository() -> Repository:
            assert repository is not None
            return repository

        progress = partial(self.bytes_done, None)
        operation_id = self.op.id if self.op else ""
        context = OperationContext(
            settings=self.settings,
            store=self.store,
            repository=get_repository,
            broker=LocalBroker(ChunkIndex(())),
            progress=progress,
            op=self.op,
            name=operation_id,
            stage=self.stage,
            begun=self.begun,
        )
        cache = AgentCache.find(self.settings.state_dir) if repository else None
        if repository and cache:
            from cw_snapshot.coordinator.operations.local_caches import through_caches

            context = through_caches(context, cache, node_request, repository)
        self._transport = LocalTransport(node, participant_for(node_request, context))
        return self._transport

    # -- takes --------------------------------------------------------------------------

    def check_take(self, request: TakeRequest) -> OperationDetails:
        if request.pid:
            return {"root": request.pid}
        record = self.store.running(request.job)
        # Only a job in a container behind cw-standby uses the agent's cache.
        self._cache = AgentCache.find(self.settings.state_dir) if record.standby else None
        if self._cache:
            self.nodes = [self._cache.node]
        return {"root": record.root_pid}

    def replication(
        self, repository: Repository, last: Commit | None, notes: list[str]
    ) -> Replication | None:
        if self._cache is None:
            return None
        from cw_snapshot.coordinator.cluster.agents import Cluster  # gRPC is slow to import
        from cw_snapshot.coordinator.cluster.caches.replication import Replication

        assert self.op is not None
        try:
            cluster = Cluster.load(self._cache.cluster)
            cluster.address(self._cache.node)  # raises if the cluster file lacks this node
        except CwError as error:
            notes.append(f"the snapshot is not cached: {error.message}")
            return None
        current_place = (self.store.running(self.op.job).incarnation, self._cache.node)
        has_just_arrived = last is None or (last.incarnation, last.nodes[0].node) != current_place
        return Replication(
            cluster, self.settings, self.op, self.nodes, repository, everywhere=has_just_arrived
        )

    def leave_upload_to_agents(self, participants: Sequence[str]) -> None:
        self._transport.attach_inputs(dict.fromkeys(participants, UploadInput(is_left_to_agents=True)))

    def origin(self, request: TakeRequest) -> tuple[int, str]:
        if request.pid:
            return 0, ""
        record = self.store.running(request.job)
        return record.incarnation, record.restored_from

    def running_check(self, request: TakeRequest) -> Callable[[], bool]:
        return partial(_still_runs, self.check_take(request)["root"])

    def expected_durable(self, request: TakeRequest) -> float | None:
        try:
            # This only creates the participant, `_take`, whose dry run gives the prediction.
            self.open_transport(
                self.nodes, [request.node_request(plan_only=True)], repository=None, gpu=False
            )
            predicted = self._take.plan()["predicted"]
            return float(predicted["durable_seconds"]) if predicted else None
        except (CwError, OSError) as error:  # the job is ending, or its processes are changing
            log_dropped(error)
            return None

    @property
    def _take(self) -> TakeParticipant:
        """The participant that :meth:`open_transport` has created for a take."""
        return cast("TakeParticipant", self._transport.participant)

    @property
    def tree_report(self) -> TreeTakeReport:
        return self._take.report

    def commit_summary(self, report: TakeReport) -> tuple[int, CommitSummary]:
        (tree,) = report.node_facts.values()
        measurements = self.tree_report.to_json()
        root = tree["original"]
        record = tree["record"]
        incarnation = record["incarnation"] if record else 0
        return incarnation, {
            "take": {
                "pause_seconds": measurements["pause_seconds"],
                "pause_parts_seconds": measurements["pause_parts_seconds"],
                "compared": measurements["compared"],
                "collapse": measurements["collapse"],
                "pages": measurements["pages"],
            },
            "processes": report.processes,
            "original": {"pid": root["pid"], "starttime": root["starttime"], "boot": root["boot"]},
            "original_space": root["space"],
            "job": record,
        }

    def raise_take_failure(self, done: OperationResult, snapshot: str) -> None:
        error = self._transport.error or done.raised
        if error is None:
            return
        is_durable = bool(snapshot)  # the id is empty until the commit
        if is_durable:
            reported_error = SystemFailedError(error) if isinstance(error, OSError) else error
            if isinstance(reported_error, CwError):
                reported_error.evidence += [
                    *map(str, self.tree_report.findings),
                    f"the snapshot {snapshot} is durable",
                ]
        else:
            reported_error = self._take.explain(error)
        if reported_error is error:
            raise error
        raise reported_error from error

    # -- restores -----------------------------------------------------------------------

    def check_restore(self, commit: Commit) -> None:
        if is_of_cluster(commit):
            raise ClusterSnapshotError(
                snapshot=commit.snapshot,
                nodes=nodes_argument(dict.fromkeys(tree.node for tree in commit.nodes)),
            )

    @contextmanager
    def place_restore(
        self, request: RestoreRequest, commit: Commit, repository: Repository
    ) -> Iterator[RestorePlacement]:
        if commit.nodes[0].node not in self.nodes:
            # On another machine than that of the take, a GPU job may need a stored result of `gpu-check`.
            require_verdict_here(job_of(summary_of(commit)).get("labels", {}), self.settings)
        incarnation = self.store.free_incarnation(commit.job, commit.incarnation + 1) if self.op else 0
        placement = None
        # Addresses change only in a container that has a network of its own.
        if request.into and request.into[0].interfaces:
            (tree_entry,) = commit.nodes
            taken_tree = old_tree(tree_entry.node, {}, whole_outlines(repository, commit)[0])
            record = summary_of(commit).get("job") or {}
            former_addresses = record.get("former_addresses", {})
            placement = place_into([taken_tree], self.nodes, {}, former_addresses, request.into)
            placement = placement.with_first_addresses(record.get("first_addresses", {}))
        yield RestorePlacement(self.nodes, incarnation, placement)

    def raise_restore_failure(self, job: str, done: OperationResult, placed: RestorePlacement) -> None:
        error = self._transport.error or done.raised
        if error:
            raise error


def _still_runs(root: int) -> bool:
    try:
        return procfs.read_stat(root).state not in "ZX"  # zombie, dead
    except procfs.ProcessGoneError as error:
        log_dropped(error)
        return False
