"""The calls that roll back a job in containers. `recover` and waiting standbys both use them.

They only mark the surviving trees and kill them. The survivors' standbys stay, and that of tree 0 restores
the job, as after any start of its containers. So it does not matter who is killed after the marks are set.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cached_property

from cw_snapshot.coordinator.cluster import gpu_nodes
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all, ask_each
from cw_snapshot.coordinator.cluster.jobs import describe_nodes, nodes_that_may_run
from cw_snapshot.coordinator.cluster.leases import LeaseStatus
from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment, JobSurvey, assess
from cw_snapshot.coordinator.cluster.loss.evidence import ask_kubernetes, marked_off
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind, SilentNode
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import causing_signal, raise_if_interrupted
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages import same_step, topics
from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion, RollbackOrder, RollbackQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.recovery.failure_detector import DeathUnprovenError
from cw_snapshot.coordinator.recovery.same_step import (
    RESCUE_LIMIT,
    SameStepRecovery,
    SameStepReport,
    restore_bytes_of,
)
from cw_snapshot.coordinator.schedulers.host_lists import assume_dead_options, nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.storage.format.commit import Commit

_SHOWN = 8


class SurvivorsCannotStayError(CwError):
    """Job {job} runs in containers that can't be reused for a restore. Nothing was changed.

    Fix: end all the job's containers and start them again; they resume the newest snapshot. To let future
    recoveries reuse the surviving containers, start each container with `cw-standby --stay`
    (docs/guides/containers.md).
    """

    code = "containers-cannot-stay"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


class NoReplacementContainerError(CwError):
    """Job {job} has lost the container of rank {ranks}, and no other container waits to replace it. Nothing
    was changed.

    Fix: start a container with `cw-standby --stay` and the job's --nnodes. Set --node-rank to the lost
    container's rank, or to --nnodes or higher to make a spare (docs/guides/containers.md). If you ran
    `recover` with --assume-dead or --broken, repeat that command afterwards.
    """

    code = "no-replacement-container"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


class RollbackFailedError(CwError):
    """The recovery ended the surviving ranks of job {job}, but the job's containers did not restore the job
    afterwards.

    Fix: look for the cause in the log of rank 0's container, on {node}. If the containers have exited, start
    them again.
    """

    code = "rollback-failed"
    exit_code = ExitCode.ABORTED


@dataclass(frozen=True)
class ContainerSurvey:
    """What the nodes say of one owner's job in containers."""

    job: JobSurvey
    waiting: list[Standby]
    awake: list[str]
    silent: list[str]
    errors: dict[str, CwError]
    migrating: bool
    stopped_up_to: int
    """The incarnation that a user has stopped; -1 if none."""
    unused: int
    """An incarnation number above those of the job's records on the nodes that have answered."""
    rescuing: bool = False
    """Whether a standby is rescuing the survivors."""
    doubts: Mapping[str, str] | None = None
    """Why Kubernetes has not given up silent nodes. None until the proofs have been gathered."""
    unfit: Mapping[str, str] = field(default_factory=dict)
    """The nodes whose standbys are left out of `waiting`, with the reason."""

    @property
    def seen(self) -> Sequence[TreeRecord]:
        return self.job.trees

    @cached_property
    def loss(self) -> JobAssessment | None:
        """The job's state; None if no container with a tree is left."""
        return assess(self.job) if any(tree.has_container for tree in self.seen) else None

    @property
    def stopped(self) -> bool:
        return self.loss is not None and self.stopped_up_to >= self.loss.incarnation


