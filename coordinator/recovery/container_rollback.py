"""The calls that roll back a job in containers. `recover` and waiting standbys both use them.

In a *rollback*, all trees go back to a snapshot, and the surviving containers are used again:

1. `survey` asks the nodes for the job's trees, and for the standbys that wait for one.
2. `plan` requires proof that the silent nodes are dead, and chooses a standby for each lost tree.
3. `end_survivors` *marks* each surviving tree, by storing a `RollbackOrder` on its node, and then kills it.
4. The survivors' standbys stay, and that of tree 0 restores the job, as after any start of its containers.
   `recover` only waits for that (command/standby_waits.py).

Once the marks are set, the standbys finish the rollback even if the caller dies.

For a job with the same-step hook, a *rescue* saves the survivors' newest state before step 3. After step 4,
the job skips forward to that state in a *replay* (docs/internals/same-step.md).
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
from cw_snapshot.coordinator.cluster.versions import refuse_other_versions
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion, RollbackOrder, RollbackQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.recovery.failure_detector import DeathUnprovenError
from cw_snapshot.coordinator.recovery.same_step import (
    SameStepRecovery,
    restore_bytes_of,
)
from cw_snapshot.coordinator.schedulers.host_lists import assume_dead_options, nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.commit import Commit

_MAX_SHOWN = 8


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
    """The nodes that have answered. All others are `silent`, even if they were not asked."""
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
    """By silent node, why Kubernetes gives no proof of its death. None until `with_proofs` has asked."""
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

    def places(self, replacements: Mapping[int, Standby]) -> list[tuple[str, int]]:
        """Return each tree's node after a rollback, and the pid of its standby; 0 if it still runs."""
        assert self.loss is not None
        waiting = {(standby.node, standby.target.key): standby for standby in self.waiting}
        places = {
            tree: (standby.node, standby.target.placeholder.pid) for tree, standby in replacements.items()
        }
        for tree, survivor in self.loss.survivors.items():
            stayed = waiting.get((survivor.node, survivor.standby))
            places.setdefault(tree, (survivor.node, stayed.target.placeholder.pid if stayed else 0))
        return [places[tree] for tree in sorted(places)]

    def file_policy(self) -> FilePolicy:
        """Return the standbys' `--files`. That of tree 0 decides, but only waiting ones are known."""
        first = min(self.waiting, key=lambda standby: standby.tree, default=None)
        return FilePolicy(first.files) if first else FilePolicy.CHECK


