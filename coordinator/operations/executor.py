"""The interface that hides where a job's trees are: on this machine, or on nodes with agents.

Takes and restores run the same way on both. An executor supplies the transport, and knows what differs: which
records and locks protect the job, and how much can be said about a failure.

The subclasses are `LocalExecutor` and `ClusterExecutor`, and the callers are take.py and restore.py. A method
that is not abstract does by default what is right for one machine, which is often nothing.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol

from cw_snapshot.coordinator.config.open_repository import repository_name
from cw_snapshot.coordinator.config.settings import GPU_PAUSE_LIMIT, Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import interruptible
from cw_snapshot.coordinator.operations import connections
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.operations.placement import Placement
from cw_snapshot.coordinator.operations.reports import TakeReport
from cw_snapshot.coordinator.operations.requests import RestoreRequest, TakeRequest
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.records import FindingJson
from cw_snapshot.coordinator.protocol.messages.summary import CommitSummary
from cw_snapshot.coordinator.protocol.messages.take import (
    PagesInput,
    PauseEndResult,
    ShadowInput,
    UploadInput,
)
from cw_snapshot.coordinator.protocol.node_requests import GroupRequest, NodeRequest
from cw_snapshot.coordinator.protocol.transport import Transport
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.operations.recording import Operation, operation
from cw_snapshot.coordinator.records.owners import ROOT, owner_of
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.network.tcp import digests, in_transit
from cw_snapshot.snapshot.network.tcp.in_transit import DumpedConnections
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.caches.replication import Replication
    from cw_snapshot.coordinator.node.phases.take_report import TreeTakeReport
    from cw_snapshot.coordinator.records.operation_types import OperationDetails


class ProgressSink(Protocol):
    """The interface of a display for an operation's current step and bytes done. It is never called while the
    job is paused.
    """

    def phase(self, name: str) -> None: ...
    def bytes_done(self, done: int, total: int) -> None: ...


class NoProgress:
    """A progress display that shows nothing."""

    def phase(self, name: str) -> None: ...
    def bytes_done(self, done: int, total: int) -> None: ...


@dataclass(frozen=True, slots=True)
class RestorePlacement:
    """Where a job is restored, and as which incarnation."""

    nodes: Sequence[str]
    """The name of the node on which each tree is restored, in the order of the trees."""
    incarnation: int
    placement: Placement | None = None
    """The tables from the job's old IP addresses to its new ones; None if it keeps the old ones."""
    gpu: bool = False
    """The job uses GPUs, so participants may have to wait longer for each other."""
    confirm: Callable[[], None] = lambda: None
    """A last check, called before the restore changes any file; raises if the job turns out to run
    elsewhere.
    """
    outside: Sequence[Sequence[tuple[int, int]]] = ()
    """In a cluster: for each tree, the local and remote port of each TCP connection to a peer outside the
    job.
    """
    announce_kill: Callable[[], None] = lambda: None
    """Called before a failed restore kills trees that it has resumed. If it raises, they must be left."""


