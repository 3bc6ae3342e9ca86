"""Moving the trees of some nodes to others while the rest of the job stays alive."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import asdict, replace
from functools import partial

from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.interrupted_migration import SettledMigration, current_record, settle
from cw_snapshot.coordinator.cluster.jobs import describe_nodes, job_addresses, tree_states
from cw_snapshot.coordinator.migration.plan import (
    TREE_FIELDS,
    MigrationReport,
    MigrationRequest,
    choose_spares,
)
from cw_snapshot.coordinator.migration.rerouting import Rerouting
from cw_snapshot.coordinator.node.operations.refusals import MigrationRefusedError, remaining_refusals
from cw_snapshot.coordinator.operations import connections, failures
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.operations.phase_driver import PhaseDriver
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.operations.retry import Attempt, with_retries
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Barrier, BarrierOutcome, Phase
from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode, MigrationOutcome
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole, NodeMigrationRequest
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, OpenMigration
from cw_snapshot.coordinator.signals import ignore_signals
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity


class MigrationUnfinishedError(CwError):
    """Job {job} {state}, but {nodes} has not confirmed that its trees run again. The job waits for them.

    Fix: bring back the agent there, or the network to it. The node then asks for the verdict by itself;
    `cw-snapshot migrate {job} --settle` tells it too.
    """

    code = "move-unfinished"
    exit_code = ExitCode.HARMED


class MigratedTreeLostError(CwError):
    """Job {job} {state}, but no longer runs on {nodes}.

    Fix: see `cw-snapshot logs {job}`; stop it, and restore its last snapshot.
    """

    code = "moved-tree-lost"
    exit_code = ExitCode.HARMED


class MigrationUnrecordedError(CwError):
    """The outcome of the move of job {job} could not be recorded: {why}. The job may be on its new nodes.

    Fix: repair that, then run `cw-snapshot migrate {job} --settle`.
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
    request: MigrationRequest, site: ClusterExecutor, progress: ProgressSink, *, plan_only: bool = False
) -> MigrationReport:
    """Move all trees of the sources at once; with `plan_only`, only report what would happen.

    :raises CwError: after exit codes 2 to 4 the job runs where it was. With 10 it waits or is harmed, and
        the message says what to do.
    """
    return with_retries(partial(_attempt, request, site, progress, plan_only=plan_only))


def _attempt(
    request: MigrationRequest,
    site: ClusterExecutor,
    progress: ProgressSink,
    attempt: Attempt,
    *,
    plan_only: bool,
) -> MigrationReport:
    options = {"from": list(request.sources), "to": list(request.destinations), "force": request.force}
    report = MigrationReport(request.job, retries=attempt.earlier)
    with site.session("migrate", request.job, None if plan_only else {"options": options}, progress):
        job = site.job(request.job)
        if earlier := site.store.cluster.open_migration(job.id):
            if not plan_only:
                settle(site.store.cluster, earlier, site.cluster)
            job = current_record(site.store.cluster, job, site.cluster)
        request.check(job)
        destinations = request.destinations or choose_spares(
            job.id, len(request.sources), describe_nodes(job.id, site.cluster, ())
        )
        moves = dict(zip(request.sources, destinations, strict=True))
        try:
            _Migration(request, job, moves, site, report, plan_only=plan_only).run(attempt)
            report.notes += attempt.notes
        finally:
            if site.op:
                site.op.result = report.to_json()
    return report


def refuse_if_waiting(job: ClusterJob, settled: SettledMigration) -> list[str]:
    """Notes on nodes that may still hold a copy which will never run.

    :param job: after the verdict.
    :raises MoveUnfinishedError: a node that the job needs may not know the verdict.
    :raises MovedTreeLostError: such a node is dead.
    """
    state = "has moved" if settled.verdict is MigrationOutcome.WENT else "stays where it was"
    if lost := [node for node in settled.dead if node in job.nodes]:
        raise MigratedTreeLostError(job=job.id, state=state, nodes=", ".join(lost))
    if needed := [node for node in settled.waiting if node in job.nodes]:
        raise MigrationUnfinishedError(job=job.id, state=state, nodes=", ".join(needed))
    return [f"{node} may still hold a paused copy; it removes it once it is back" for node in settled.waiting]


def _link_host(node: str, facts: wire.NodeFacts, interface: str | None) -> str:
    usable = [each.name for each in facts.interfaces if each.addresses]
    if interface is not None and interface not in usable:
        raise NoLinkInterfaceError(node=node, interface=interface, interfaces=", ".join(usable) or "none")
    return job_addresses(node, facts, interface)[1][0]


