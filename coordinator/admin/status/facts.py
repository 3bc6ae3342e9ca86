"""What has been collected for the status page so far.

Two policy runners may matter. The local one serves this machine's own jobs. The leader is the one runner of a
cluster that serves the jobs on its nodes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.admin.status import remote_status
from cw_snapshot.coordinator.admin.status.nccl_plugins import PluginUse
from cw_snapshot.coordinator.admin.status.outages import NodeOverview
from cw_snapshot.coordinator.admin.status.risk import JobOverview, TimelineEvent
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.redaction import Redactor
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.policy.fleet.view import FleetView
from cw_snapshot.coordinator.policy.runner import runner_is_active
from cw_snapshot.coordinator.records.fleet_report import FleetReport
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome
from cw_snapshot.coordinator.records.recovery_history import PastRecovery
from cw_snapshot.coordinator.records.store.interface import StoreHealth
from cw_snapshot.coordinator.slurm.rules.view import SlurmFacts

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import NetworkVerdict


class StatusFacts:
    """Holds only data, so that a child process can return it."""

    def __init__(self, settings: Settings) -> None:
        # The jobs.
        self.jobs: dict[str, JobOverview] = {}
        self.jobs_to_survey: list[ClusterJob] = []
        """The jobs whose state the nodes must be asked for."""
        self.healable: set[str] = set()
        """The jobs on nodes that nobody has stopped."""
        self.owners: dict[str, str] = {}
        self.take_started_at: dict[str, float] = {}
        """By snapshot id: when its take began, in seconds since 1970. The time in the snapshot's commit is
        later, because that is written after the upload.
        """

        # The policy runners.
        self.has_local_runner = runner_is_active(settings.state_dir)
        """Whether a policy runner serves this machine's own jobs."""
        self.has_leader = self.has_local_runner
        """Whether the cluster has a leading runner. Without a shared store, that is the local runner."""
        self.leaders_jobs: set[str] = set()
        """The jobs that the leading runner is responsible for."""

        # What the records say of the cluster as a whole.
        self.store_health: StoreHealth | None = None
        """None without a shared store."""
        self.in_kubernetes = False
        self.probing = False
        self.prune_failure = ""
        self.recoveries: list[PastRecovery] = []
        self.setbacks: list[CountedOutcome] = []
        self.report = FleetReport()

        # What the nodes, the schedulers, the repository and the probes have answered.
        self.nodes: dict[str, NodeOverview] = {}
        self.slurm: SlurmFacts | None = None
        self.pods: FleetView | None = None
        self.series: dict[str, list[TimelineEvent]] = {}
        self.nccl_plugins: list[PluginUse] = []
        self.network: NetworkVerdict | None = None

        # The messages of all stages.
        self.read_errors: list[str] = []
        self.warnings: list[str] = []
        self.redactor = Redactor()

    @property
    def store_usable(self) -> bool:
        return self.store_health is None or self.store_health.usable

    def find_or_add_job(self, name: str) -> JobOverview:
        """Return a job's overview. A job that has none yet is added to the page."""
        return self.jobs.setdefault(name, JobOverview(name))

    @contextmanager
    def noting_errors(self, what: str) -> Iterator[None]:
        """Catch any exception in the `with` block, list it on the status page as something that could not be
        read, and continue. A damaged record can raise anything.
        """
        try:
            yield
        except Exception as error:
            log_unexpected(error, file_only=True)
            self.read_errors.append(f"{what}: {remote_status.describe_error(error)}")