class Executor(ABC):
    """Runs takes and restores either on this machine or on a cluster's nodes, one at a time, each within a
    :meth:`session`.
    """

    in_cluster: bool
    nodes: list[str]
    """Node names. For a take: the node of each tree, in the order of the trees. For a restore: the nodes over
    which the trees are to be distributed.
    """

    def __init__(self, store: JobRecords, settings: Settings) -> None:
        self.store = store
        self.settings = settings
        self.op: Operation | None = None
        """The record of the running operation; None in a dry run."""
        self.begun = 0.0
        """The monotonic time at which the operation began."""
        self.check_holds: Callable[[], None] = lambda: None
        """Raises HoldLostError if another job may have got a spare that the caller holds for this operation.
        It may wait for the cluster's store, so it is never called in a pause.
        """
        self._progress: ProgressSink = NoProgress()

    @contextmanager
    def session(
        self, kind: str, job: str, details: OperationDetails | None, progress: ProgressSink
    ) -> Iterator[None]:
        """For the duration of one take or restore: lock the job, keep the operation's record in :attr:`op`,
        and turn the first signal that interrupts the command into an exception.

        :param details: fields to write into the operation's record; None for a dry run, which is neither
            locked nor recorded.
        """
        self.op = None
        self.begun = runtime.monotonic()
        self._progress = progress
        # Subclasses add to this stack whatever must be released when the operation ends.
        with ExitStack() as self._held:
            if details is not None:
                self._held.enter_context(self._lock(job, kind))
            self._held.enter_context(interruptible())
            if details is not None:
                common_details: OperationDetails = {
                    "repository": repository_name(self.settings),
                    "settings": self.settings.to_json(),
                }
                common_details["owner"] = details.get("owner") or self._owner(job, details)
                nodes = self.nodes if self.in_cluster else None
                self.op = self._held.enter_context(
                    operation(self.settings, kind, job, details | common_details, nodes=nodes)
                )
            yield

    def _owner(self, job: str, details: OperationDetails) -> str:
        """Return the owner of a running job, who may see the operation's record."""
        with dropping(CwError):
            if self.in_cluster:
                cluster_job = self.store.cluster.find(job)
                return owner_of(cluster_job) if cluster_job else ROOT
            record = self.store.find(job).record
            if record.root_pid == details.get("root"):  # `take --pid` may use any name
                return owner_of(record)
        return ROOT

    def fit_pause_limit(
        self, job: str, nodes: Sequence[str], root: int = 0, *, moving: bool = False, gpu: bool = False
    ) -> None:
        """Unless the user has set `max_pause`, lengthen this operation's pause limit to suit the tree with
        the most sockets, and the number of trees. Sockets take time to dump, and all trees wait for the last.

        :param nodes: the node of each tree.
        :param root: the pid of a job that has no record.
        :param moving: the operation is a migration.
        :param gpu: the limit has to cover the copies of GPU memory too.
        """
        if self.settings.max_pause is None:
            extra_time = deadlines.pause_for_sockets(self._max_sockets(job, nodes, root), moving=moving)
            extra_time += deadlines.pause_for_trees(len(nodes))
            # The longer limit holds for this operation only.
            self._held.callback(setattr, self, "settings", self.settings)
            limit = GPU_PAUSE_LIMIT if gpu else self.settings.pause_limit + extra_time
            self.settings = replace(self.settings, max_pause=limit)

    @abstractmethod
    def _max_sockets(self, job: str, nodes: Sequence[str], root: int) -> int:
        """Return the largest number of sockets that one tree holds. A tree that can't be counted counts as 0;
        the operation itself reports why.
        """

    def stage(self, name: str) -> None:
        """Show the user that the operation begins the step `name`, such as `preflight` or `commit`, and write
        that to the operation's record.
        """
        self._progress.phase(name)
        if self.op:
            self.op.phase(name)

    @abstractmethod
    def _lock(self, job: str, kind: str) -> AbstractContextManager[None]:
        """Lock the job for one operation of a kind, such as `take`.

        :raises BusyError: another operation holds the job.
        """

    @abstractmethod
    def open_transport(
        self,
        nodes: Sequence[str],
        node_requests: Sequence[NodeRequest],
        repository: Repository | None,
        *,
        gpu: bool,
    ) -> Transport:
        """Send `node_requests[i]` to `nodes[i]`, and return the transport through which the coordinator then
        talks to those participants. `repository` may be None only for `take --plan`.
        """

    def before_phase(self, phase: Phase) -> None:  # noqa: B027
        """Record that a phase begins. This is also called during the pause, so it must be quick."""

    def bytes_done(self, participant: str | None, done: int, total: int) -> None:
        """Show and record a participant's progress."""
        self._progress.bytes_done(done, total)
        if self.op:
            self.op.progress(done, total, participant)

    # -- takes --------------------------------------------------------------------------

    @abstractmethod
    def check_take(self, request: TakeRequest) -> OperationDetails:
        """Raise if the requested take can't be done where the job runs. Returns details for the operation's
        record.
        """

    @abstractmethod
    def running_check(self, request: TakeRequest) -> Callable[[], bool]:
        """Return a cheap function that tests whether all of the job still runs."""

    @abstractmethod
    def expected_durable(self, request: TakeRequest) -> float | None:
        """Return an estimate of the seconds from the start of a take of this job to its commit; None if
        unknown. Unlike a take's dry run, this installs no signal handlers.
        """

    @abstractmethod
    def replication(
        self, repository: Repository, last: Commit | None, notes: list[str]
    ) -> Replication | None:
        """Return the object that copies this take's cached data to a second node's cache; None if no node has
        a cache.

        :param last: the job's previous snapshot.
        :param notes: gets the reason if there is a cache, and yet no such object.
        """

    def check_connections(self, dumps: Mapping[str, DumpedConnections], *, force: bool) -> list[str]:
        """Check, before the shadows are made, the TCP connection ends that criu could not dump, since no
        descriptor holds them (not yet accepted, or closed).

        :returns: the connections that are dropped because of `force`.
        :raises ConnectionInTransitError: the snapshot may lack what a process of the job has sent.
        """
        ends = connections.reported_ends(dumps.values())
        if not ends:
            return []
        addresses = {address for dump in dumps.values() for address in dump["addresses"]}
        doubtful_ends = connections.of_departed_clients(ends, addresses | self._node_addresses())
        if doubtful_ends and not force:
            hint = "if those clients are not part of the job, --force leaves their connections out"
            raise in_transit.ConnectionInTransitError(
                evidence=[*in_transit.evidence_lines(doubtful_ends), hint]
            )
        self._attach_inputs(connections.ends_by_participant(dumps))
        return in_transit.evidence_lines(doubtful_ends)

    def match_connections(self, resumed: Mapping[str, PauseEndResult]) -> None:
        """Tell the trees, along with the next phase, which of their connections they need not report.

        A connection with both ends in the job needs no report. To find those, each tree sends a digest of its
        connections, made of counters that cancel out over the two ends. It gets back those that did not.

        :param resumed: what each participant has reported at the end of its pause.
        """
        # A job's only tree sends no digest.
        if all("connections" in result for result in resumed.values()):
            unbalanced = digests.unbalanced_counters(result["connections"] for result in resumed.values())
            self._attach_inputs(dict.fromkeys(resumed, PagesInput(unbalanced=unbalanced)))

    def leave_upload_to_agents(self, participants: Sequence[str]) -> None:
        """Tell the trees, along with the phase UPLOAD, that they need not upload."""
        self._attach_inputs(dict.fromkeys(participants, UploadInput(is_left_to_agents=True)))

    def _node_addresses(self) -> set[str]:
        return set()

    def _attach_inputs(self, inputs: Mapping[str, ShadowInput | PagesInput | UploadInput]) -> None:  # noqa: B027
        """Send participants, along with the next phase, what they must know of the others' connections. A
        lone participant needs nothing.
        """

    @abstractmethod
    def origin(self, request: TakeRequest) -> tuple[int, str]:
        """Return the number of the job's incarnation, and the id of the snapshot that it was restored from;
        empty if there is none.
        """

    def record_size(self, job: str) -> int:
        """Return the bytes that the record of a job on nodes adds to a commit."""
        return 0

    def group_request(self, trees: Sequence[int]) -> GroupRequest:
        """Return what a group's trees need to reach its first tree. Only a cluster has groups."""
        raise NotImplementedError

    @property
    def tree_report(self) -> TreeTakeReport | None:
        """The detailed report of a take that runs in this process, once the transport is open; otherwise
        None.
        """
        return None

    def repository_findings(self) -> Mapping[str, Finding]:
        """Return a refusal for each node of the operation that can't store snapshots in our repository."""
        return {}

    def filter_findings(
        self, job: str, findings: dict[str, list[FindingJson]]
    ) -> dict[str, list[FindingJson]]:
        """Return each participant's findings, without those that are wrong for the job as a whole, such as an
        "outside" connection that leads to another of its trees.
        """
        return findings

    @abstractmethod
    def commit_summary(self, report: TakeReport) -> tuple[int, CommitSummary]:
        """Return the number of the incarnation that was taken, and the description of the job and the take to
        store in the snapshot's commit.
        """

    @abstractmethod
    def raise_take_failure(self, done: OperationResult, snapshot: str) -> None:
        """If the take failed, raise an error whose exit code says whether the job runs on or was harmed.

        :param snapshot: the id of the snapshot if it was committed; otherwise empty.
        """

    def await_late_nodes(self, job: str, error: CwError) -> bool:
        """After a failed restore, wait for the nodes that are only late. Return whether to try again."""
        return False

    def set_up_mirror(self, job: str) -> list[str]:
        """Set up the mirror of a running job, if it has one. Return a note if that failed.

        The mirror keeps a copy of each rank's training state on a second node (docs/internals/mirror.md).
        """
        return []

    def mark_stopping(self, job: str, *, stopping: bool) -> None:  # noqa: B027
        """Record whether this take is about to kill the job for good. Errors are ignored."""

    def mark_stopped(self, job: str) -> list[str]:
        """Record, after `take --stop`, that no recovery may bring the job back. Return a note if that
        failed.
        """
        return []

    def kill_unconfirmed(self, job: str, done: OperationResult) -> list[str]:
        """Kill the trees that did not confirm their end after `take --stop`. Return a note for each that may
        still run.
        """
        return []

    # -- restores -----------------------------------------------------------------------

    @abstractmethod
    def check_restore(self, commit: Commit) -> None:
        """Raise if the snapshot can't be restored in this executor's kind of place: this machine, or a
        cluster's nodes.
        """

    @abstractmethod
    def place_restore(
        self, request: RestoreRequest, commit: Commit, repository: Repository
    ) -> AbstractContextManager[RestorePlacement]:
        """Choose each tree's node and addresses, and reserve the job's next incarnation. An error within the
        `with` block undoes that.
        """

    @abstractmethod
    def raise_restore_failure(self, job: str, done: OperationResult, placed: RestorePlacement) -> None:
        """If the restore failed on any node, kill the trees that it has already resumed, and raise
        the error.
        """
