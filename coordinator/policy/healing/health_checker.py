"""What healing asks of agents and schedulers. Every call blocks, has a deadline, and may raise `CwError`."""

from __future__ import annotations

import signal
import time
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster, NoClusterError, ask_all
from cw_snapshot.coordinator.diagnostics.stragglers import Verdict, Watch
from cw_snapshot.coordinator.policy.config.model import Migrate
from cw_snapshot.coordinator.policy.healing.health_issues import Readings, Symptom, of_readings, unchecked
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobs
from cw_snapshot.coordinator.records.operation_records import by_age, read_record
from cw_snapshot.coordinator.recovery.node_survey import census, lost_nodes, undecided
from cw_snapshot.coordinator.schedulers import NoSparesError, scheduler_of
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import CwError

_PROMPT = timedelta(seconds=0.5)
"""A slower answer on an open connection is reason for a closer look."""
_STAY = timedelta(minutes=5)
"""Agents listen for Xids this long after the next question is due."""
_SPARE_READINGS = 5
"""In each window."""


@dataclass(frozen=True, slots=True)
class Pulse:
    """With no field set, the job is starting or moving, or its state is unclear."""

    whole: bool = False
    ended: bool = False
    """Stopped, finished, or failed while all its nodes were well."""
    failed: bool = False
    """It has ended with an error or a signal, and nobody has stopped it."""
    lost: Sequence[str] = ()


@dataclass(slots=True)
class Findings:
    symptoms: list[Symptom] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    """Sensors that don't work."""
    unknown: set[str] = field(default_factory=set)
    """Nodes that could not be examined."""