class _Migration:
    """Casts the roles, and passes on what one member must know of another."""

    def __init__(
        self,
        request: MigrationRequest,
        job: ClusterJob,
        moves: Mapping[str, str],
        site: ClusterExecutor,
        report: MigrationReport,
        *,
        plan_only: bool,
    ) -> None:
        self._request, self._job, self._site, self._report = request, job, site, report
        self._plan_only = plan_only
        self._jobs = site.store.cluster
        self._to = {tree: moves[node] for tree, node in enumerate(job.nodes) if node in moves}
        self._nodes = [*job.nodes, *self._to.values()]
        self._before = participant_names(job.nodes)
        """The member that has each tree before the move."""
        self._after = participant_names([moves.get(node, node) for node in job.nodes])
        self._decider = self._to[min(self._to)]
        self._open: OpenMigration | None = None
        facts = site.connect(job.id, self._nodes)
        site.fit_pause_limit(job.id, job.nodes, moving=True)
        self._rerouting = Rerouting(job, moves, site.interfaces)
        report.operation = site.op.id if site.op else None
        members, orders = (
            [*self._before, *(self._after[tree] for tree in self._to)],
            self._node_requests(facts),
        )
        self._links = site.open_named_transport(members, self._nodes, orders)
        barrier = Barrier(self._links.epoch, members, orders[0].phases)
        limits = deadlines.migration_phases(site.settings.pause_limit)
        self._conductor = PhaseDriver(barrier, self._links, limits, site.bytes_done)
        self._done = self._conductor.result
        self._findings: list[Finding] = []

    def _node_requests(self, facts: Mapping[str, wire.NodeFacts]) -> list[NodeMigrationRequest]:
        decider = DecidingNode(
            self._decider, self._site.cluster.address(self._decider), secrets.token_hex(32)
        )
        order = partial(NodeMigrationRequest, self._job.id, decider=decider, plan_only=self._plan_only)
        orders = [order(tree, MigrationRole.STAYING) for tree in range(len(self._job.nodes))]
        for tree in self._to:
            source = self._job.nodes[tree]
            host = _link_host(source, facts[source], self._request.interface)
            orders[tree] = order(tree, MigrationRole.SOURCE, link_host=host, link_key=secrets.token_bytes(32))
            orders.append(
                replace(
                    orders[tree],
                    role=MigrationRole.DESTINATION,
                    decides=tree == min(self._to),
                    trust=self._site.settings.trust,
                    addresses=self._rerouting.address_tables(tree),
                )
            )
        return orders

    def run(self, attempt: Attempt) -> None:
        attempt.conducted = self._done
        try:
            self._conductor.run(self._before_phase)
        except Exception as error:
            self._done.raised = error
        ignore_signals()
        try:
            settled = self._conclude()
        except OSError as error:
            raise MigrationUnrecordedError(job=self._job.id, why=error) from error
        finally:
            # Parked members wait for a verdict, and may outlast us.
            self._done.silent = self._conductor.wait_for_participants(
                deadlines.NETWORK if self._open else deadlines.GIVE_UP
            )
            self._update_report()
        if settled is not None:
            self._report.notes += refuse_if_waiting(self._site.job(self._job.id), settled)
        if settled is not None and settled.verdict is MigrationOutcome.WENT:
            self._report.notes += [f"after the verdict: {why}" for why in self._done.barrier.why]
        elif self._done.barrier.outcome is not BarrierOutcome.DONE:
            raise failures.migration_error(self._done) from self._done.raised
        if self._plan_only:
            self._report.findings += self._too_slow()
        else:
            self._refuse_if_lost()

    def _conclude(self) -> SettledMigration | None:
        barrier = self._done.barrier
        if barrier.outcome is BarrierOutcome.DONE:
            if self._open:
                self._jobs.close_migration(self._job.id)
                self._open = None
            self._links.finish(durable=True)
        if self._open is None:
            return None
        went = self._after[min(self._to)] in self._done.facts.get(Phase.WENT, {})
        known = (
            MigrationOutcome.WENT
            if went
            else MigrationOutcome.ENDED
            if barrier.outcome is BarrierOutcome.ABORTED
            else None
        )
        return settle(self._jobs, self._open, self._site.cluster, known=known)

    def _of_sources(self, phase: Phase) -> dict[int, Facts]:
        return {tree: self._done.facts[phase][self._before[tree]] for tree in self._to}

    def _before_phase(self, phase: Phase) -> None:
        """Called before each phase is sent."""
        self._site.before_phase(phase)
        if phase is Phase.AHEAD:
            planned = self._of_sources(Phase.PLAN)
            self._findings = self._rerouting.findings(
                {t: f["outline"]["sockets"] for t, f in planned.items()}
            )
            self._update_report()
            if bad := remaining_refusals(self._report.findings, force=self._request.force):
                raise MigrationRefusedError(bad)
            self._site.stage("measure" if self._plan_only else "ahead")
            if any(facts.get("lease") for facts in planned.values()):
                self._site.refuse_old_agents(self._nodes, leases.PROTOCOL)
            self._links.attach_inputs(
                {self._after[t]: facts | {"node": self._to[t]} for t, facts in planned.items()}
            )
        elif phase is Phase.OPEN:
            self._update_report()
            if bad := remaining_refusals(self._too_slow(), force=self._request.force):
                raise MigrationRefusedError(bad)
            self._site.stage("pause")
        elif phase is Phase.REBUILD:
            ends = connections.reported_ends(self._of_sources(Phase.SKELETON).values())
            # The plan has seen only the connections of its own moment.
            if (late := self._rerouting.refuse_lost(self._sockets, ends)) and not self._request.force:
                raise connections.LateOutsideConnectionError(evidence=late)
            routes = partial(self._rerouting.routes, sockets=self._sockets)
            told = [routes(tree) for tree in range(len(self._after))]
            self._links.attach_inputs(
                {
                    member: {"routes": own, "unheld": [one for one in ends if one.remote in own["here"]]}
                    for member, own in zip(self._after, told, strict=True)
                }
            )
        elif phase is Phase.YIELD:
            ignore_signals()  # finishing is now quicker than going back
            assert self._report.operation is not None
            after, nodes = asdict(self._rerouting.job_after(self._sockets)), list(dict.fromkeys(self._nodes))
            move = OpenMigration(self._report.operation, self._job.id, self._decider, nodes, after)
            self._jobs.save_migration(move)
            self._open = move
        elif phase is Phase.COMPLETE:  # before the sources end, or the job would seem to have died
            assert self._open is not None
            self._jobs.record_outcome(self._open, MigrationOutcome.WENT)

    @property
    def _sockets(self) -> dict[int, list[Facts]]:
        return {tree: facts["sockets"] for tree, facts in self._of_sources(Phase.SKELETON).items()}

    def _too_slow(self) -> list[Finding]:
        predicted, allowed = (
            self._report.predicted_pause_seconds,
            self._site.settings.pause_limit.total_seconds(),
        )
        if predicted is None or predicted <= allowed:
            return []
        what = f"the pause would be about {predicted:.1f} s; --max-pause allows {allowed:g} s"
        evidence = "; ".join(
            f"tree {t['tree']}: {t['changing_bytes'] >> 20} MiB change, "
            f"link {t['link_bytes_per_second'] >> 20} MiB/s"
            for t in self._report.trees
        )
        fix = "raise --max-pause, or use a faster link with --interface"
        return [Finding("pause-too-long", Severity.REFUSAL, what, evidence, fix)]

    def _update_report(self) -> None:
        """Bring the report up to date."""
        done, report = self._done, self._report
        report.phase_seconds = done.durations
        told = [(member, facts) for phase in done.facts.values() for member, facts in phase.items()]
        found = [(member, Finding.from_json(f)) for member, facts in told for f in facts["findings"]]
        report.findings = self._findings + [
            f.at(member)
            for member, f in found
            if f.code != "tcp-outside"  # a tree alone can't tell; rerouting can
        ]
        report.notes = [f"{member}: {note}" for member, facts in told for note in facts.get("notes", [])]
        if len(resumed := done.facts.get(Phase.GO, {})) == len(self._nodes):
            report.pause_seconds = max(facts["pause_seconds"] for facts in resumed.values())
        report.trees = [self._tree_report(tree) for tree in self._to]

    def _tree_report(self, tree: int) -> Facts:
        facts = self._done.merged(self._before[tree], *Phase) | self._done.merged(self._after[tree], *Phase)
        facts = facts.get("outline", {}) | facts
        return {
            "tree": tree,
            "from": self._job.nodes[tree],
            "to": self._to[tree],
            "addresses": dict(self._rerouting.address_tables(tree).own),
            **{key: facts[key] for key in TREE_FIELDS if key in facts},
        }

    def _refuse_if_lost(self) -> None:
        job = self._site.job(self._job.id)
        lost = [
            job.nodes[tree]
            for tree, facts in tree_states(job, self._site.cluster).items()
            if not isinstance(facts, CwError) and (facts.state == wire.JobFacts.LOST or facts.exit_code)
        ]
        if lost:
            raise MigratedTreeLostError(job=job.id, state="has moved", nodes=", ".join(dict.fromkeys(lost)))
