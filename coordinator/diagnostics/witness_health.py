"""Warn before dead witnesses end healthy jobs, and explain it when they have (docs/internals/leases.md).

A job with a lease is killed unless a majority of its witnesses, which are agents, keep renewing the lease.
A witness counts only if it does so. That its agent answers is not enough.

Each tree's guard asks the witnesses for renewals. `answers` below has an entry for each witness that has
answered us: its leases by job id.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from cw_snapshot._text import first_names
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.witness_renewals import Renewals, ask_renewals
from cw_snapshot.coordinator.protocol.lease_rules import majority
from cw_snapshot.coordinator.protocol.messages.topics import RenewalsJson
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

_NAMED_JOBS = 5
_LONGEST_LAG = 10.0
"""A witness counts as renewing if its last renewal is at most so many seconds older than any other's. The
limit is half the lease's term if that is less. A guard asks at least five times in that span.
"""


@dataclass(frozen=True, slots=True)
class WitnessHealth:
    """The witnesses of a lease, and those among them that do not renew it, by cause."""

    witnesses: tuple[str, ...]
    silent: tuple[str, ...]
    without_lease: tuple[str, ...] = ()
    """These answer, but were away when the lease began."""
    not_reached: tuple[str, ...] = ()
    """These have the lease, but don't renew it for a tree that other witnesses hear from."""

    @classmethod
    def of(cls, witnesses: Sequence[str], awake: Collection[str]) -> WitnessHealth:
        """Return the health at best: if all witnesses that answer renew the lease."""
        return cls(tuple(witnesses), tuple(node for node in witnesses if node not in awake))

    @property
    def failing(self) -> tuple[str, ...]:
        return *self.silent, *self.without_lease, *self.not_reached

    @property
    def margin(self) -> int:
        """How many more witnesses may die without ending the lease; negative if it is ending already."""
        return len(self.witnesses) - len(self.failing) - majority(self.witnesses)

    def __str__(self) -> str:
        causes = (
            (self.silent, "answer"),
            (self.without_lease, "have the lease"),
            (self.not_reached, "renew the lease of every tree"),
        )
        parts: list[str] = []
        for nodes, what in causes:
            if nodes:
                among = "" if parts else f" of the witnesses {', '.join(self.witnesses)}"
                parts.append(f"{', '.join(nodes)}{among} {'does' if len(nodes) == 1 else 'do'} not {what}")
        return ", and ".join(parts)

    @property
    def is_critical(self) -> bool:
        """Whether one more dead witness would end the lease, or it is ending."""
        return self.margin <= 0 and bool(self.failing)

    def danger(self, jobs: Sequence[str]) -> str:
        """Return what threatens these jobs, if :attr:`is_critical`."""
        jobs_text = f"{'job' if len(jobs) == 1 else 'jobs'} {first_names(jobs, _NAMED_JOBS)}"
        if self.margin < 0:
            return f"{self}: the lease of {jobs_text} is not renewed. A job is killed when its lease runs out"
        return f"{self}: one more dead witness ends {jobs_text}, even if all ranks are healthy"

    def _repairs(self) -> Iterator[str]:
        if self.silent:
            yield f"bring back the agent on {' or '.join(self.silent)}"
        if self.without_lease:
            yield f"send the lease to {' and '.join(self.without_lease)} with `cw-snapshot doctor --fix`"
        if self.not_reached:
            yield f"let UDP pass from the job's nodes to the agent's port on {' and '.join(self.not_reached)}"

    @property
    def fix(self) -> str:
        repairs = ", or ".join(self._repairs())
        repairs = repairs[:1].upper() + repairs[1:]
        if self.margin < 0:
            return f"{repairs} at once."
        fix = f"{repairs}, and restart no other witness until then."
        if self.silent:
            fix += (
                " If the silent witnesses are gone for good, `take --stop` and `restore` give a job new "
                "witnesses. Without a cluster store, first name the new witnesses in the cluster file's "
                "`witnesses`."
            )
        return fix

    def warning(self, jobs: Sequence[str]) -> str:
        """Return what these jobs are in danger of and what to do, or "" if another witness may die."""
        return f"{self.danger(jobs)}. {self.fix}" if self.is_critical else ""


