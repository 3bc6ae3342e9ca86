"""Migrate the trees of some nodes to other nodes while the job stays alive.

A migrating tree has two participants, its source and its destination. Every other tree has one. The phases
(docs/internals/migration.md) are, in short:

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
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, NoReturn

from cw_snapshot.coordinator.cluster import leases, mirrors
from cw_snapshot.coordinator.cluster.interrupted_migration import SettledMigration, current_record, settle
from cw_snapshot.coordinator.cluster.jobs import job_addresses, tree_states
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import defer_signals
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.phases.refusals import MigrationRefusedError, remaining_refusals
from cw_snapshot.coordinator.operations import connections, failures, gpu_targets, terminals
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.operations.migration.commit import (
    MigratedRanksLostError,
    MigratedRanksUnknownError,
    MigratedTreeLostError,
    TwoPhaseCommit,
    refuse_if_waiting,
)
from cw_snapshot.coordinator.operations.migration.containers import ContainerMoves, job_to_migrate
from cw_snapshot.coordinator.operations.migration.plan import (
    TREE_FIELDS,
    MigrationReport,
    MigrationRequest,
    merge_notes,
)
from cw_snapshot.coordinator.operations.migration.ranks import UnconfirmedRanks, await_ranks
from cw_snapshot.coordinator.operations.migration.rerouting import Rerouting
from cw_snapshot.coordinator.operations.phase_driver import PhaseDriver
from cw_snapshot.coordinator.operations.placement import participant_names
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
    TreeFigures,
)
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey, ResultT
from cw_snapshot.coordinator.protocol.messages.records import LeaseJson, SocketJson
from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode, MigrationOutcome
from cw_snapshot.coordinator.protocol.nic_choice import QuiesceRounds
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole, NodeMigrationRequest
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.service import ADDRESS_CHANGES_PROTOCOL, GPU_MIGRATION_PROTOCOL
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, OpenMigration
from cw_snapshot.coordinator.schedulers.host_lists import nodes_argument, nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import LEFT_BEHIND, TCP_OUTSIDE, Finding, Severity, merge_similar
from cw_snapshot.snapshot.network.translation import former_changes

_log = logging.getLogger(__name__)
_RANKS_LOST = ("nccl-lost", "gpu-lost")
"""The codes with which a node says that it has killed ranks that did not come back."""


class MigrationUnrecordedError(CwError):
    """The outcome of the migration of job {job} could not be recorded: {why}. The job may be on its
    new nodes.

    Fix: repair that cause, then run `cw-snapshot settle {job}`.
    """

    code = "move-unrecorded"
    exit_code = ExitCode.HARMED


class NoLinkInterfaceError(CwError):
    """Node {node} has no address on an interface named {interface}; it has {interfaces}.

    Fix: name one of these with --interface.
    """

    code = "no-link-interface"
    exit_code = ExitCode.REFUSED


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
                executor.op.result = report.to_json()
    return report


def _link_paths(
    node: str, source: wire.NodeFacts, destination: wire.NodeFacts, chosen: Sequence[str]
) -> dict[str, str]:
    """Return the addresses from which the source `node` sends pages, each with the destination's address on
    the interface of that name, or "". Older agents use only the first.

    Unless interfaces are `chosen`, the source's first interface is used, and all that both nodes have.
    """
    source_addresses = _address_by_interface(source)
    destination_addresses = _address_by_interface(destination)
    missing = [name for name in chosen if name not in source_addresses]
    if missing:
        raise NoLinkInterfaceError(
            node=node, interface=missing[0], interfaces=", ".join(source_addresses) or "none"
        )

    interfaces = list(chosen)
    if not interfaces:
        interfaces.append(job_addresses(node, source, None)[0])
        for name, address in source_addresses.items():
            if name not in destination_addresses or name.startswith("mgmt"):
                continue
            # An address that both nodes have, such as a container bridge's, does not lead to the other node.
            if address not in destination_addresses.values():
                interfaces.append(name)

    paths = {}
    for name in interfaces:
        source_address = source_addresses[name]
        destination_address = destination_addresses.get(name, "")
        is_same_family = (":" in source_address) == (":" in destination_address)
        paths[source_address] = destination_address if is_same_family else ""
    return paths


def _address_by_interface(facts: wire.NodeFacts) -> dict[str, str]:
    """Return one address for each of a node's interfaces that has any. IPv4 is preferred."""
    return {
        interface.name: min(interface.addresses, key=lambda address: ":" in address)
        for interface in facts.interfaces
        if interface.addresses
    }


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

        # Who takes part, and where.
        self._containers = containers
        self._alone = bool(containers and containers.alone)
        """Whether the job has a single container. Its record is then on its node, and not in our store."""
        moves: dict[str, str] = {}
        if containers:
            destinations = {tree: standby.node for tree, standby in containers.into.items()}
        else:
            moves = dict(zip(request.sources, request.destinations, strict=True))
            destinations = {tree: moves[node] for tree, node in enumerate(job.nodes) if node in moves}
        self._destinations = destinations
        """The destination node of each migrating tree."""
        self._nodes = [*job.nodes, *self._destinations.values()]
        """The node of each participant: first those of all trees, then the destinations."""
        self._participants_before = participant_names(job.nodes)
        """By tree number: the name of the participant that acts for the tree on the node where it runs before
        the migration.
        """
        names_after = participant_names(
            [self._destinations.get(tree, node) for tree, node in enumerate(job.nodes)]
        )
        self._participants_after = [
            names_after[tree] if tree in self._destinations else name
            for tree, name in enumerate(self._participants_before)
        ]
        """As `_participants_before`, but with the destination's participant for each migrating tree."""
        self._decider = self._destinations[self._deciding_tree]
        self._commit = TwoPhaseCommit(executor.store.cluster, executor.cluster)

        # Check the nodes.
        facts = executor.connect(job.id, self._nodes)
        if request.gpu or containers:
            executor.refuse_old_agents(self._nodes, GPU_MIGRATION_PROTOCOL)
        gpu_targets.require_verdicts(
            job.labels, executor.cluster, [*self._destinations.values()], executor.settings
        )
        executor.fit_pause_limit(job.id, job.nodes, moving=True, gpu=request.gpu)

        # Work out how the job's addresses change.
        self._rerouting = (
            containers.rerouting(facts) if containers else Rerouting(job, moves, executor.interfaces)
        )
        # A tree that stays may once have run on a destination, and the job may still dial it at that node's
        # address. Its listening ports stay redirected to it.
        for tree in self._rerouting.known_at_destinations:
            for listeners in executor.listeners(job.id, [job.nodes[tree]], tree).values():
                self._rerouting.keep_ports(tree, listeners)
        self._ports_of_others = executor.ports_of_others(
            job.id,
            self._rerouting.kept_ports({}),
            [node for node in self._destinations.values() if node not in job.nodes],
        )
        """A message for each such port on which another program listens at the destination."""

        # Send the requests.
        report.operation = executor.op.id if executor.op else None
        participants = [
            *self._participants_before,
            *(self._participants_after[tree] for tree in self._destinations),
        ]
        self._paths: dict[int, dict[str, str]] = {}
        """By tree: its paths for pages after the first (see `_link_paths`). `_node_requests` fills this."""
        node_requests = self._node_requests(facts)
        self._requests = node_requests
        self._transport = executor.open_named_transport(participants, self._nodes, node_requests)
        barrier = Barrier(self._transport.epoch, participants, node_requests[0].phases)

        # Set up the driver of the phases.
        limits = deadlines.migration_phases(executor.settings.pause_limit)
        step_wait = deadlines.step_wait(executor.settings.step_wait)
        if request.gpu:
            limits |= dict.fromkeys((Phase.CUT, Phase.DOWN, Phase.LOCK, Phase.HOLD), limits[Phase.STOP])
            limits[Phase.CUT] += step_wait  # the job runs meanwhile
            limits |= dict.fromkeys((Phase.GO, Phase.UP), deadlines.GPU)  # there is no way back by then
        search = QuiesceSearch(*deadlines.quiesce_limits(executor.settings.nccl_timeout))
        rounds = QuiesceRounds(search, step_wait)
        self._driver = PhaseDriver(barrier, self._transport, limits, executor.bytes_done, rounds)
        self._done = self._driver.result
        """The participants' results and errors so far. The driver fills this object as the phases run."""
        self._findings: list[Finding] = []
        self._untested_path_notes: list[str] = []
        """Notes on the network paths that could not be tested."""

    @property
    def _deciding_tree(self) -> int:
        """The migrating tree whose destination records the outcome."""
        return min(self._destinations)

    def _node_requests(self, facts: Mapping[str, wire.NodeFacts]) -> list[NodeMigrationRequest]:
        """Return a request for each tree where it runs now, followed by one for each destination."""
        decider = DecidingNode(
            self._decider, self._executor.cluster.address(self._decider), runtime.token_hex(32)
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
            node_request(
                tree,
                MigrationRole.STAYING,
                former_digest=digest if facts[node].protocol >= ADDRESS_CHANGES_PROTOCOL else "",
            )
            for tree, node in enumerate(self._job.nodes)
        ]
        for tree in self._destinations:
            source = self._job.nodes[tree]
            paths = _link_paths(
                source, facts[source], facts[self._destinations[tree]], self._request.interfaces
            )
            host, *more_hosts = paths
            self._paths[tree] = {other: paths[other] for other in more_hosts}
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
                    decides=tree == self._deciding_tree,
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
        gpu = self._request.gpu
        all_applied = False
        try:
            # `settled` is None if nothing had to be settled: all phases were done, or no node had prepared.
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

        job = self._conclude_record(settled)
        unrecorded = self._commit.unrecorded
        if unrecorded:
            fix = (
                f"`cw-snapshot settle {job.id}`, or any other command about the job, will record the outcome"
            )
            self._report.notes.append(f"the outcome is not recorded yet; {fix}. {unrecorded.message}")
        if settled is not None:
            self._report.notes += refuse_if_waiting(job, settled)
        if settled is not None and settled.verdict is MigrationOutcome.WENT:
            self._report_after_commit(job)
        elif self._done.barrier.outcome is not BarrierOutcome.DONE:
            self._raise_abort(job)
        if self._plan_only:
            self._report.findings += self._long_pause_refusals()
            return

        # With `--mirror`, nodes keep copies of each other's training state. That moves to the new nodes.
        self._report.notes += mirrors.try_to_set_up(job, self._executor.cluster)
        mirrors.close(job, {*self._job.nodes} - {*job.nodes}, self._executor.cluster, for_good=False)
        if gpu:
            self._confirm_ranks(job)
        self._refuse_if_lost(job)

    def _report_after_commit(self, job: ClusterJob) -> None:
        """Report errors that came after the commit. They are only notes, unless ranks were lost."""
        lost = [error for error in self._done.errors.values() if error.code in _RANKS_LOST]
        if lost:
            evidence = [line for error in lost for line in (error.message, *error.evidence)]
            raise MigratedRanksLostError(job=job.id, nodes=nodes_argument(job.nodes), evidence=evidence)
        self._report.notes += [f"after the commit: {why}" for why in self._done.barrier.why]

    def _raise_abort(self, job: ClusterJob) -> NoReturn:
        """Raise the reason why the job has not moved. Harm to the job is reported in place of its cause."""
        lost_nodes = nodes_text(self._containers.lost_nodes(job)) if self._containers else ""
        if lost_nodes:
            why = self._done.barrier.why
            raise MigratedTreeLostError(job=job.id, state="was not migrated", nodes=lost_nodes, evidence=why)
        abort_error = failures.migration_error(self._done)
        if self._request.gpu and getattr(abort_error, "exit_code", None) is not ExitCode.HARMED:
            self._refuse_if_ranks_lost(job)
        raise abort_error from self._done.raised

    def _await_ranks(self, job: ClusterJob, trees: Collection[int]) -> UnconfirmedRanks:
        """Ask these trees' agents until their NCCL communicators are up. Return the unconfirmed trees."""
        cut = self._done.results(migration_messages.CUT)
        plans = self._of_sources(migration_messages.PLAN)
        ranks = {tree: cut.get(self._participants_before[tree], {}).get("ranks", 0) for tree in trees}
        most_bytes = max(plan["gpu_bytes"] for plan in plans.values())
        limit = deadlines.nccl_resumed(deadlines.nccl_up(self._executor.settings.nccl_timeout, most_bytes))
        return await_ranks(job, ranks, self._executor.cluster, limit, alone=self._alone)

    def _confirm_ranks(self, job: ClusterJob) -> None:
        """After the commit, raise unless all communicators are up. Agents answer for the trees whose worker
        has not said so.
        """
        answers = self._done.results(migration_messages.findings_of(Phase.UP))
        confirmed = set()
        for name, answer in answers.items():
            if all(finding["code"] != "nccl-waits" for finding in answer["findings"]):
                confirmed.add(name)
        trees_to_ask = [tree for tree, name in enumerate(self._participants_after) if name not in confirmed]
        unconfirmed = self._await_ranks(job, trees_to_ask)

        nodes = nodes_argument(job.nodes)
        evidence = [*unconfirmed.lost.values(), *unconfirmed.unknown.values()]
        if unconfirmed.lost:
            raise MigratedRanksLostError(job=job.id, nodes=nodes, evidence=evidence + self._done.barrier.why)
        unknown_nodes = nodes_text(dict.fromkeys(job.nodes[tree] for tree in unconfirmed.unknown))
        if unknown_nodes:
            raise MigratedRanksUnknownError(job=job.id, unknown=unknown_nodes, nodes=nodes, evidence=evidence)

    def _refuse_if_ranks_lost(self, job: ClusterJob) -> None:
        """After an abort, raise if a tree whose worker has died did not get its communicators back."""
        trees = [tree for tree, name in enumerate(self._participants_before) if name in self._done.silent]
        if Phase.CUT not in self._done.by_phase:  # no communicator has been touched
            return
        lost = self._await_ranks(job, trees).lost
        if lost:
            nodes = nodes_text(dict.fromkeys(job.nodes[tree] for tree in lost))
            evidence = [*lost.values(), *self._done.barrier.why]
            raise MigratedTreeLostError(job=job.id, state="was not migrated", nodes=nodes, evidence=evidence)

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

    def _job_after(self, sockets: Mapping[int, list[SocketJson]]) -> ClusterJob:
        job_after = self._rerouting.job_after(sockets)
        return self._containers.job_after(job_after) if self._containers else job_after

    @property
    def _is_committed(self) -> bool:
        """Whether the destination that records the migration's outcome has confirmed the commit."""
        return self._participants_after[self._deciding_tree] in self._done.by_phase.get(Phase.WENT, {})

    def _of_sources(self, key: PhaseKey[ResultT]) -> dict[int, ResultT]:
        """Return each source's result of a phase, by tree."""
        return {tree: self._done.results(key)[self._participants_before[tree]] for tree in self._destinations}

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
            nodes = [self._destinations.get(tree, node) for tree, node in enumerate(self._job.nodes)]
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
            Finding("former-node", Severity.REFUSAL, what, line, fix) for line in self._ports_of_others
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
        source_leases: list[LeaseJson | None] = [plan.get("lease") for plan in plans.values()]
        if any(source_leases):
            self._executor.refuse_old_agents(self._nodes, leases.PROTOCOL)
        inputs = {}
        for tree, plan in plans.items():
            container = (
                self._containers.destination_part(tree) if self._containers else ContainerMigrationInfo()
            )
            inputs[self._participants_after[tree]] = PreCopyInput(
                {**plan, "node": self._destinations[tree], "container": container, "paths": self._paths[tree]}
            )
        self._transport.attach_inputs(inputs)

    def _before_pause(self) -> None:
        """Make the last checks and writes to the store, while a failure still costs the job nothing."""
        self._update_report()
        refusals = remaining_refusals(self._long_pause_refusals(), force=self._request.force)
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
            if not plans[self._participants_before[tree]].get("lacks_former")
        }
        inputs: dict[str, RebuildInput] = {}
        for tree, name in enumerate(self._participants_after):
            routes = self._rerouting.routes(tree, sockets, has_former=tree in trees_with_table)
            # `unheld` has the connection ends that criu could not dump, and whose peer may be this tree.
            inputs[name] = {"routes": routes, "unheld": [end for end in ends if end.remote in routes["here"]]}

        source_inputs: dict[str, SourceInput] = {}
        if self._containers:
            inputs[self._participants_after[0]]["container"] = self._containers.first_part(
                self._job_after(sockets)
            )
            source_inputs = {
                self._participants_before[tree]: {"container": {"to": node}}
                for tree, node in self._destinations.items()
            }
        for tree in self._destinations:
            resets = self._rerouting.outside_ends(tree, sockets)
            if resets:
                source_input = source_inputs.setdefault(self._participants_before[tree], {"container": {}})
                source_input["resets"] = resets
        self._transport.attach_inputs({**inputs, **source_inputs})

    def _migration_record(self, sockets: Mapping[int, list[SocketJson]]) -> OpenMigration:
        """Return the record of this migration, for migrating trees with these sockets."""
        assert self._report.operation is not None
        job_after = asdict(self._job_after(sockets))
        nodes = list(dict.fromkeys(self._nodes))
        return OpenMigration(
            self._report.operation, self._job.id, self._decider, nodes, job_after, alone=self._alone
        )

    @property
    def _sockets(self) -> dict[int, list[SocketJson]]:
        return {
            tree: facts["sockets"] for tree, facts in self._of_sources(migration_messages.SKELETON).items()
        }

    def _long_pause_refusals(self) -> list[Finding]:
        """Return a refusal if the predicted pause is above its limit."""
        predicted = self._report.predicted_pause_seconds
        allowed = self._executor.settings.pause_limit.total_seconds()
        if predicted is None or predicted <= allowed:
            return []
        what = f"the pause would be about {predicted:.1f} s; --max-pause allows {allowed:g} s"
        evidence = "; ".join(
            f"tree {tree['tree']}: {tree['changing_bytes'] >> 20} MiB change, "
            f"link {tree['link_bytes_per_second'] >> 20} MiB/s"
            for tree in self._report.trees
        )
        if self._request.gpu:
            evidence += f"; {self._report.predicted_parts_text}"
        fix = "raise --max-pause, or use a faster link with --interface"
        return [Finding("pause-too-long", Severity.REFUSAL, what, evidence, fix)]

    def _update_report(self) -> None:
        """Copy what the participants have reported so far, such as findings and phase times, into the
        migration's report.
        """
        done = self._done
        report = self._report
        report.phase_seconds = done.durations

        findings = list(self._findings)
        notes = []
        for phase in done.by_phase:
            for participant, answer in done.results(migration_messages.findings_of(phase)).items():
                reported = map(Finding.from_json, answer["findings"])
                # A single tree can't tell which connections leave the job. `Rerouting` reports those.
                findings += [finding.at(participant) for finding in reported if finding.code != TCP_OUTSIDE]
                notes += [(participant, note) for note in answer.get("notes", [])]
        report.findings = findings
        report.notes = merge_notes(notes)
        report.notes += self._untested_path_notes

        last_phase = migration_messages.UP if self._request.gpu else migration_messages.GO
        resumed = done.results(last_phase)
        if len(resumed) == len(self._nodes):
            report.pause_seconds = max(facts["pause_seconds"] for facts in resumed.values())
        report.trees = [self._tree_report(tree) for tree in self._destinations]
        treatments = (cut.get("communicators") for cut in done.results(migration_messages.CUT).values())
        report.communicators = next(filter(None, treatments), None)
        measured = done.results(migration_messages.PRE_COPY).values()
        report.gpu_pauses = [figures["gpu_pause"] for figures in measured if "gpu_pause" in figures]

    def _tree_report(self, tree: int) -> dict[str, Any]:
        done = self._done
        source = self._participants_before[tree]
        figures: TreeFigures = {}
        plan = done.results(migration_messages.PLAN).get(source)
        if plan:
            figures = {"bytes": plan["outline"]["bytes"], "processes": plan["processes"]}
        figures |= done.results(migration_messages.PRE_COPY).get(source, {})
        for name in (source, self._participants_after[tree]):
            figures |= done.results(migration_messages.COMPLETE).get(name, {})
        return {
            "tree": tree,
            "from": self._job.nodes[tree],
            "to": self._destinations[tree],
            "addresses": dict(self._rerouting.address_tables(tree).own),
            **{key: figures[key] for key in TREE_FIELDS if key in figures},
        }

    def _refuse_if_lost(self, job: ClusterJob) -> None:
        """Raise if a node says that its tree has died since the migration."""
        if self._containers and self._alone:
            lost = self._containers.lost_nodes(job)
        else:
            lost = []
            for tree, facts in tree_states(job, self._executor.cluster).items():
                if isinstance(facts, CwError):
                    continue
                if facts.state == wire.JobFacts.LOST or facts.exit_code:
                    lost.append(job.nodes[tree])
        if lost:
            raise MigratedTreeLostError(
                job=job.id, state="was migrated", nodes=nodes_text(dict.fromkeys(lost))
            )
