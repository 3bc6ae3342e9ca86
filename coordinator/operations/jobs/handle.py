"""The interface through which commands start, stop, await and inspect a job."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

from cw_snapshot.coordinator.node.gpu import choice

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.config.settings import Settings
    from cw_snapshot.coordinator.diagnostics.links.straggler_rules import Straggler
    from cw_snapshot.coordinator.node.jobs.logs import ReadLog
    from cw_snapshot.coordinator.node.jobs.start import StartRequest
    from cw_snapshot.coordinator.node.monitoring.plugin_replies import ProcessNetStats
    from cw_snapshot.coordinator.protocol.messages.gpu import NodeVerdicts
    from cw_snapshot.coordinator.protocol.messages.records import FindingJson
    from cw_snapshot.coordinator.records.jobs.cluster import JobRecords

LOCAL_NODE = "-"
"""The node name that reports show for a job of this machine."""


@dataclass(frozen=True, slots=True)
class JobEnvironment:
    """What a command gives to a `JobHandle`, the object that controls one job: the job records, the settings,
    the cluster file and a function that logs.
    """

    store: JobRecords
    settings: Settings
    load_cluster: Callable[[], Cluster]
    """Reads the cluster file, or raises if there is none. It is called only if nodes must be asked."""
    log: Callable[[str], None]


@dataclass(frozen=True, slots=True)
class JobReport:
    """The result of starting or stopping a job, as a JSON document for --json and as text. The document's
    fields differ between local and cluster jobs.
    """

    document: Mapping[str, Any]
    text: str


@dataclass(frozen=True, slots=True)
class JobExit(JobReport):
    """How a job has ended."""

    exit_code: int
    """The status that a waiting command exits with."""
    started: str
    """When its last incarnation started."""
    maybe_killed: bool
    """Whether `take --stop` may have been what ended the job: a local job died of SIGKILL, or a cluster job
    exited with a status other than 0.
    """


class StartedJobJson(TypedDict):
    """A job of this machine has `log`, and one of a cluster `nodes`."""

    incarnation: int
    command: list[str]
    log: NotRequired[str]
    nodes: NotRequired[list[str]]
    start_findings: list[FindingJson]


class JobHandle(ABC):
    """A job, by its id. The job need not exist yet; methods that need its record raise JobNotFoundError."""

    def __init__(self, job: str, environment: JobEnvironment) -> None:
        self.id = job
        self.environment = environment

    def _with_gpu_choice(self, request: StartRequest, nodes: Mapping[str, NodeVerdicts]) -> StartRequest:
        """Add what `--gpu` chooses for a start on these nodes, and tell the user."""
        labels = {
            **request.labels,
            **choice.choose(request.labels, nodes, len(nodes), self.environment.settings),
        }
        for line in choice.describe(self.id, labels):
            self.environment.log(line)
        return replace(request, labels=labels)

    @property
    @abstractmethod
    def target_nodes(self) -> list[str] | None:
        """The nodes on which the job is to be started or restored; None for this machine."""

    @abstractmethod
    def current_nodes(self) -> list[str] | None:
        """Return the node of each tree according to the job's record, or None for a job of this machine."""

    @abstractmethod
    def refuse_if_running(self, assume_dead: Sequence[str] = ()) -> None:
        """Raise a CwError if the job runs, or may run. The nodes in `assume_dead` need not answer."""

    @abstractmethod
    def refuse_if_id_in_use(self, assume_dead: Sequence[str] = ()) -> None:
        """Raise a CwError if a job of the other kind (local or cluster) runs under the same id."""

    @abstractmethod
    def clean_up_after_requeue(self) -> None:
        """After the scheduler has requeued the job, stop its trees that still run from the previous
        allocation.
        """

    @abstractmethod
    def start(
        self, request: StartRequest, interface: str | None = None, assume_dead: Sequence[str] = ()
    ) -> JobReport:
        """Start the job from the beginning. `interface` and `assume_dead` apply only to a cluster."""

    @abstractmethod
    def describe(self) -> StartedJobJson:
        """Describe the job's current incarnation."""

    @abstractmethod
    def runs(self) -> bool:
        """Return whether the whole job is running. Must be cheap: it is called several times a second."""

    @abstractmethod
    def stop(self, grace: timedelta, assume_dead: Sequence[str] = ()) -> JobReport:
        """Send SIGTERM to the job, and SIGKILL after `grace`. Return once it has ended."""

    @abstractmethod
    def terminate(self) -> None:
        """Pass on a scheduler's SIGTERM. The job may still be running when this returns."""

    @abstractmethod
    def wait(self) -> JobExit:
        """Wait until the job has ended."""

    @abstractmethod
    def log_readers(self, nodes: Sequence[str] = ()) -> AbstractContextManager[dict[str, ReadLog]]:
        """Open a reader for the log of each tree, by the tree's name. A local job's only tree is named "".

        :param nodes: if not empty, only the trees on these nodes.
        """

    @abstractmethod
    def link_counters(self) -> tuple[dict[str, list[ProcessNetStats]], list[str]]:
        """Return the traffic counters of our NCCL net plugin in each process, by node, and a message for each
        node that does not answer.
        """

    @abstractmethod
    def straggler(self, seconds: float) -> Straggler:
        """Return the rank, node or link that the job has waited for in the last `seconds`."""