@dataclass(frozen=True, slots=True)
class ContainerRollback:
    """The steps of one job's rollback. Containers of other owners are never seen or touched.

    :param trees: the job's --nnodes.
    :param declared: what the user of `recover` says.
    :param lease: the job's lease, if its end counts as proof of death. The restore must fence it first.
    """

    job: str
    owner: str
    trees: int
    settings: Settings
    jobs: ClusterJobStore
    cluster: Cluster
    declared: RollbackOrder | None = None
    lease: LeaseStatus | None = None

    def survey(self, without: Sequence[str] = ()) -> ContainerSurvey:
        """Ask all nodes but those that are known to be off, and those in `without`."""
        skipped = {*without, *marked_off(self.settings, self.cluster.nodes)}
        with self.cluster.connect([node for node in self.cluster.nodes if node not in skipped]) as clients:
            questions = {node: (client, JobQuestion(job=self.job)) for node, client in clients.items()}
            answers = ask_each(topics.CONTAINERS, questions, deadlines.SILENCE, only_reads=True)
        answered = {node: answer for node, answer in answers.items() if not isinstance(answer, CwError)}
        known = self.jobs.find(self.job)
        standbys = [Standby.from_json(entry) for answer in answered.values() for entry in answer["waiting"]]
        job = self._job_survey(answered, known)
        waiting = list(filter(self._waits_for_job, standbys))
        unfit = self._lacking_gpu_verdict(job, answered, {standby.node for standby in waiting})
        return ContainerSurvey(
            job=job,
            waiting=[standby for standby in waiting if standby.node not in unfit],
            unfit=unfit,
            awake=list(answered),
            silent=[node for node in self.cluster.nodes if node not in answered],
            errors={node: answer for node, answer in answers.items() if isinstance(answer, CwError)},
            migrating=any(answer["migrating"] for answer in answered.values()),
            stopped_up_to=_stopped_up_to(job, answered, known),
            unused=max((answer["unused"] for answer in answered.values()), default=0),
            rescuing=any(answer.get("rescuing") for answer in answered.values()),
        )

    def _lacking_gpu_verdict(
        self, job: JobSurvey, answered: Mapping[str, topics.ContainerTreesAnswer], nodes: set[str]
    ) -> dict[str, str]:
        """Return why the restore would refuse some of these nodes. By then the survivors would be dead."""
        checked: dict[str, list[str]] = {}
        for tree in job.trees:
            if tree.has_container:
                checked |= answered[tree.node].get("gpu_abilities", {}).get(str(tree.tree), {})
        # Nodes ask their drivers for that, which the polls of a healthy job must not make them do.
        if not (checked and assess(job).is_down):
            return {}
        new = nodes - {tree.node for tree in job.trees if tree.has_container}
        return gpu_nodes.lacking_verdict(checked, self.cluster, sorted(new), self.settings)

    def _waits_for_job(self, standby: Standby) -> bool:
        return standby.target.owner == self.owner and standby.trees == self.trees

    def _job_survey(
        self, answered: Mapping[str, topics.ContainerTreesAnswer], known: ClusterJob | None
    ) -> JobSurvey:
        records = [
            TreeRecord(node, **entry) for node, answer in answered.items() for entry in answer["trees"]
        ]
        # Only a record in a shared store can't be out of date. Without one, any node may run the job.
        hosts_known = known is not None and self.jobs.shared and not self.jobs.outage(self.job)
        hosts = nodes_that_may_run(self.jobs, known) if hosts_known else self.cluster.nodes
        return JobSurvey(
            JobKind.of_containers(self.owner),
            self.trees,
            trees=[record for record in records if record.owner == self.owner],
            silent={node: SilentNode() for node in hosts if node not in answered},
            hosts_known=hosts_known,
            order=self.declared,
        )

    def plan(self, found: ContainerSurvey) -> dict[int, Standby]:
        """Return the standby that gets each lost tree.

        :raises DeathUnprovenError, SurvivorsCannotStayError, NoReplacementContainerError: the job can't be
            rolled back, or not yet.
        """
        loss = found.loss
        if loss is None:
            raise SurvivorsCannotStayError(
                job=self.job, evidence=["no container is left that has run the job"]
            )
        self.require_proof(found)
        faults = [f"rank {one.tree} has exited with {one.exit_code} on {one.node}" for one in loss.ended]
        faults += [
            f"rank {tree} on {one.node} has " + (f"--nnodes {one.trees}" if one.standby else "no --stay")
            for tree, one in loss.survivors.items()
            if one.trees != self.trees
        ]
        if faults:
            raise SurvivorsCannotStayError(job=self.job, evidence=faults[:_SHOWN])
        chosen = choose_replacements(loss, found.waiting)
        lacking = [str(tree) for tree in loss.lost if tree not in chosen]
        if lacking:
            slurm_job = _slurm_job(loss)
            foreign = [
                f"rank {one.tree} on {one.node} waits in Slurm job {other}; the job runs in {slurm_job}"
                for one in found.waiting
                if (other := one.other_slurm_job(slurm_job))
            ]
            foreign += [f"a container waits on {node}, which {why}" for node, why in found.unfit.items()]
            raise NoReplacementContainerError(
                job=self.job, ranks=", ".join(lacking[:_SHOWN]), evidence=foreign[:_SHOWN]
            )
        return chosen

    def with_proofs(self, survey: ContainerSurvey) -> ContainerSurvey:
        """Return the survey with what the marks, the lease and Kubernetes say of its silent nodes."""
        if survey.doubts is not None:
            return survey
        off = marked_off(self.settings, survey.job.silent)
        silent = {
            node: SilentNode(
                marked_off=node in off,
                lease_over=bool(self.lease and self.lease.has_run_out_on(node, self.cluster)),
            )
            for node in survey.job.silent
        }
        proven, doubts = ask_kubernetes(replace(survey.job, silent=silent), self.settings, survey.awake)
        return replace(survey, job=proven, doubts=doubts)

    def require_proof(self, survey: ContainerSurvey) -> None:
        survey = self.with_proofs(survey)
        unproven = assess(survey.job).unproven
        if unproven:
            evidence = [survey.errors[node].message for node in unproven if node in survey.errors]
            evidence += [f"{node}: {doubt}" for node, doubt in (survey.doubts or {}).items()]
            raise DeathUnprovenError(
                job=self.job,
                nodes=nodes_text(unproven),
                options=assume_dead_options(unproven),
                evidence=evidence[:_SHOWN],
            )

    def is_restoring(self, found: ContainerSurvey) -> bool:
        answers = describe_nodes(self.job, self.cluster.only(found.awake), found.awake).values()
        return any(isinstance(facts, CwError) or facts.restores for facts in answers)

    def mark_survivors(self, found: ContainerSurvey, no_replay: str = "") -> None:
        """Mark the job's trees for a rollback. A waiting standby that sees the marks ends them."""
        order = RollbackOrder()
        marked = defaultdict[str, list[tuple[int, int]]](list)
        order |= (found.loss and found.loss.order) or {}
        order["no_replay"] = order.get("no_replay") or no_replay
        for one in found.seen:
            if one.has_container:
                marked[one.node].append((one.tree, one.own_incarnation))
        with self.cluster.connect(list(marked)) as clients:
            questions = {
                node: (clients[node], RollbackQuestion(job=self.job, incarnations=trees, order=order))
                for node, trees in marked.items()
            }
            answers_of(ask_each(topics.ROLL_BACK, questions))

    def end_survivors(self, found: ContainerSurvey, no_replay: str = "") -> None:
        """Mark the job's trees for a rollback, and kill them. No tree is killed before all are marked."""
        self.mark_survivors(found, no_replay)
        with self.cluster.connect(list({one.node for one in found.seen if one.runs})) as clients:
            ends = {
                (one.node, one.tree): clients[one.node].end_call(
                    self.job, one.tree, timedelta(), one.own_incarnation
                )
                for one in found.seen
                if one.runs
            }
            answers_of(ask_all(ends))

    def rescue_survivors(self, found: ContainerSurvey, commit: Commit) -> str:
        """Rescue the trees that still run. Return why the recovery will be a rollback, or ""."""
        recovery = SameStepRecovery(self.job, self.cluster, found.awake)
        survivors = [(one.node, one.tree) for one in found.seen if one.runs]
        recovery.rescue(survivors, commit.snapshot, restore_bytes_of(commit))
        return recovery.report.reason

    def leave_rescue_to_standby(self, before: ContainerSurvey) -> ContainerSurvey | None:
        """Mark the survivors, and wait for a standby to rescue and end them. Return None once one has, or a
        new survey if no standby is at it.

        A standby may have begun already. Of two parties that rescue, one ends them too early for the other.

        :raises CwError: as :meth:`plan`, if the job can't be rolled back any more. The survivors still run.
        """
        assert before.loss is not None
        self.mark_survivors(before)
        hosts = {one.node for one in before.seen if one.runs}
        patience = deadlines.rescue_begin_seconds(len(self.cluster.nodes))
        begun = active = runtime.monotonic()
        while True:
            found = self.survey(without=before.silent)
            running = [one.incarnation for one in found.seen if one.runs]
            if max(running, default=0) > before.loss.incarnation or not (running or hosts - {*found.awake}):
                return None
            if found.rescuing and runtime.monotonic() - begun < RESCUE_LIMIT.total_seconds():
                active = runtime.monotonic()
            elif runtime.monotonic() - active > patience:
                break
            raise_if_interrupted()
            runtime.sleep(deadlines.survey_poll_seconds(len(self.cluster.nodes)))
        try:
            self.plan(found)
        except CwError as error:
            error.evidence.append("the surviving ranks are marked for a rollback, but were not ended")
            raise
        return found

    def await_restore(
        self, before: ContainerSurvey, first_node: str, ended: int | None = None
    ) -> list[TreeRecord]:
        """Wait until the job's containers have restored it, and return its new trees in order.

        :param ended: the incarnation that was ended, if not that of `before`.
        :raises RollbackFailedError: a container has given up, or no restore has been seen for too long.
        """
        assert before.loss is not None
        ended = before.loss.incarnation if ended is None else ended
        deadline = runtime.monotonic() + deadlines.ROLLBACK.total_seconds()
        skipped = before.silent
        while runtime.monotonic() < deadline:
            found = self.survey(without=skipped)
            new = {one.tree: one for one in found.seen if one.incarnation > ended}
            if self.is_restoring(found):
                deadline = runtime.monotonic() + deadlines.ROLLBACK.total_seconds()
            elif len(new) == self.trees and found.seen == self.survey(without=skipped).seen:
                return [new[tree] for tree in range(self.trees)]
            elif skipped and len(new) < self.trees and any(tree.runs for tree in new.values()):
                skipped = []  # a silent node may have returned, and its container have got the missing tree
            elif found.loss is None and not found.errors:  # a node that is silent may still have a container
                break
            runtime.sleep(deadlines.survey_poll_seconds(len(self.cluster.nodes)))
        raise RollbackFailedError(job=self.job, node=first_node)

    def await_replay(
        self, before: ContainerSurvey, trees: list[TreeRecord]
    ) -> tuple[list[TreeRecord], SameStepReport]:
        """Wait for the outcome of the replay that tree 0's standby leads. Return it with the job's trees,
        which are new ones if the replay has ended in another rollback.

        :raises CwError: tree 0's node has not answered for too long.
        """
        heard = runtime.monotonic()
        while True:
            try:
                with self.cluster.connect([node := trees[0].node]) as clients:
                    outcome = clients[node].ask(same_step.OUTCOME, JobQuestion(job=self.job))
                report = outcome["report"] and outcome["report"] | outcome.get("traffic", {})
                heard = runtime.monotonic()
            except CwError as error:
                if causing_signal(error) or runtime.monotonic() - heard > deadlines.ROLLBACK.total_seconds():
                    error.evidence.append(
                        "the job was restored, and the outcome of its same-step replay is not known"
                    )
                    raise
                report = None
            if report is None:
                raise_if_interrupted()
                runtime.sleep(deadlines.RETRY.total_seconds())
                continue
            loss = replace(self, declared=None).survey(without=before.silent).loss
            if loss is None or (loss.incarnation == trees[0].incarnation and loss.order is None):
                return trees, SameStepReport(**report)
            trees = self.await_restore(before, node, ended=trees[0].incarnation)


