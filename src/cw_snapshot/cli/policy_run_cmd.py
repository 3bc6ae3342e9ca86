"""`cw-snapshot policy run`: take snapshots according to a policy file.

This file only builds the parts of a `PolicyRunner` and connects them (docs/internals/policy.md):

- `election` chooses the leader among the cluster's runners.
- `healer` recovers and migrates jobs. `healing` is its state, which the metrics read too.
- `fabric` keeps the newest verdict of the network probes.
- `takes` tracks the snapshots of this machine's takes that have become recoverable.
- A *fleet* is the runner's view of all jobs of one scheduler, Slurm or Kubernetes.
- `admission` lets takes start within the budgets, and `budgets` keeps and reports those for the whole fleet.
- `server` is the process that serves the status page and the metrics.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options, warn
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.errors import CwError, ExitCode

if TYPE_CHECKING:
    from prometheus_client import Metric

    from cw_snapshot.coordinator.admin.status.node_metrics import NodeMetrics
    from cw_snapshot.coordinator.kubernetes.runner.fleet import KubernetesFleet
    from cw_snapshot.coordinator.policy.budgets.admission import TakeAdmission
    from cw_snapshot.coordinator.policy.budgets.keeper import BudgetEnforcer
    from cw_snapshot.coordinator.policy.fleet.outcomes import OutcomeCounter
    from cw_snapshot.coordinator.policy.fleet.view import FleetView
    from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
    from cw_snapshot.coordinator.slurm.runner.fleet import SlurmFleet


@command(
    "run",
    ExitCode.REFUSED,
    ExitCode.NOT_FOUND,
    ExitCode.INTEGRITY,
    meanings={
        ExitCode.OK: "stopped by SIGTERM or SIGINT; snapshots in progress were aborted and their jobs keep "
        "running",
        ExitCode.REFUSED: "another runner is using this state directory",
    },
)
@settings_options(
    "repository",
    "threads",
    "limit_memory",
    "cluster",
    json_help="If the runner exits with an error, print the error as one JSON document. Nothing else goes "
    "to stdout.",
)
@click.option("--metrics", metavar="HOST:PORT", help="Serve Prometheus metrics at this address.")
@click.option(
    "--metrics-file",
    type=GivenPath(),
    metavar="FILE",
    help="Write metrics to this .prom file for the node exporter.",
)
@click.option("--page", metavar="HOST:PORT", help="Serve the read-only status page here. It has no login.")
@click.argument("file", type=GivenPath())
def run_command(
    context: CommandContext, metrics: str | None, metrics_file: Path | None, page: str | None, file: Path
) -> None:
    """Take snapshots according to the policy FILE, until SIGTERM.

    If FILE enables it, also recover jobs that lose a node, and migrate jobs off unhealthy nodes.

    If the cluster has a cluster store, start a runner on several machines. Each runner serves the jobs of its
    own machine. The runners elect one leader, which serves the multi-node jobs and prunes the repository.

    The runner reloads FILE when it changes or on SIGHUP. If the new file has an error, the runner reports it
    and keeps the previous policies. SIGUSR1 announces that this node will be preempted: the runner
    immediately snapshots every job whose policy has the on_signal trigger. The log goes to stderr.

    \b
    cw-snapshot policy run /etc/cw-snapshot/policy.yaml
    """
    from cw_snapshot.cli.policy_page import PageServer
    from cw_snapshot.coordinator.diagnostics.fabric.monitor import (
        RUNNER_INTERVAL,
        FabricMonitor,
        read_verdict,
    )
    from cw_snapshot.coordinator.kubernetes.runner.fleet import KubernetesFleet
    from cw_snapshot.coordinator.node.phases.cleanup import recover_dead_operations
    from cw_snapshot.coordinator.policy.budgets.admission import TakeAdmission
    from cw_snapshot.coordinator.policy.budgets.keeper import BudgetEnforcer
    from cw_snapshot.coordinator.policy.config.model import PolicyDocument
    from cw_snapshot.coordinator.policy.config.parser import read_policy
    from cw_snapshot.coordinator.policy.config.settings import settings_of
    from cw_snapshot.coordinator.policy.election import Election
    from cw_snapshot.coordinator.policy.fleet.outcomes import OutcomeCounter
    from cw_snapshot.coordinator.policy.fleet.switch import ProtectionSwitchFilter
    from cw_snapshot.coordinator.policy.healing.healer import Healer
    from cw_snapshot.coordinator.policy.healing.state_store import HealingStateStore
    from cw_snapshot.coordinator.policy.healing.supervisor import HealingContext
    from cw_snapshot.coordinator.policy.jobs.discovery import running_jobs
    from cw_snapshot.coordinator.policy.jobs.pods import PodTracker
    from cw_snapshot.coordinator.policy.jobs.recoverable_takes import RecoverableTakes
    from cw_snapshot.coordinator.policy.jobs.state import StateStore
    from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
    from cw_snapshot.coordinator.policy.runner import PolicyRunner, RunnerDeps, runner_lock
    from cw_snapshot.coordinator.policy.tasks import CommandTaskExecutor
    from cw_snapshot.coordinator.records.jobs.removal import expire_in_background
    from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
    from cw_snapshot.coordinator.records.store.opening import kubernetes_api, open_shared_store
    from cw_snapshot.coordinator.slurm.runner.fleet import SlurmFleet
    from cw_snapshot.snapshot.kernel.procfs import boot_id

    context.prepare_state_dir()
    settings = context.settings
    api = kubernetes_api(settings)
    _try_repository(settings_of(read_policy(file, obeyed=True), settings), api)
    fabric = FabricMonitor(partial(read_verdict, settings), note)
    healing = HealingContext(HealingStateStore(settings.state_dir, boot_id()), note, fabric=fabric)
    election = Election(settings, note)
    takes = RecoverableTakes(settings.state_dir)
    healer = Healer(settings, healing, election)
    slurm_fleet = SlurmFleet(election, _log_event, healing.movers)
    admission = TakeAdmission()
    kubernetes_fleet = (
        KubernetesFleet(api, settings, lambda: election.leads, _log_event, admission) if api else None
    )
    if kubernetes_fleet:
        healing.movers.append(kubernetes_fleet.mover)
        healer.pods.listed_pod = kubernetes_fleet.mover.first_pod
    fleets: list[SlurmFleet | KubernetesFleet] = [slurm_fleet, *filter(None, [kubernetes_fleet])]
    budgets = BudgetEnforcer(admission, fleets, lambda: election.leads, _log_event)
    store = open_shared_store(settings)
    unless_switched_off = ProtectionSwitchFilter(PodRunDocuments.of(settings).store if store else None)
    healer.among = unless_switched_off
    fleet_view = partial(_fleet_view, fleets, admission)
    outcomes = OutcomeCounter(store, lambda: election.leads, _log_event, fleet_view) if store else None

    wants_metrics = metrics or metrics_file
    watched_cluster = settings.cluster if wants_metrics else None
    node_metrics = _node_metrics(settings, lambda: election.leads, slurm_fleet) if watched_cluster else None
    expiries = _expiries(watched_cluster) if watched_cluster else dict
    policy_metrics = PolicyMetrics(
        metrics_file,
        healing.supervisors.values(),
        takes.newest,
        expiries,
        election,
        fabric,
        _with_fleet_metrics(node_metrics, fleet_view, outcomes, budgets),
    )
    # The server is started at the end, under the runner's lock. `apply_policy` is first called after that.
    server: PageServer | None = None

    def apply_policy(document: PolicyDocument) -> CommandTaskExecutor:
        """Pass a newly loaded policy file to all parts of the runner. Return the executor of its tasks."""
        policy_settings = settings_of(document, settings)
        if server is not None:
            server.show(policy_settings)
        executor = CommandTaskExecutor(policy_settings, context.config, _log_event)
        slurm_fleet.set_policy(document, policy_settings, executor)
        if kubernetes_fleet:
            kubernetes_fleet.settings = policy_settings
            kubernetes_fleet.policy = document
        budgets.set_policy(document, policy_settings)
        healer.set_policy(document, executor)
        election.set_policy(document, policy_settings.repository)
        return executor

    find_jobs = partial(
        running_jobs,
        settings,
        ends=slurm_fleet,
        pods=PodTracker(),
        takes=takes,
        over=healing.over,
        seen_running=healer.sees_running,
        seen_findings=healer.seen_findings,
        leads=lambda: election.leads,
    )
    deps = RunnerDeps(
        find_jobs=lambda now, log: unless_switched_off(find_jobs(now, log)),
        executor=apply_policy,
        state_store=StateStore(settings.state_dir, boot_id()),
        log=_log_event,
        metrics=policy_metrics.update,
        healer=healer,
        election=election,
        fleets=fleets,
        outcomes=outcomes,
        admission=admission,
        budgets=budgets,
        background_cpu=fabric.cpu_seconds,
    )

    async def work() -> None:
        await PolicyRunner(file, deps).run()

    with runner_lock(settings.state_dir), closing(election), ExitStack() as stack:
        recover_dead_operations()  # the last runner's takes and guards may have been killed with it
        expire_in_background(settings)
        if metrics is not None or page is not None:
            server = stack.enter_context(closing(PageServer(page, metrics, context.config)))
            policy_metrics.publish = server.publish
            for line in server.addresses():
                note(line)
        if watched_cluster:
            # Only the leader: in Kubernetes every node has a runner, and each reading asks all nodes.
            fabric.follow(RUNNER_INTERVAL, lambda: election.leads)
        runtime.run_main(work())


def _expiries(cluster_file: Path) -> Callable[[], dict[tuple[str, str], float]]:
    """Start to follow the cluster's certificates. Return a function that gives the earliest expiries."""
    from cw_snapshot.coordinator.diagnostics.certificate_expiry import CertificateExpiry

    expiry = CertificateExpiry(cluster_file)
    expiry.start()
    return expiry.earliest