@dataclass(frozen=True, slots=True)
class ContainerRollback:
    """The steps of one job's rollback. Containers of other owners are never seen or touched.

    :param trees: the job's --nnodes.
    :param declared: the options of `recover`, such as the nodes that count as dead; None for a standby.
    :param lease: the job's lease, if its end counts as proof of death. The restore must then first have the
        witnesses stop renewing it.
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
        job_record = self.jobs.find(self.job)
        standbys = [Standby.from_json(entry) for answer in answered.values() for entry in answer["waiting"]]
        job = self._job_survey(answered, job_record)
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
            stopped_up_to=_stopped_up_to(job, answered, job_record),
            unused=max((answer["unused"] for answer in answered.values()), default=0),
            rescuing=any(answer["rescuing"] for answer in answered.values()),
        )

    def _lacking_gpu_verdict(
        self, job: JobSurvey, answered: Mapping[str, topics.ContainerTreesAnswer], nodes: set[str]
    ) -> dict[str, str]:
        """Return the nodes that the restore would refuse for lack of a GPU verdict, each with the reason.

        A verdict is a node's stored result of `gpu-check`. The restore itself would miss it only after the
        survivors are dead.
        """
        abilities: dict[str, list[str]] = {}
        for tree in job.trees:
            if tree.has_container:
                abilities |= answered[tree.node]["gpu_abilities"].get(str(tree.tree), {})
        # To give its verdict, a node asks its GPU driver. The polls of a healthy job must not cause that.
        if not (abilities and assess(job).is_down):
            return {}
        new_nodes = nodes - {tree.node for tree in job.trees if tree.has_container}
        return gpu_nodes.lacking_verdict(abilities, self.cluster, sorted(new_nodes), self.settings)

    def _waits_for_job(self, standby: Standby) -> bool:
        return standby.target.owner == self.owner and standby.trees == self.trees

    def _job_survey(
        self, answered: Mapping[str, topics.ContainerTreesAnswer], job_record: ClusterJob | None
    ) -> JobSurvey:
        records = [
            TreeRecord(node, **entry) for node, answer in answered.items() for entry in answer["trees"]
        ]
        # Only a record in a shared store can't be out of date. Without one, any node may run the job.
        hosts_known = job_record is not None and self.jobs.is_current(self.job)
        hosts = nodes_that_may_run(self.jobs, job_record) if hosts_known else self.cluster.nodes
        return JobSurvey(
            JobKind.of_containers(self.owner),
            self.trees,
            trees=[record for record in records if record.owner == self.owner],
            silent={node: SilentNode() for node in hosts if node not in answered},
            hosts_known=hosts_known,
            order=self.declared,
        )

    def plan(self, survey: ContainerSurvey) -> dict[int, Standby]:
        """Return the standby that gets each lost tree.

        :raises DeathUnprovenError, SurvivorsCannotStayError, NoReplacementContainerError: the job can't be
            rolled back, or not yet.
        """
        loss = survey.loss
        if loss is None:
            raise SurvivorsCannotStayError(
                job=self.job, evidence=["no container is left that has run the job"]
            )
        self.require_proof(survey)

        faults = [f"rank {tree.tree} has exited with {tree.exit_code} on {tree.node}" for tree in loss.ended]
        for rank, survivor in loss.survivors.items():
            if survivor.trees != self.trees:
                option = f"--nnodes {survivor.trees}" if survivor.standby else "no --stay"
                faults.append(f"rank {rank} on {survivor.node} has {option}")
        if faults:
            raise SurvivorsCannotStayError(job=self.job, evidence=faults[:_MAX_SHOWN])
        replacements = choose_replacements(loss, survey.waiting)
        unreplaced_ranks = [str(tree) for tree in loss.lost if tree not in replacements]
        if unreplaced_ranks:
            misfits = _why_standbys_do_not_fit(survey, _slurm_job(loss))
            raise NoReplacementContainerError(
                job=self.job, ranks=", ".join(unreplaced_ranks[:_MAX_SHOWN]), evidence=misfits[:_MAX_SHOWN]
            )
        return replacements

    def with_proofs(self, survey: ContainerSurvey) -> ContainerSurvey:
        """Return the survey with the proofs of death for its silent nodes: a node is known to be switched
        off, its lease has run out, or Kubernetes has given it up.
        """
        has_gathered_proofs = survey.doubts is not None
        if has_gathered_proofs:
            return survey
        off = marked_off(self.settings, survey.job.silent)
        silent = {
            node: SilentNode(
                marked_off=node in off,
                lease_over=bool(self.lease and self.lease.has_run_out_on(node, self.cluster)),
            )
            for node in survey.job.silent
        }
        job_with_proofs, doubts = ask_kubernetes(
            replace(survey.job, silent=silent), self.settings, survey.awake
        )
        return replace(survey, job=job_with_proofs, doubts=doubts)

    def require_proof(self, survey: ContainerSurvey) -> None:
        refuse_other_versions({node: survey.errors.get(node) for node in assess(survey.job).suspects})
        survey = self.with_proofs(survey)
        unproven = assess(survey.job).unproven
        if unproven:
            evidence = [survey.errors[node].message for node in unproven if node in survey.errors]
            evidence += [f"{node}: {doubt}" for node, doubt in (survey.doubts or {}).items()]
            raise DeathUnprovenError(
                job=self.job,
                nodes=nodes_text(unproven),
                options=assume_dead_options(unproven),
                evidence=evidence[:_MAX_SHOWN],
            )

    def is_restoring(self, survey: ContainerSurvey) -> bool:
        """Return whether a restore of the job may be running. A node that fails to answer counts as yes."""
        answers = describe_nodes(self.job, self.cluster.only(survey.awake), survey.awake).values()
        return any(isinstance(facts, CwError) or facts.restores for facts in answers)

    def mark_survivors(self, survey: ContainerSurvey, no_replay: str = "") -> None:
        """Mark the job's trees for a rollback. A waiting standby that sees the marks ends them.

        :param no_replay: why a job with the same-step hook gets no replay; empty if nothing prevents it.
        """
        order = RollbackOrder()
        trees_by_node = defaultdict[str, list[tuple[int, int]]](list)
        if survey.loss and survey.loss.order:
            order |= survey.loss.order
        order["no_replay"] = order.get("no_replay") or no_replay
        for tree_record in survey.seen:
            if tree_record.has_container:
                trees_by_node[tree_record.node].append((tree_record.tree, tree_record.own_incarnation))
        with self.cluster.connect(list(trees_by_node)) as clients:
            questions = {
                node: (clients[node], RollbackQuestion(job=self.job, incarnations=trees, order=order))
                for node, trees in trees_by_node.items()
            }
            answers_of(ask_each(topics.ROLL_BACK, questions))

    def end_survivors(self, survey: ContainerSurvey, no_replay: str = "") -> None:
        """Mark the job's trees for a rollback, and kill them. No tree is killed before all are marked."""
        self.mark_survivors(survey, no_replay)
        running = [tree for tree in survey.seen if tree.runs]
        with self.cluster.connect(list({tree.node for tree in running})) as clients:
            kill_calls = {
                (tree.node, tree.tree): clients[tree.node].end_call(
                    self.job, tree.tree, timedelta(), tree.own_incarnation
                )
                for tree in running
            }
            answers_of(ask_all(kill_calls))

    def rescue_survivors(self, survey: ContainerSurvey, commit: Commit) -> str:
        """Rescue the trees that still run. Return why there can be no replay, or "" if there can."""
        recovery = SameStepRecovery(self.job, self.cluster, survey.awake)
        survivors = [(tree_record.node, tree_record.tree) for tree_record in survey.seen if tree_record.runs]
        recovery.rescue(survivors, commit.snapshot, restore_bytes_of(commit))
        return recovery.report.reason


