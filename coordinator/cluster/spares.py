"""Replacing some nodes of a job with spares: the one way in which recoveries and migrations get them.

Two rules keep two jobs off one spare. A command holds `spares/NODE` in the cluster's store from its choice to
its end, and asks again whether the node is idle once it has the hold. And a node that a job's record names is
no spare while a command changes that job. The second also covers `run` and `restore`, which write the record
before any tree exists, and the nodes of a recovery's own survivors.

A command that was suspended for 10 s has lost its holds. So a restore checks them between its phases, and a
migration before its last phase outside the pause. A command that fails after such a loss drains no node. Two
jobs can still meet on a node in three cases:

- a command is suspended between its last check and the node's record of the tree;
- a command is cut off from the cluster store, but not from the nodes;
- a `run` or `restore` is suspended.

The idle nodes of a job whose recovery was killed may be chosen as spares, but last. They can't be ruled out:
no record tells a job that waits for a second try from a job that has been given up.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from cw_snapshot.coordinator.cluster import gpu_nodes
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of
from cw_snapshot.coordinator.cluster.jobs import describe_nodes, vacant_nodes
from cw_snapshot.coordinator.cluster.loss.node_survey import (
    NodeSurvey,
    survey_nodes,
    undecided_migration_nodes,
)
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.store.interface import Hold, this_process
from cw_snapshot.coordinator.schedulers.choice import scheduler_of
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.membership import Membership, spare_key
from cw_snapshot.coordinator.schedulers.scheduler import NoSparesError, reasons_by_node
from cw_snapshot.errors import CwError, ExitCode


class NoSpareError(CwError):
    """The cluster has too few spare nodes for job {job}.

    Fix: choose the nodes yourself, with `migrate --to` or `recover --spares`. You may choose nodes that
    already run other jobs. `cw-snapshot cluster nodes` lists all nodes, and shows which are spares.
    """

    code = "no-spare"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class _SpareHolder:
    """Who holds a spare. A hold stores one string, which is `job JOB, PROCESS`."""

    job: str
    """Empty if the store can't tell, as when a full disk has kept the holder from writing it."""
    process: str

    def encode(self) -> str:
        return f"job {self.job}, {self.process}"

    @classmethod
    def decode(cls, stored: str) -> _SpareHolder:
        if not stored.startswith("job "):
            return cls("", stored)
        job, _, process = stored.removeprefix("job ").partition(", ")  # a job's id has no comma
        return cls(job, process)


def spare_candidates(
    job: ClusterJob, jobs: ClusterJobStore, survey: NodeSurvey, nodes: Collection[str]
) -> dict[str, str]:
    """Return for each of `nodes`, except the job's own, why it is not free, or "" if it is. The best come
    first. Drains and the list of spares are left to the scheduler.

    Of the free nodes, those that this job has left come late, since they may be unhealthy. Those of another
    job that waits for its recovery come last.
    """
    own_nodes = set(job.nodes)
    awake = set(survey.awake)
    former_nodes = {tree.node for tree in survey.seen}
    idle = set(survey.idle).intersection(nodes) - own_nodes
    reasons = {
        node: "" if node in idle else survey.why_not_idle(node) for node in nodes if node not in own_nodes
    }
    other_jobs = _jobs_on(idle, jobs, job)
    reasons |= _reserved(idle, jobs, other_jobs)

    nodes_of_others = {node for other in other_jobs for node in other.nodes}
    nodes_of_waiting: set[str] = set()
    for other in other_jobs:
        is_down = other.leaving or not awake.issuperset(other.nodes)
        if is_down and other.should_run is not False:  # it is None in a record of an older release
            nodes_of_waiting.update(other.nodes)

    def drawbacks(node: str) -> tuple[bool, bool, bool]:
        return node in nodes_of_waiting, node in former_nodes, node in nodes_of_others

    return {node: reasons[node] for node in sorted(reasons, key=drawbacks)}


def for_gpus_of(
    job: ClusterJob, candidates: dict[str, str], cluster: Cluster, settings: Settings
) -> dict[str, str]:
    """Adjust the result of :func:`spare_candidates` for a GPU job. A node is not free unless its stored
    result of `gpu-check` suits the job. Nodes outside the job's NVLink domains come last.
    """
    if not choice.uses_gpus(job.labels):
        return candidates
    free = [node for node, why in candidates.items() if not why]
    reasons = candidates | gpu_nodes.lacking_verdict(
        choice.checked_abilities(job.labels), cluster, free, settings
    )
    outside = gpu_nodes.outside_domains(cluster, free, [node for node in job.nodes if node in cluster.nodes])
    return {node: reasons[node] for node in sorted(reasons, key=lambda node: node in outside)}


def require_no_other_job(job: str, cluster: Cluster, nodes: Collection[str]) -> None:
    """Apply --if-idle to the nodes of waiting containers, which may run other trees of the same job.

    :raises NoSpareError: one of them runs another job.
    """
    answers = answers_of(describe_nodes(job, cluster.only(nodes), nodes))
    busy = [node for node, facts in answers.items() if set(facts.running_jobs) - {job}]
    if busy:
        raise NoSpareError(job=job, evidence=reasons_by_node(dict.fromkeys(busy, "runs another job")))