def _node_metrics(settings: Settings, leads: Callable[[], bool], fleet: SlurmFleet) -> NodeMetrics:
    """Start to follow the cluster's nodes."""
    from cw_snapshot.coordinator.admin.status.node_metrics import NodeMetrics, read_nodes

    nodes = NodeMetrics(lambda: read_nodes(settings, fleet.queue()), leads, note)
    nodes.start()
    return nodes


def _fleet_view(
    fleets: Sequence[SlurmFleet | KubernetesFleet], admission: TakeAdmission, silent: Set[str] = frozenset()
) -> FleetView | None:
    from cw_snapshot.coordinator.policy.fleet.view import combined

    view = combined(*(fleet.view(silent) for fleet in fleets))
    return view and view.with_refusals(admission.refused_owners)


def _with_fleet_metrics(
    nodes: NodeMetrics | None,
    fleet_view: Callable[[Set[str]], FleetView | None],
    outcomes: OutcomeCounter | None,
    budgets: BudgetEnforcer,
) -> Callable[[], list[Metric]]:
    """Return a function that gives the metrics of the nodes, and then those of both fleets together."""
    from cw_snapshot.coordinator.policy.fleet.metrics import fleet_families

    def collect() -> list[Metric]:
        node_families = nodes.families() if nodes else []
        view = fleet_view(nodes.silent if nodes else set())
        if view and nodes:
            view = view.with_other_versions(nodes.other_versions)
        counted = outcomes.families() if outcomes else []
        return [*node_families, *fleet_families(view), *counted, *budgets.families()]

    return collect


def _try_repository(settings: Settings, api: KubernetesApi | None) -> None:
    """Open the repository, to report its problems now rather than at the first take. An unreachable store is
    only a warning, since it may be back by then.
    """
    from cw_snapshot.coordinator.config.open_repository import open_repository
    from cw_snapshot.coordinator.kubernetes.runner.new_repository import create_if_missing

    try:
        if api:
            create_if_missing(settings, api, note)
        open_repository(settings)
    except CwError as error:
        if error.exit_code is not ExitCode.UNREACHABLE:
            raise
        warn(str(error))


def _log_event(text: str) -> None:
    """Print what the runner has decided or seen. Further lines are indented, so that a job's name or output
    can't pass for an event.
    """
    note(text.replace("\n", "\n  "))