def _stopped_up_to(
    job: JobSurvey, answered: Mapping[str, topics.ContainerTreesAnswer], known: ClusterJob | None
) -> int:
    # A tree without a container may be of an earlier run, whose incarnations have other numbers.
    marked = [
        tree.incarnation
        for tree in job.trees
        if tree.has_container and tree.tree in answered[tree.node].get("stopped", ())
    ]
    return max([*marked, known.incarnation if known and known.stop_asked else -1])


def _slurm_job(loss: JobAssessment) -> str:
    """Return the Slurm job that the survivors run in; empty if there is none."""
    return min((tree.slurm_job for tree in loss.survivors.values() if tree.slurm_job), default="")


def choose_replacements(loss: JobAssessment, waiting: Sequence[Standby]) -> dict[int, Standby]:
    """Return a standby for as many of the lost trees as have one: that of its rank, or else a spare. All who
    see the same standbys choose the same.
    """
    broken = (loss.order or {}).get("broken", ())
    allowed = (loss.order or {}).get("spares", ())
    slurm_job = _slurm_job(loss)
    free = [
        standby
        for standby in waiting
        if standby.node not in broken and not standby.other_slurm_job(slurm_job)
    ]
    free.sort(key=lambda standby: (standby.tree, standby.node, standby.target.key))
    by_rank = {standby.tree: standby for standby in reversed(free)}
    spares = (standby for standby in free if standby.spare and (not allowed or standby.node in allowed))
    chosen = {tree: by_rank.get(tree) or next(spares, None) for tree in loss.lost}
    return {tree: standby for tree, standby in chosen.items() if standby}