def _jobs_on(nodes: set[str], jobs: ClusterJobStore, besides: ClusterJob) -> list[ClusterJob]:
    """Return the other jobs whose records name any of these nodes, unless they are known to have ended."""
    return [job for job in jobs.active() if job.id != besides.id and nodes.intersection(job.nodes)]


def _reserved(nodes: set[str], jobs: ClusterJobStore, others: Sequence[ClusterJob]) -> dict[str, str]:
    """Return those of the nodes that a running command is about to use for one of `others`, and why."""
    reasons = {}
    for job in others:
        if jobs.is_changing(job.id):
            for node in nodes.intersection(job.nodes):
                reasons[node] = f"is reserved for job {job.id}, which is being started or recovered"
    return reasons


class NodeReplacement:
    """Gets spare nodes for a job from its scheduler, keeps other commands off them, and afterwards gives back
    the nodes that the job does not use.

    :param notes: collects the scheduler's errors from giving them back. They are not raised, since the job no
        longer depends on those nodes.
    :param plan_only: only say which nodes would be used; hold, acquire and give back nothing.
    :param if_idle: named nodes must be idle too. Otherwise the user may put several jobs on one.
    """

    def __init__(
        self,
        job: ClusterJob,
        jobs: ClusterJobStore,
        cluster: Cluster,
        settings: Settings,
        notes: list[str],
        *,
        plan_only: bool = False,
        if_idle: bool = False,
    ) -> None:
        self._job = job
        self._jobs = jobs
        self._cluster = cluster
        self._notes = notes
        self._plan_only = plan_only
        self._if_idle = if_idle
        self._settings = settings
        self._members = Membership.of(settings)
        self._scheduler = scheduler_of(job, settings)
        self._holds: list[Hold] = []
        self._granted: dict[str, None] = {}
        """The nodes that the scheduler has granted, also those that then turned out to be taken."""

    def to_replace(
        self, broken: Sequence[str], named: Sequence[str], survey: NodeSurvey
    ) -> tuple[list[str], list[str]]:
        """Return two lists: the job's nodes that are unreachable or declared broken, and the usable ones of
        the spares that the user has `named`, best first.

        Spares that are idle and not drained are preferred. A node that answers again is not replaced, unless
        it is declared broken.
        """
        job = self._job
        awake = survey.awake
        dead = [node for node in dict.fromkeys(job.nodes) if node not in awake or node in broken]
        usable = [node for node in named if node in awake and node not in job.nodes]
        if named and len(usable) < len(dead):
            unfit = {
                node: "is a node of the job" if node in awake else survey.why_not_idle(node)
                for node in named
                if node not in usable
            }
            raise self._too_few_named(dead, unfit)
        drained = []
        if len(usable) > len(dead):
            with dropping(CwError):  # the drains only affect the order of the spares
                drained = [node for node, state in self._scheduler.states(usable).items() if state.draining]
        return dead, sorted(usable, key=lambda node: (node in drained, node not in survey.idle))

    @contextmanager
    def acquire(
        self, old: Sequence[str], named: Sequence[str], survey: NodeSurvey, drain: str | None
    ) -> Iterator[dict[str, str]]:
        """Get a spare for each node in `old`, and yield the mapping from old node to spare. On exit, give
        back to the scheduler those of the old and spare nodes that the job does not run on.

        :param named: the spares to take, in this order, or empty to let the scheduler choose.
        :param drain: if given, the nodes that the job has left are drained, with this text as the reason.
        :raises CwError: there are too few spares.
        """
        with ExitStack() as held:
            failed = True
            try:
                spares = []
                if old:
                    spares = self._choose_and_hold(old, named, survey, held)
                uses_named_spares = named and spares
                if uses_named_spares and not self._plan_only:
                    self._scheduler.claim(spares)
                    self._granted |= dict.fromkeys(spares)
                yield dict(zip(old, spares, strict=True))
                failed = False
            finally:
                if not self._plan_only:
                    self._release(old, drain, failed=failed)

    @contextmanager
    def hold_named(self, old: Sequence[str], named: Sequence[str]) -> Iterator[None]:
        """Keep other commands off the nodes that the user has named, without asking the scheduler.

        :raises NoSpareError: another command holds one.
        """
        with ExitStack() as held:
            must_be_idle = named if self._if_idle else ()
            unfit = self._try_to_hold(named, must_be_idle, held)
            if unfit:
                raise self._too_few_named(old, unfit)
            self._members.warn_of_drained(named)
            yield

    def check_holds(self) -> None:
        """Raise HoldLostError if another command may have got a spare, because we were stopped or cut off."""
        for hold in self._holds:
            hold.check()

    def _choose_and_hold(
        self, old: Sequence[str], named: Sequence[str], survey: NodeSurvey, held: ExitStack
    ) -> list[str]:
        """Choose spares until all of one choice can be held, and leave their holds in `held`."""
        preferred_order: list[str] = []
        if named:
            checked = choice.checked_abilities(self._job.labels)
            unfit = gpu_nodes.lacking_verdict(checked, self._cluster, named, self._settings)
        else:
            candidates = spare_candidates(self._job, self._jobs, survey, self._cluster.nodes)
            reasons = for_gpus_of(self._job, candidates, self._cluster, self._settings)
            preferred_order = list(reasons)
            unfit = {node: why for node, why in reasons.items() if why}
        while True:
            if named:
                spares = self._pick_named(old, named, unfit)
            else:
                spares = self._request_idle(len(old), preferred_order, unfit)
            # A named node that was busy before is shared on purpose.
            must_be_idle = [node for node in spares if self._if_idle or node in survey.idle]
            with ExitStack() as attempt_holds:
                refusals = self._try_to_hold(spares, must_be_idle, attempt_holds)
                if not refusals:
                    held.enter_context(attempt_holds.pop_all())
                    return spares
            unfit |= refusals

    def _pick_named(self, old: Sequence[str], named: Sequence[str], unfit: Mapping[str, str]) -> list[str]:
        usable = [node for node in named if node not in unfit]
        if len(usable) < len(old):
            raise self._too_few_named(old, unfit)
        return usable[: len(old)]

    def _request_idle(self, count: int, nodes: Sequence[str], unfit: Mapping[str, str]) -> list[str]:
        idle = [node for node in nodes if node not in unfit]
        try:
            spares = self._scheduler.spares(count, idle=idle, plan_only=self._plan_only)
        except NoSparesError as error:
            pool = self._members.pool()
            error.evidence[:0] = reasons_by_node(
                {node: unfit.get(node, "") for node in nodes if pool is None or node in pool}
            )
            error.evidence = error.evidence or ["the cluster has no other spare"]
            raise
        self._granted |= dict.fromkeys(spares)
        return spares

    def _too_few_named(self, old: Sequence[str], unfit: Mapping[str, str]) -> NoSpareError:
        needed = f"one spare is needed for each of {nodes_text(old)}"
        return NoSpareError(job=self._job.id, evidence=[needed, *reasons_by_node(unfit)])

    def _try_to_hold(
        self, nodes: Sequence[str], must_be_idle: Sequence[str], holds: ExitStack
    ) -> dict[str, str]:
        """Hold the nodes, and check again those that must be idle. Return the reason for each that is taken.

        All commands hold in the same order and stop at the first refusal, so one of two rivals gets through.

        :raises BusyError: the rival works on the same job.
        """
        store = self._members.store
        ours = _SpareHolder(self._job.id, this_process())
        self._holds = []
        for node in sorted(nodes):
            try:
                if self._plan_only:
                    holder = store.holder(spare_key(node))
                    if holder and _SpareHolder.decode(holder).job != ours.job:
                        return {node: f"is about to get {holder}"}
                else:
                    hold = holds.enter_context(store.hold(spare_key(node), ours.encode()))
                    self._holds.append(hold)
            except BusyError as error:
                rival = _SpareHolder.decode(error.holder)
                if rival.job == ours.job:
                    raise BusyError(job=ours.job, holder=rival.process) from error
                return {node: f"is about to get {error.holder if rival.job else 'another job'}"}
        return self._no_longer_idle(must_be_idle)

    def _no_longer_idle(self, must_be_idle: Sequence[str]) -> dict[str, str]:
        """Ask the records and the nodes again. Return the reason for each of these nodes that is not idle."""
        if not must_be_idle:
            return {}
        # The records first: a job whose command ends after this read is already running when we ask its node.
        nodes_to_check = set(must_be_idle)
        reserved = _reserved(nodes_to_check, self._jobs, _jobs_on(nodes_to_check, self._jobs, self._job))
        new_survey = survey_nodes(self._job.id, self._cluster, must_be_idle)
        return reserved | {
            node: new_survey.why_not_idle(node) for node in must_be_idle if node not in new_survey.idle
        }

    def _release(self, old: Sequence[str], drain: str | None, *, failed: bool) -> None:
        """Give back the spares that the job does not use, and the old nodes that it has left."""
        with self._errors_as_notes():
            job = self._jobs.find(self._job.id) or self._job
            used = [*job.nodes, *undecided_migration_nodes(self._jobs, self._job.id)]
            unused = [node for node in self._granted if node not in used]
            if unused:
                with self._errors_as_notes():
                    # A recovery on another machine may use our spare, and leaves no trace in our records.
                    self._scheduler.release(vacant_nodes(self._job.id, self._cluster.only(unused)))

            if not self._granted:  # without a spare, we have moved the job off no node
                return
            vacated = [node for node in old if node not in used]
            if vacated and failed:
                # If another command has moved the job, its old nodes are not ours to drain. These two calls
                # raise if we have lost our hold on a spare or on the job.
                self.check_holds()
                self._jobs.confirm(self._job.id)
            for node in vacated:
                with self._errors_as_notes():  # the next must still be drained
                    self._scheduler.leave(node, drain)

    @contextmanager
    def _errors_as_notes(self) -> Iterator[None]:
        try:
            yield
        except CwError as error:
            self._notes.append(" ".join([error.message, *error.evidence]))
