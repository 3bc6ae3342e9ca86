"""Warn before dead witnesses end healthy jobs, and explain it when they have (docs/internals/leases.md)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from cw_snapshot._text import first_names
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.jobs import describe_nodes_patiently
from cw_snapshot.coordinator.protocol.lease_rules import majority
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError

_NAMED_JOBS = 5


@dataclass(frozen=True, slots=True)
class WitnessHealth:
    """The witnesses of a lease, and those among them that do not answer."""

    witnesses: tuple[str, ...]
    silent: tuple[str, ...]

    @classmethod
    def of(cls, witnesses: Sequence[str], awake: Collection[str]) -> WitnessHealth:
        return cls(tuple(witnesses), tuple(node for node in witnesses if node not in awake))

    @property
    def margin(self) -> int:
        """How many more witnesses may die without ending the lease; negative if it is ending already."""
        return len(self.witnesses) - len(self.silent) - majority(self.witnesses)

    def __str__(self) -> str:
        verb = "does" if len(self.silent) == 1 else "do"
        return f"{', '.join(self.silent)} of the witnesses {', '.join(self.witnesses)} {verb} not answer"

    def warning(self, jobs: Sequence[str]) -> str:
        """Return what these jobs are in danger of and what to do, or "" if another witness may die."""
        if self.margin > 0 or not self.silent:
            return ""
        named = f"{'job' if len(jobs) == 1 else 'jobs'} {first_names(jobs, _NAMED_JOBS)}"
        fix = f"Bring back the agent on {' or '.join(self.silent)}"
        if self.margin < 0:
            return (
                f"{self}: the lease of {named} is not renewed. "
                f"A job is killed when its lease runs out. {fix} at once."
            )
        return (
            f"{self}: one more dead witness ends {named}, even if all ranks are healthy. {fix}, "
            "and restart no other "
            "witness until then. If the silent witnesses are gone for good, "
            "`take --stop` and `restore` give a job new "
            "witnesses. Without a cluster store, "
            "first name the new witnesses in the cluster file's `witnesses`."
        )


def witnesses_of(job: ClusterJob, cluster: Cluster) -> tuple[str, ...]:
    """Return the witnesses of a job's lease; none if it has no lease."""
    return tuple(job.witnesses or cluster.witnesses) if job.lease else ()


def answering(nodes: Iterable[str], cluster: Cluster) -> set[str]:
    """Return those of these nodes whose agents answer."""
    answers, _ = describe_nodes_patiently("", cluster.only(nodes))
    return {node for node, answer in answers.items() if not isinstance(answer, CwError)}


def witness_warnings(
    jobs: Iterable[ClusterJob], cluster: Cluster, awake: Collection[str] | None = None
) -> list[str]:
    """Return a warning for each group of these running jobs that one more dead witness would end.

    :param awake: the nodes that answer. If None, the witnesses are asked.
    """
    groups: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for job in jobs:
        if witnesses := witnesses_of(job, cluster):
            groups[witnesses].append(job.id)
    if awake is None:
        awake = answering({node for group in groups for node in group}, cluster) if groups else ()
    found = (WitnessHealth.of(group, awake).warning(ids) for group, ids in groups.items())
    return [line for line in found if line]
