"""Judges how the steps of a job talk to each other, and gives up a job whose steps can't be saved together.

TCP between the members of a gang is restored. A unix connection or shared memory between two trees is not,
nor is any link to the batch script or to an unprotected step, which start from the top. Such a job would fail
after its restore, so it is left to run as without us.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import combinations

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.slurm_steps import StepLinks, links_of_steps
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.fleet.reasons import STEPS_TALK
from cw_snapshot.coordinator.policy.jobs.documents import SharedPolicyState
from cw_snapshot.coordinator.policy.jobs.state import read_stats
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import StartAnew
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.rules.view import observed_steps
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_START_SECONDS = 90.0
"""For so long, the connections by which a step's own ranks have met look like calls."""


@dataclass(frozen=True)
class JobLinks:
    steps: Mapping[str, StepLinks]
    """By their numbers."""
    script: StepLinks = field(default_factory=StepLinks)
    """What two looks in a row have found. A script's single request, as for a server's health, is no link."""

    @classmethod
    def ask(cls, cluster: Cluster, job: SqueueJob, numbers: Collection[str]) -> JobLinks:
        """Ask the job's nodes about these steps, unless there is only one."""
        steps = {f"{job.number}.{number}": (job.uid, job.nodes) for number in numbers}
        by_step = links_of_steps(cluster, steps) if len(steps) > 1 else {}
        return cls({name.partition(".")[2]: links for name, links in by_step.items()})

    @cached_property
    def _pairs(self) -> list[tuple[str, str, str]]:
        """The numbers of each two steps that have a link, and what that is; empty for TCP."""
        pairs = []
        for (first, ours), (second, theirs) in combinations({**self.steps, BATCH: self.script}.items(), 2):
            kinds = {ours.local[link] for link in ours.local.keys() & theirs.local.keys()}
            kinds |= set() if ours.connections.isdisjoint(theirs.connections) else {""}
            pairs += [(first, second, kind) for kind in sorted(kinds)]
        return pairs

    def why_apart(self, record: SlurmJobRecord, now: float, *, may_join: bool = False) -> str:
        """Return the evidence that the job can't be resumed, to follow `its`; empty without any.

        :param may_join: there is time for the gangs of `late_joiners`.
        """
        jobs = {number: step for step in record.running for number in step.numbers}
        observed = observed_steps(record)
        for first, second, kind in self._pairs:
            if first not in (*jobs, *observed) and second not in (*jobs, *observed):
                continue
            if first in jobs and second in jobs:
                can_join = may_join and _may_join(record, *_by_age(jobs[first], jobs[second]))
                is_saved_together = jobs[first] is jobs[second] or can_join
            else:
                is_saved_together = first in observed and second in observed
            if kind or not is_saved_together:
                return f"steps {first} and {second} share {kind or 'a TCP connection'}"
        for server, client in () if may_join else self.late_joiners(record, now):
            return f"steps {server.numbers[0]} and {client.numbers[0]} talk, and are not one job yet"
        return self._why_script_is_linked(record, now)

    def _why_script_is_linked(self, record: SlurmJobRecord, now: float) -> str:
        # With one step, its calls can only come from the script's own program.
        is_driven = self.script.programs and len(self.steps) == 1
        if is_driven and any(self._is_server(step, now) for step in record.running):
            return "batch script runs a program beside a step that gets calls"
        return "batch script runs a server that is in use" if self.script.is_called else ""

    def late_joiners(self, record: SlurmJobRecord, now: float) -> list[tuple[ProtectedStep, ProtectedStep]]:
        """Return pairs of steps or gangs that talk, of which the second is to join the first."""
        connected = {frozenset(numbers) for *numbers, _ in self._pairs}
        joiners: dict[str, tuple[ProtectedStep, ProtectedStep]] = {}
        for first, second in (_by_age(*pair) for pair in combinations(record.running, 2)):
            pairs = (frozenset((ours, theirs)) for ours in first.numbers for theirs in second.numbers)
            is_server = any(self._is_server(step, now) for step in (first, second))
            is_server &= not (first.is_refused or second.is_refused)
            if (is_server or not connected.isdisjoint(pairs)) and _may_join(record, first, second):
                joiners.setdefault(second.id, (first, second))
        return [(first, second) for first, second in joiners.values() if first.id not in joiners]

    def _is_server(self, step: ProtectedStep, now: float) -> bool:
        is_called = any(self.steps[number].is_called for number in step.numbers if number in self.steps)
        return is_called and now > step.began + _START_SECONDS

    def enter_into(self, record: SlurmJobRecord) -> None:
        """Note which steps may be servers, for their next start."""
        has_server_apart = len(record.running) > 1 and any(links.listens for links in self.steps.values())
        for step in record.running:
            step.may_miss_peer |= self.script.listens or has_server_apart
            for single in step.members or [step]:
                self.describe(single)

    def describe(self, step: ProtectedStep) -> None:
        links = self.steps.get(step.step)
        if links and links.is_whole:
            step.is_refused = links.is_refused
        # A server that is ending has closed its listener, and will have it again at its next start.
        if links and links.is_whole and links.listens:
            step.listens = True
            step.is_called = links.is_called or any(step.step in numbers for *numbers, _ in self._pairs)


def _by_age(first: ProtectedStep, second: ProtectedStep) -> tuple[ProtectedStep, ProtectedStep]:
    return (first, second) if first.adopted <= second.adopted else (second, first)


def _may_join(record: SlurmJobRecord, first: ProtectedStep, second: ProtectedStep) -> bool:
    """A restored tree can't get another job's id, under which its node keeps its addresses and files."""
    return first is not second and second not in record.resumed_steps.values()


def had_snapshot(documents: SlurmDocuments, jobs: ClusterJobStore, step_id: str) -> bool:
    """Return whether it costs saved work to stop protecting a step. In doubt it does."""
    with dropping(CwError):
        job = jobs.find(step_id)
        is_restored = job is not None and job.restored_from
        return bool(is_restored or read_stats(SharedPolicyState(documents.store), step_id).newest)
    return True


def stop_protecting(
    documents: SlurmDocuments, jobs: ClusterJobStore, record: SlurmJobRecord, evidence: str
) -> None:
    """Give up the running steps of a job that can't be saved together, for the rest of its attempt."""
    saved_ids = {step.id for step in record.running if had_snapshot(documents, jobs, step.id)}

    def edit(stored: SlurmJobRecord) -> None:
        if any(save.state.is_saved for save in stored.saves.values()):  # its tasks wait for our requeue
            return
        # The script's entry outlasts the steps, and keeps later ones from being adopted.
        for number in (BATCH, *(number for step in stored.running for number in step.numbers)):
            stored.reasons[number] = UnprotectedReason(STEPS_TALK, f"its {evidence}")
        for step in stored.running:
            stored.end_step(step.id, "abandoned")
            if step.id in saved_ids:
                step.rule_out(StartAnew(OutcomeCause.UNPROTECTED, f"it was not protected: its {evidence}"))
        if stored.save:
            stored.save = "failed"

    abandoned = {step.id for step in documents.change(record, edit).steps if step.state == "abandoned"}
    for job in filter(None, (jobs.find(step.id) for step in record.running if step.id in abandoned)):
        jobs.mark_stopped(job)