class Examiner:
    """For one job.

    :param read_at: when each node's sensors were last read, on the monotonic clock; shared by all jobs.
    """

    def __init__(self, settings: Settings, read_at: dict[str, float]) -> None:
        self._settings, self._read_at = settings, read_at
        self._jobs = ClusterJobs(settings.state_dir)
        self._open = ExitStack()
        self._clients: dict[str, AgentClient] = {}
        self._watch: tuple[object, Watch] | None = None
        self._has_gpus = False
        """If so, a node without a working NVML is no spare."""

    def _cluster(self) -> Cluster:
        if self._settings.cluster is None:
            raise NoClusterError
        return Cluster.load(self._settings.cluster)

    def record(self, job: str) -> ClusterJob | None:
        return self._jobs.find(job)

    def is_locked(self, job: str) -> bool:
        return self._jobs.is_changing(job)

    def close(self) -> None:
        self._clients = {}
        self._open.close()

    def pulse(self, job: ClusterJob) -> Pulse:
        """While the job is whole, this costs one call for each tree, on connections that stay open."""
        if self._clients.keys() == set(job.nodes) and self._feel(job, _PROMPT).whole:
            if job.leaving:
                self._jobs.stay(job)
            return Pulse(whole=True)
        self.close()
        cluster = self._cluster()
        if lost := lost_nodes(self._jobs, job, cluster):
            return Pulse(ended=True) if self._stopped_by_take(job) else Pulse(lost=lost)
        self._clients = self._open.enter_context(cluster.connect(job.nodes))
        if not (found := self._feel(job, deadlines.SILENCE)).whole:
            self.close()
            if job.stop_asked:  # its nodes may be gone
                return Pulse(ended=True)
        return found

    def _stopped_by_take(self, job: ClusterJob) -> bool:
        """After a preemption's `take --stop`, the node may be gone before we have seen the job end."""
        return not job.leaving and any(
            (record.get("kind"), record.get("job")) == ("take", job.id)
            and record["begun"] >= job.started
            and record.get("options", {}).get("stop")
            and record.get("result", {}).get("snapshot") not in (None, "", job.restored_from)
            for record in map(read_record, by_age(self._settings.state_dir))
        )

    def _feel(self, job: ClusterJob, limit: timedelta) -> Pulse:
        calls = {t: partial(self._clients[node].job, job.id, t, limit) for t, node in enumerate(job.nodes)}
        ended = []
        for tree in ask_all(calls).values():
            if isinstance(tree, CwError) or tree.incarnation != job.incarnation:
                return Pulse()
            if tree.state == wire.JobFacts.ENDED:
                ended.append(tree.exit_code or tree.signal)
            elif tree.state != wire.JobFacts.RUNNING:
                return Pulse()
        if len(ended) < len(calls) and not any(ended):
            return Pulse(whole=True)
        if self._jobs.is_changing(job.id) or undecided(self._jobs, job.id) or self.record(job.id) != job:
            return Pulse()
        stopped = job.stopped or job.stop_asked or 128 + signal.SIGTERM in ended  # also from another machine
        return Pulse(
            ended=not (any(ended) and set(job.leaving) & set(job.nodes)), failed=any(ended) and not stopped
        )

    def arm(self, job: ClusterJob, term: timedelta) -> None:
        leases.arm(self._jobs, job, self._cluster(), term)

    def nodes(self) -> list[str]:
        return list(self._cluster().nodes)

    def examine(
        self, job: ClusterJob, nodes: Sequence[str], rules: Migrate, failed: bool = False
    ) -> Findings:
        """Ask the sensors and the scheduler about the job's nodes, or about spares.

        :param failed: as in :func:`of_readings`.
        """
        found = Findings()
        for node, answer in self._read(nodes, rules, listen=job.nodes).items():
            readings = (
                Readings(problems=[answer.message], complete=False) if isinstance(answer, CwError) else answer
            )
            found.symptoms += of_readings(node, readings, rules, spare=node not in job.nodes, failed=failed)
            found.problems += [
                f"{node}: {problem}" for problem in (*readings.problems, *unchecked(readings, rules))
            ]
            if not readings.complete or (readings.problems and node not in job.nodes and self._has_gpus):
                found.unknown.add(node)
            self._has_gpus |= bool(readings.gpus) and node in job.nodes
        if "drain" in rules.on and nodes:
            try:
                states = scheduler_of(job, self._settings).states(nodes)
            except CwError as error:
                found.problems.append(error.message)
            else:
                found.symptoms += [
                    Symptom(node, "drain", f"the scheduler drains it: {state.reason or 'no reason given'}")
                    for node, state in states.items()
                    if state.draining and not state.off
                ]
        return found

    def _read(
        self, nodes: Sequence[str], rules: Migrate, listen: Collection[str] = ()
    ) -> dict[str, Readings | CwError]:
        if not (sensors := [sign for sign in rules.on if sign in ("nic", "gpu")]):
            return {}

        def read(client: AgentClient) -> Readings:
            stay = (rules.every + _STAY).total_seconds() if client.node in listen else 0
            question = {"sensors": sensors, "window": rules.window.total_seconds(), "stay": stay}
            return Readings.model_validate(client.ask("health", question))

        self._read_at.update(dict.fromkeys(nodes, time.monotonic()))
        with self._cluster().connect(nodes) as clients:
            return ask_all({node: partial(read, client) for node, client in clients.items()})

    def read_spares(self, named: Sequence[str], rules: Migrate) -> None:
        """Counters tell nothing about a spare unless they were read before it is needed."""
        old = time.monotonic() - rules.window.total_seconds() / _SPARE_READINGS
        nodes = [node for node in self.nodes() if node in named or not named]
        self._read([node for node in nodes if self._read_at.get(node, old) <= old], rules)

    def straggler(self, job: ClusterJob) -> Verdict:
        placed = (job.incarnation, job.nodes)
        if self._watch is None or self._watch[0] != placed:
            self._watch = placed, Watch(job, self._cluster())
        return self._watch[1].look()

    def idle(self, job: ClusterJob, named: Sequence[str]) -> list[str]:
        """Nodes that answer and run no job, best first."""
        nodes = [node for node in named or self.nodes() if node not in job.nodes]
        return census(job.id, self._cluster(), nodes).idle

    def silent(self, job: ClusterJob) -> list[str]:
        awake = census(job.id, self._cluster(), job.nodes).awake
        return [node for node in dict.fromkeys(job.nodes) if node not in awake]

    def choose(
        self, job: ClusterJob, count: int, healthy: Sequence[str], *, named: bool
    ) -> tuple[list[str], dict[str, str]]:
        """As many of these nodes as the scheduler would give, up to `count`, and what is wrong with named
        ones. Changes nothing."""
        scheduler = scheduler_of(job, self._settings)
        if named and healthy:
            unfit = {
                node: f"is {'off' if state.off else 'drained'} ({state.reason})"
                for node, state in scheduler.states(healthy).items()
                if state.draining or state.off
            }
            return [node for node in healthy if node not in unfit][:count], unfit
        for fewer in range(min(count, len(healthy)), 0, -1):
            try:
                return [n for n in scheduler.spares(fewer, idle=healthy, plan_only=True) if n in healthy], {}
            except NoSparesError:
                if fewer == 1:
                    raise
        return [], {}

    def check_spares(self, job: ClusterJob, named: Sequence[str]) -> list[str]:
        """Mistakes that would otherwise show only when a spare is needed. Asks no node."""
        known = self.nodes()
        scheduler_of(job, self._settings)
        return [f"the spare {node} is not in the cluster file" for node in named if node not in known]