def _why_standbys_do_not_fit(survey: ContainerSurvey, slurm_job: str) -> list[str]:
    """Return a line for each standby in another Slurm job, and for each unfit node with a standby."""
    misfits = []
    for standby in survey.waiting:
        other_job = standby.other_slurm_job(slurm_job)
        if other_job:
            misfits.append(
                f"rank {standby.tree} on {standby.node} waits in Slurm job {other_job}; "
                f"the job runs in {slurm_job}"
            )
    misfits += [f"a container waits on {node}, which {why}" for node, why in survey.unfit.items()]
    return misfits


def _stopped_up_to(
    job: JobSurvey, answered: Mapping[str, topics.ContainerTreesAnswer], job_record: ClusterJob | None
) -> int:
    """Return the newest incarnation that a user has stopped; -1 if none."""
    # A tree without a container may be of an earlier run, whose incarnations have other numbers.
    stopped_incarnations = [
        tree.incarnation
        for tree in job.trees
        if tree.has_container and tree.tree in answered[tree.node]["stopped"]
    ]
    stopped_in_record = job_record.incarnation if job_record and job_record.stop_asked else -1
    return max([*stopped_incarnations, stopped_in_record])


def _slurm_job(loss: JobAssessment) -> str:
    """Return the Slurm job that the survivors run in; empty if there is none."""
    return min((tree.slurm_job for tree in loss.survivors.values() if tree.slurm_job), default="")


def choose_replacements(loss: JobAssessment, waiting: Sequence[Standby]) -> dict[int, Standby]:
    """Return a standby for as many of the lost trees as have one: that of its rank, or else a spare. All who
    see the same standbys choose the same.
    """
    broken_nodes = (loss.order or {}).get("broken", ())
    named_spares = (loss.order or {}).get("spares", ())
    slurm_job = _slurm_job(loss)
    free = [
        standby
        for standby in waiting
        if standby.node not in broken_nodes and not standby.other_slurm_job(slurm_job)
    ]
    free.sort(key=lambda standby: (standby.tree, standby.node, standby.target.key))
    by_rank = {standby.tree: standby for standby in reversed(free)}  # the first of each rank wins
    spares = [standby for standby in free if standby.spare]
    unused_spares = (spare for spare in spares if not named_spares or spare.node in named_spares)

    replacements = {}
    for tree in loss.lost:
        replacement = by_rank.get(tree) or next(unused_spares, None)
        if replacement:
            replacements[tree] = replacement
    return replacements
