"""A cluster of one: the job's only tree is here, and its work runs in the command's own process."""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, cast

from cw_snapshot.coordinator.lead.reports import TakeReport
from cw_snapshot.coordinator.manifests import open_tree
from cw_snapshot.coordinator.node.operations.participant import OperationContext
from cw_snapshot.coordinator.node.participants import participant_for
from cw_snapshot.coordinator.operations.containers import old_tree, place_into
from cw_snapshot.coordinator.operations.executor import Executor, RestorePlacement
from cw_snapshot.coordinator.operations.local_transport import LocalTransport
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.operations.requests import RestoreRequest, TakeRequest
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.node_requests import NodeRequest
from cw_snapshot.coordinator.protocol.transport import Facts, Transport
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.resource_limits import refuse_low_limits
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.state import job_lock
from cw_snapshot.errors import CwError, ExitCode, SystemFailedError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.write.broker import LocalBroker

if TYPE_CHECKING:
    from cw_snapshot.coordinator.node.operations.take import TakeParticipant
    from cw_snapshot.coordinator.node.operations.take_report import TreeTakeReport


class ClusterSnapshotError(CwError):
    """Snapshot {snapshot} is of a job on nodes of a cluster: {nodes}.

    Fix: name the nodes to restore it on with --nodes.
    """

    code = "cluster-snapshot"
    exit_code = ExitCode.REFUSED


def is_of_cluster(commit: Commit) -> bool:
    """Whether the job ran on one or more cluster nodes. Their agents know if it still does."""
    return len(commit.nodes) != 1 or bool(commit.summary.get("cluster_job"))


class LocalExecutor(Executor):
    """Needs no agent, and imports nothing of gRPC."""

    in_cluster = False

    def __init__(self, store: JobRecords, settings: Settings) -> None:
        super().__init__(store, settings)
        self.nodes = [platform.node() or "node"]

    def _lock(self, job: str) -> AbstractContextManager[None]:
        refuse_low_limits()  # as a worker does
        return job_lock(self.store.lock_path(job), job)

    def _max_sockets(self, job: str, nodes: Sequence[str], root: int) -> int:
        from cw_snapshot.snapshot.cost.tree_size import count_sockets  # imports numpy

        return count_sockets(root or self.store.running(job).root_pid)

    def open_transport(
        self,
        nodes: Sequence[str],
        orders: Sequence[NodeRequest],
        repository: Repository | None,
        broker: ChunkBroker,
        *,
        gpu: bool,
    ) -> Transport:
        (node,), (order,) = nodes, orders

        def opened() -> Repository:
            assert repository is not None
            return repository

        progress, name = partial(self.bytes_done, None), self.op.id if self.op else ""
        place = OperationContext(
            self.settings, self.store, opened, broker, progress, self.op, name, self.stage, self.begun
        )
        self._link = LocalTransport(node, participant_for(order, place))
        return self._link

    # -- takes --------------------------------------------------------------------------

    def check_take(self, request: TakeRequest) -> Facts:
        return {"root": request.pid or self.store.running(request.job).root_pid}

    def running_check(self, request: TakeRequest) -> Callable[[], bool]:
        return partial(_still_runs, self.check_take(request)["root"])

    def expected_durable(self, request: TakeRequest) -> float | None:
        try:
            self.open_transport(
                self.nodes,
                [request.node_request(plan_only=True)],
                None,
                LocalBroker(ChunkIndex(())),
                gpu=False,
            )
            return float(self._link.work.run_phase(Phase.PLAN)["predicted"]["durable_seconds"])
        except (CwError, OSError):  # it is ending or changing
            return None

    @property
    def _take(self) -> TakeParticipant:
        return cast("TakeParticipant", self._link.work)

    @property
    def tree_report(self) -> TreeTakeReport:
        return self._take.report

    def commit_summary(self, report: TakeReport) -> tuple[int, Facts]:
        (facts,), document = report.node_facts.values(), report.to_json()
        kept = ("pause_seconds", "pause_parts_seconds", "compared", "collapse", "pages")
        summary = {
            "take": {key: document[key] for key in kept},
            "processes": report.processes,
            # 0.1.0 fails on a field of "original" that it does not know.
            "original": {key: value for key, value in facts["original"].items() if key != "space"},
            "original_space": facts["original"]["space"],
            "job": facts["record"],
        }
        return facts["record"]["incarnation"] if facts["record"] else 0, summary

    def raise_take_failure(self, done: OperationResult, snapshot: str) -> None:
        if (error := self._link.error or done.raised) is None:
            return
        if snapshot:
            told = SystemFailedError(error) if isinstance(error, OSError) else error
            if isinstance(told, CwError):
                told.evidence += [*map(str, self.tree_report.findings), f"the snapshot {snapshot} is durable"]
        else:
            told = self._take.explain(error)
        if told is error:
            raise error
        raise told from error

    # -- restores -----------------------------------------------------------------------

    def check_restore(self, commit: Commit) -> None:
        if is_of_cluster(commit):
            raise ClusterSnapshotError(
                snapshot=commit.snapshot, nodes=", ".join(n.node for n in commit.nodes)
            )

    @contextmanager
    def place_restore(
        self, request: RestoreRequest, commit: Commit, repository: Repository
    ) -> Iterator[RestorePlacement]:
        incarnation = self.store.free_incarnation(commit.job, commit.incarnation + 1) if self.op else 0
        placement = None
        if request.into and request.into[0].interfaces:
            (node,) = commit.nodes
            old = old_tree(node.node, {}, open_tree(repository, node.ref).metadata)
            former = (commit.summary.get("job") or {}).get("former_addresses", {})
            placement = place_into([old], self.nodes, {}, former, request.into)
        yield RestorePlacement(self.nodes, incarnation, placement)

    def raise_restore_failure(self, job: str, done: OperationResult, landing: RestorePlacement) -> None:
        if error := self._link.error or done.raised:
            raise error


def _still_runs(root: int) -> bool:
    try:
        return procfs.read_stat(root).state not in "ZX"
    except procfs.ProcessGoneError:
        return False
