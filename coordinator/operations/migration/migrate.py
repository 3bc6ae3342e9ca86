"""Migrate the trees of some nodes to other nodes while the job stays alive.

The phases (docs/internals/migration.md) are, in short:

- PLAN and AHEAD check the job and pre-copy its memory.
- OPEN to REBUILD stop the job, dump the sources, and rebuild their trees on the destinations.
- YIELD prepares a two-phase commit, and WENT commits it on the first destination, the deciding node.
- SWITCH, GO and COMPLETE reroute the connections, resume the job, and kill the old trees.

With GPUs, the pause begins earlier, in CUT, and ends when UP has brought NCCL's communicators back.

`_Migration` sends the requests when it is created. `run` then drives the phases, and `_before_phase` has the
coordinator's work between them. If the phases break off after YIELD, the migration is *settled*: its outcome
is found, and all nodes are told to apply it (commit.py).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import asdict, replace
from functools import partial

from cw_snapshot.coordinator.cluster import mirrors
from cw_snapshot.coordinator.cluster.interrupted_migration import SettledMigration, current_record, settle
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import defer_signals
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.phases.refusals import (
    MigrationRefusedError,
    StateWouldBeLostError,
    remaining_refusals,
)
from cw_snapshot.coordinator.operations import connections, gpu_targets, terminals
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.operations.migration.commit import TwoPhaseCommit, refuse_if_waiting
from cw_snapshot.coordinator.operations.migration.containers import ContainerMoves, job_to_migrate
from cw_snapshot.coordinator.operations.migration.harm import HarmCheck
from cw_snapshot.coordinator.operations.migration.link_paths import link_paths
from cw_snapshot.coordinator.operations.migration.participants import MigrationParticipants
from cw_snapshot.coordinator.operations.migration.plan import MigrationReport, MigrationRequest
from cw_snapshot.coordinator.operations.migration.reporting import fill_report, long_pause_refusals
from cw_snapshot.coordinator.operations.migration.rerouting import Rerouting
from cw_snapshot.coordinator.operations.on_nodes.agents import ConnectedAgents
from cw_snapshot.coordinator.operations.phase_driver import PhaseDriver
from cw_snapshot.coordinator.operations.retry import Attempt, with_retries
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Barrier, BarrierOutcome, Phase
from cw_snapshot.coordinator.protocol.messages import migration as migration_messages
from cw_snapshot.coordinator.protocol.messages.containers import ContainerMigrationInfo
from cw_snapshot.coordinator.protocol.messages.migration import (
    CutInput,
    PreCopyInput,
    RebuildInput,
    SourceInput,
)
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey, ResultT
from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode, MigrationOutcome
from cw_snapshot.coordinator.protocol.nic_choice import QuiesceRounds
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole, NodeMigrationRequest
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, OpenMigration
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import LEFT_BEHIND, Finding, Severity, merge_similar
from cw_snapshot.snapshot.network.translation import former_changes
from cw_snapshot.snapshot.tree_metadata import LiveSocketJson

_log = logging.getLogger(__name__)


class MigrationUnrecordedError(CwError):
    """The outcome of the migration of job {job} could not be recorded: {why}. The job may be on its
    new nodes.

    Fix: repair that cause, then run `cw-snapshot settle {job}`.
    """

    code = "move-unrecorded"
    exit_code = ExitCode.HARMED


def migrate(
    request: MigrationRequest, executor: ClusterExecutor, progress: ProgressSink, *, plan_only: bool = False
) -> MigrationReport:
    """Migrate all trees of the source nodes at once; with `plan_only`, only report what would happen.

    :raises CwError: the migration failed. If the error's exit code is 2, 3 or 4 (wrong usage, refused,
        aborted), the job still runs on its old nodes. If it is 10, the job is still paused or is harmed, and
        the message says what to do.
    """
    return with_retries(partial(_attempt, request, executor, progress, plan_only=plan_only))


def _attempt(
    request: MigrationRequest,
    executor: ClusterExecutor,
    progress: ProgressSink,
    attempt: Attempt,
    *,
    plan_only: bool,
) -> MigrationReport:
    options = {"from": list(request.sources), "to": list(request.destinations), "force": request.force}
    report = MigrationReport(request.job, retries=attempt.earlier)
    with executor.session("migrate", request.job, None if plan_only else {"options": options}, progress):
        executor.store.cluster.require_store(request.job)
        job, alone = job_to_migrate(request, executor)
        unfinished_migration = executor.store.cluster.open_migration(job.id)
        if unfinished_migration:
            if not plan_only:
                settle(executor.store.cluster, unfinished_migration, executor.cluster)
            if not alone:
                job = current_record(executor.store.cluster, job, executor.cluster)
        request.check(job)
        containers = ContainerMoves(request, job, executor, alone=alone) if job.in_containers else None
        try:
            _Migration(request, job, containers, executor, report, plan_only=plan_only).run(attempt)
            report.notes += attempt.notes
        finally:
            if executor.op:
                executor.op.result = dict(report.to_json())
    return report


def _destinations(
    request: MigrationRequest, job: ClusterJob, containers: ContainerMoves | None
) -> dict[int, str]:
    if containers:
        return {tree: standby.node for tree, standby in containers.into.items()}
    moves = dict(zip(request.sources, request.destinations, strict=True))
    return {tree: moves[node] for tree, node in enumerate(job.nodes) if node in moves}


class _Migration:
    """One attempt at a migration. It makes each participant a source, a destination or a tree that stays, and
    passes results from one to another.
    """

    def __init__(
        self,
        request: MigrationRequest,
        job: ClusterJob,
        containers: ContainerMoves | None,
        executor: ClusterExecutor,
        report: MigrationReport,
        *,
        plan_only: bool,
    ) -> None:
        self._request = request
        self._job = job
        self._executor = executor
        self._report = report
        self._plan_only = plan_only

        self._containers = containers
        self._alone = bool(containers and containers.alone)
        """Whether the job has a single container. Its record is then on its node, and not in our store."""
        self._participants = MigrationParticipants(job, _destinations(request, job, containers))
        self._commit = TwoPhaseCommit(executor.store.cluster, executor.cluster)
        self._findings: list[Finding] = []
        """The coordinator's own findings."""
        self._untested_path_notes: list[str] = []

        agents = self._connect_and_check_nodes()
        if containers:
            self._rerouting = containers.rerouting(agents.facts)
        else:
            moves = dict(zip(request.sources, request.destinations, strict=True))
            self._rerouting = Rerouting(job, moves, agents.interfaces)
        self._port_conflicts = self._keep_ports(agents)

        report.operation = executor.op.id if executor.op else None
        self._paths = {
            tree: link_paths(
                job.nodes[tree], agents.facts[job.nodes[tree]], agents.facts[node], request.interfaces
            )
            for tree, node in self._participants.destinations.items()
        }
        self._requests = self._node_requests()
        self._transport = executor.open_named_transport(
            self._participants.names, self._participants.nodes, self._requests
        )
        self._driver = self._new_driver()
        self._done = self._driver.result
        """The participants' results and errors so far. The driver fills this object as the phases run."""

    def _connect_and_check_nodes(self) -> ConnectedAgents:
        executor = self._executor
        job = self._job
        agents = executor.connect(job.id, self._participants.nodes)
        gpu_targets.require_verdicts(
            job.labels, executor.cluster, [*self._participants.destinations.values()], executor.settings
        )
        executor.fit_pause_limit(job.id, job.nodes, moving=True, gpu=self._request.gpu)
        return agents

    def _keep_ports(self, agents: ConnectedAgents) -> list[str]:
        """Keep redirecting the ports of each staying tree that the job still dials at a destination.

        Return a message for each such port on which another program listens there.
        """
        job = self._job
        redirects = self._rerouting.redirects
        for tree in redirects.known_at_destinations:
            for listeners in agents.listeners(job.id, [job.nodes[tree]], tree).values():
                redirects.keep_ports(tree, listeners)
        new_nodes = [node for node in self._participants.destinations.values() if node not in job.nodes]
        return agents.ports_of_others(job.id, redirects.kept_ports({}), new_nodes)

    def _new_driver(self) -> PhaseDriver:
        settings = self._executor.settings
        barrier = Barrier(self._transport.epoch, self._participants.names, self._requests[0].phases)
        limits = deadlines.migration_phases(settings.pause_limit)
        step_wait = deadlines.step_wait(settings.step_wait)
        if self._request.gpu:
            limits |= dict.fromkeys((Phase.CUT, Phase.DOWN, Phase.LOCK, Phase.HOLD), limits[Phase.STOP])
            limits[Phase.CUT] += step_wait  # the job runs meanwhile
            limits |= dict.fromkeys((Phase.GO, Phase.UP), deadlines.GPU)  # there is no way back by then
        search = QuiesceSearch(*deadlines.quiesce_limits(settings.nccl_timeout))
        rounds = QuiesceRounds(search, step_wait)
        return PhaseDriver(barrier, self._transport, limits, self._executor.bytes_done, rounds)

    def _node_requests(self) -> list[NodeMigrationRequest]:
        """Return a request for each tree where it runs now, followed by one for each destination."""
        decider = DecidingNode(
            self._participants.deciding_node,
            self._executor.cluster.address(self._participants.deciding_node),
            runtime.token_hex(32),
        )
        node_request = partial(
            NodeMigrationRequest,
            self._job.id,
            decider=decider,
            plan_only=self._plan_only,
            nccl=self._executor.settings.nccl_timeout if self._request.gpu else None,
            containers=bool(self._containers),
        )
        # The table of the job's addresses from before its restores may be large. A staying tree gets its
        # digest, and answers `lacks_former` if its node has another table.
        former = self._job.former_addresses
        digest = former_changes.digest_of(former) if former else ""
        node_requests = [
            node_request(tree, MigrationRole.STAYING, former_digest=digest)
            for tree in range(len(self._job.nodes))
        ]
        for tree in self._participants.destinations:
            host, *more_hosts = self._paths[tree]
            node_requests[tree] = node_request(
                tree,
                MigrationRole.SOURCE,
                link_host=host,
                more_link_hosts=tuple(more_hosts),
                link_key=runtime.token_bytes(32),
            )
            node_requests.append(
                replace(
                    node_requests[tree],
                    role=MigrationRole.DESTINATION,
                    decides=tree == self._participants.deciding_tree,
                    trust=self._executor.settings.trust,
                    addresses=self._rerouting.address_tables(tree),
                )
            )
        return node_requests

    def run(self, attempt: Attempt) -> None:
        """Run the phases, see that all nodes apply the outcome, and raise unless the job runs as planned."""
        self._attempt = attempt
        attempt.conducted = self._done
        try:
            self._driver.run(self._before_phase)
        except Exception as error:
            log_unexpected(error)
            self._done.raised = error

        # Whatever has happened, the nodes must learn the outcome. No signal may interrupt that.
        defer_signals()
        settled = self._apply_outcome()
        job = self._conclude_record(settled)
        unrecorded = self._commit.unrecorded
        if unrecorded:
            fix = (
                f"`cw-snapshot settle {job.id}`, or any other command about the job, will record the outcome"
            )
            self._report.notes.append(f"the outcome is not recorded yet; {fix}. {unrecorded.message}")
        if settled is not None:
            self._report.notes += refuse_if_waiting(job, settled)

        harm = HarmCheck(job, self._participants, self._done, self._executor, self._containers)
        if settled is not None and settled.verdict is MigrationOutcome.WENT:
            harm.check_errors_after_commit()
            self._report.notes += [f"after the commit: {why}" for why in self._done.barrier.why]
        elif self._done.barrier.outcome is not BarrierOutcome.DONE:
            harm.raise_abort(gpu=self._request.gpu)
        if self._plan_only:
            self._report.findings += long_pause_refusals(
                self._report, self._executor.settings, gpu=self._request.gpu
            )
            return

        # With `--mirror`, nodes keep copies of each other's training state. That moves to the new nodes.
        self._report.notes += mirrors.try_to_set_up(job, self._executor.cluster)
        mirrors.close(job, {*self._job.nodes} - {*job.nodes}, self._executor.cluster, for_good=False)
        if self._request.gpu:
            harm.confirm_ranks()
        harm.check_trees()

    def _apply_outcome(self) -> SettledMigration | None:
        """Have all nodes commit or abort, and wait for the participants to end.

        Return None if nothing had to be settled: all phases were done, or no node had prepared.
        """
        gpu = self._request.gpu
        all_applied = False
        try:
            settled = self._commit.conclude(
                self._done.barrier,
                committed=self._is_committed,
                patience=deadlines.GPU if gpu else deadlines.GO,
            )
            all_applied = settled is None or not settled.waiting
            if self._done.barrier.outcome is BarrierOutcome.DONE:
                self._transport.finish(durable=True)
        except OSError as error:
            raise MigrationUnrecordedError(job=self._job.id, why=error) from error
        finally:
            # A prepared participant does not end before it has the outcome, which may be long after this
            # command. So we wait only briefly, unless all have the outcome and are resuming their GPUs.
            ranks_are_coming_up = gpu and all_applied
            hurry = self._commit.is_open and not ranks_are_coming_up
            self._done.silent = self._driver.wait_for_participants(
                deadlines.NETWORK if hurry else deadlines.undo_limit(gpu=gpu)
            )
            self._update_report()
        return settled

    def _conclude_record(self, settled: SettledMigration | None) -> ClusterJob:
        """Return the job's record now that the outcome is known. For pods, drop the nodes that they left."""
        is_committed = settled.verdict is MigrationOutcome.WENT if settled else self._is_committed
        if self._containers and not self._plan_only:
            all_applied = settled is None or not settled.waiting
            if all_applied:
                self._containers.settle_hosts(committed=is_committed)
        if self._alone:
            return self._job_after(self._sockets) if is_committed else self._job
        return self._commit.job_after(settled) or self._executor.job(self._job.id)

    def _job_after(self, sockets: Mapping[int, list[LiveSocketJson]]) -> ClusterJob:
        job_after = self._rerouting.job_after(sockets)
        return self._containers.job_after(job_after) if self._containers else job_after

    @property
    def _is_committed(self) -> bool:
        """Whether the destination that records the migration's outcome has confirmed the commit."""
        return self._participants.after[self._participants.deciding_tree] in self._done.by_phase.get(
            Phase.WENT, {}
        )

    def _of_sources(self, key: PhaseKey[ResultT]) -> dict[int, ResultT]:
        """Return each source's result of a phase, by tree."""
        return self._participants.of_sources(self._done.results(key))

    def _before_phase(self, phase: Phase) -> None:
        """Check the results so far, and prepare the inputs of the phase that is about to be sent."""
        self._executor.before_phase(phase)
        first_pausing_phase = Phase.CUT if self._request.gpu else Phase.OPEN
        if phase is Phase.AHEAD:
            self._check_plans()
            self._before_precopy()
        elif phase is first_pausing_phase:
            self._before_pause()
        elif phase is Phase.OPEN:
            self._executor.check_holds()  # the GPUs have taken a while
        elif phase is Phase.REBUILD:
            self._before_rebuild()
        elif phase is Phase.YIELD:
            defer_signals()  # finishing is now quicker than going back
            self._commit.prepare(self._migration_record(self._sockets))
        elif phase is Phase.COMPLETE:
            self._commit.record_commit()

    def _check_plans(self) -> None:
        """Refuse the migration if the nodes' plans together show that it would harm the job."""
        plans = self._of_sources(migration_messages.PLAN)
        if any("nvlink_domain" in plan["outline"] for plan in plans.values()):
            nodes = self._participants.nodes_after
            gpu_targets.require_domains_kept(
                self._job.nodes, nodes, self._executor.cluster, self._executor.settings
            )
        sockets = {tree: plan["outline"]["sockets"] for tree, plan in plans.items()}
        self._findings = self._rerouting.findings(sockets, resets_idle=self._request.resets_idle)
        if self._containers:
            flow_refusals, self._untested_path_notes = self._containers.check_flows(self._rerouting, sockets)
            self._findings += flow_refusals
        what = "the job's connections would be mixed up with another program's"
        fix = "choose another node"
        self._findings += [
            Finding("former-node", Severity.REFUSAL, what, line, fix) for line in self._port_conflicts
        ]
        if self._containers:
            self._findings += self._containers.warnings

        self._update_report()
        refusals = remaining_refusals(self._report.findings, force=self._request.force)
        if refusals:
            raise MigrationRefusedError(refusals)
        # Warn now: the user sees the report only after the source, which has these files, is gone.
        for finding in merge_similar(self._report.findings):
            if finding.code == LEFT_BEHIND and not self._plan_only:
                _log.warning("warning, before the pause: leaving behind %s", finding.evidence)

    def _before_precopy(self) -> None:
        """Give each destination its source's plan."""
        plans = self._of_sources(migration_messages.PLAN)
        self._executor.stage("measure" if self._plan_only else "ahead")
        inputs = {}
        for tree, plan in plans.items():
            container = (
                self._containers.destination_part(tree) if self._containers else ContainerMigrationInfo()
            )
            _, *more_paths = self._paths[tree].items()
            inputs[self._participants.after[tree]] = PreCopyInput(
                {
                    **plan,
                    "node": self._participants.destinations[tree],
                    "container": container,
                    "paths": dict(more_paths),
                }
            )
        self._transport.attach_inputs(inputs)

    def _before_pause(self) -> None:
        """Make the last checks and writes to the store, while a failure still costs the job nothing."""
        self._update_report()
        refusals = remaining_refusals(
            long_pause_refusals(self._report, self._executor.settings, gpu=self._request.gpu),
            force=self._request.force,
        )
        if refusals:
            raise MigrationRefusedError(refusals)
        if self._executor.store.cluster.is_remote:
            plans = self._of_sources(migration_messages.PLAN)
            self._commit.announce(
                self._migration_record({tree: plan["outline"]["sockets"] for tree, plan in plans.items()})
            )
        if self._containers:
            self._containers.add_hosts()
        self._executor.check_holds()  # from OPEN on, the destinations have a tree, and are not idle
        self._executor.stage("pause")
        if self._request.gpu:
            sizes = (plan["gpu_bytes"] for plan in self._of_sources(migration_messages.PLAN).values())
            cut = CutInput(most_gpu_bytes=max(sizes))
            self._transport.attach_inputs(dict.fromkeys(self._done.barrier.nodes, cut))

    def _before_rebuild(self) -> None:
        """Check the dumped connections, and give each tree its routes."""
        dumps = self._of_sources(migration_messages.SKELETON).values()
        terminals.repeat_if_unread(dumps, self._attempt, gpu=self._request.gpu, ends_job=True)
        losses = [loss for dump in dumps for loss in dump["losses"]]
        if losses and not self._request.force:
            raise StateWouldBeLostError(evidence=losses)
        ends = connections.reported_ends(dumps)
        sockets = self._sockets
        # The plan has seen only the connections of its own moment.
        late_connections = self._rerouting.refuse_lost(sockets, ends, resets_idle=self._request.resets_idle)
        if late_connections and not self._request.force:
            raise connections.LateOutsideConnectionError(evidence=late_connections)

        # A node whose table of former addresses matches our digest needs only the changes to that table.
        plans = self._done.results(migration_messages.STAYING_PLAN)
        trees_with_digest = (request.tree for request in self._requests if request.former_digest)
        trees_with_table = {
            tree
            for tree in trees_with_digest
            if not plans[self._participants.before[tree]].get("lacks_former")
        }
        inputs: dict[str, RebuildInput] = {}
        for tree, name in enumerate(self._participants.after):
            routes = self._rerouting.routes(tree, sockets, has_former=tree in trees_with_table)
            # `unheld` has the connection ends that criu could not dump, and whose peer may be this tree.
            inputs[name] = {"routes": routes, "unheld": [end for end in ends if end.remote in routes["here"]]}

        source_inputs: dict[str, SourceInput] = {}
        if self._containers:
            inputs[self._participants.after[0]]["container"] = self._containers.first_part(
                self._job_after(sockets)
            )
            source_inputs = {
                self._participants.before[tree]: {"container": {"to": node}}
                for tree, node in self._participants.destinations.items()
            }
        for tree in self._participants.destinations:
            resets = self._rerouting.outside_ends(tree, sockets)
            if resets:
                source_input = source_inputs.setdefault(self._participants.before[tree], {"container": {}})
                source_input["resets"] = resets
        self._transport.attach_inputs({**inputs, **source_inputs})

    def _migration_record(self, sockets: Mapping[int, list[LiveSocketJson]]) -> OpenMigration:
        """Return the record of this migration, for migrating trees with these sockets."""
        assert self._report.operation is not None
        job_after = asdict(self._job_after(sockets))
        nodes = list(dict.fromkeys(self._participants.nodes))
        return OpenMigration(
            self._report.operation,
            self._job.id,
            self._participants.deciding_node,
            nodes,
            job_after,
            alone=self._alone,
        )

    @property
    def _sockets(self) -> dict[int, list[LiveSocketJson]]:
        return {
            tree: facts["sockets"] for tree, facts in self._of_sources(migration_messages.SKELETON).items()
        }

    def _update_report(self) -> None:
        report = self._report
        fill_report(report, self._done, self._participants, self._rerouting, gpu=self._request.gpu)
        report.findings = self._findings + report.findings
        report.notes += self._untested_path_notes