def witnesses_of(job: ClusterJob, cluster: Cluster) -> tuple[str, ...]:
    """Return the witnesses of a job's lease; none if it has no lease."""
    return tuple(job.witnesses or cluster.witnesses) if job.lease else ()


def _own_leases(job: ClusterJob, answers: Mapping[str, Renewals]) -> dict[str, RenewalsJson]:
    """Return the lease of the job's current incarnation as each witness has it. Some may lack it."""
    leases = {node: renewals.get(job.id) for node, renewals in answers.items()}
    return {
        node: lease
        for node, lease in leases.items()
        if lease and (lease["incarnation"], lease["started"]) == (job.incarnation, job.started)
    }


def _actual_witnesses(job: ClusterJob, cluster: Cluster, answers: Mapping[str, Renewals]) -> list[str]:
    """Return the witnesses that the lease itself names. The cluster file may have changed since."""
    leases = list(_own_leases(job, answers).values())
    if leases:
        return leases[0]["witnesses"]
    return list(witnesses_of(job, cluster))


def judge(job: ClusterJob, witnesses: Sequence[str], answers: Mapping[str, Renewals]) -> WitnessHealth:
    """Return the health of a job's witnesses, for the tree that the fewest of them renew. Pure.

    A tree that no witness hears from has ended, has not begun, or is on a dead node. It shows nothing about
    the witnesses.

    :param answers: see :func:`ask_renewals`.
    """
    at_best = WitnessHealth.of(witnesses, answers)
    leases = _own_leases(job, answers)
    # By witness and tree: the seconds since the last renewal.
    silences = {node: leases[node]["silence"] for node in witnesses if node in leases}
    lag = min(job.lease / 2, _LONGEST_LAG)

    lagging_by_tree: list[tuple[str, ...]] = []
    for tree in dict.fromkeys(tree for silence in silences.values() for tree in silence):
        tree_silences = {node: silence[tree] for node, silence in silences.items() if tree in silence}
        shortest = min(tree_silences.values())
        if shortest > lag:  # no witness hears from this tree
            continue
        renewing = {node for node, seconds in tree_silences.items() if seconds <= shortest + lag}
        lagging_by_tree.append(tuple(node for node in silences if node not in renewing))
    if not lagging_by_tree:
        return at_best

    without_lease = tuple(node for node in witnesses if node in answers and node not in leases)
    return WitnessHealth(at_best.witnesses, at_best.silent, without_lease, max(lagging_by_tree, key=len))


def check_witnesses(jobs: Iterable[ClusterJob], cluster: Cluster) -> dict[str, WitnessHealth]:
    """Return the health of the witnesses for each of these jobs that has a lease. Each witness is asked once,
    however many jobs it has.
    """
    leased = [job for job in jobs if job.lease]
    names = [job.id for job in leased]
    expected = {node for job in leased for node in witnesses_of(job, cluster)}
    answers = ask_renewals(names, expected, cluster)
    actual = {job.id: _actual_witnesses(job, cluster, answers) for job in leased}
    # The leases may name witnesses that we have not asked yet.
    unasked = set[str]().union(*actual.values()) - expected
    answers |= ask_renewals(names, unasked, cluster)
    return {job.id: judge(job, actual[job.id], answers) for job in leased}


def endangered_jobs(healths: Mapping[str, WitnessHealth]) -> dict[WitnessHealth, list[str]]:
    """Return the jobs that one more dead witness would end, grouped by the cause."""
    groups: dict[WitnessHealth, list[str]] = defaultdict(list)
    for job, health in healths.items():
        if health.is_critical:
            groups[health].append(job)
    return groups


def witness_warnings(jobs: Iterable[ClusterJob], cluster: Cluster) -> list[str]:
    """Return a warning for each group of these running jobs that one more dead witness would end."""
    return [health.warning(ids) for health, ids in endangered_jobs(check_witnesses(jobs, cluster)).items()]
