"""The record that all pods of a Kubernetes job share, if we protect the job without changes to its spec.

A *run* is the set of pods that are saved and resumed together. Admission *wraps* a pod by putting our program
before its command. An agent *adopts* the started pods by recording them as a job. Times are seconds since
1970. See docs/internals/unchanged-pods.md.

Invariant: each start from the beginning that follows an adoption is a new generation, with a job id of its
own. So no pod ever gets a snapshot from before such a start, unless its user asks for that (`ResumeRequest`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Literal

from cw_snapshot.coordinator.protocol.lifecycle.faults import RecoverOptions
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost, SaveStage, SaveState, StopNotice
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import LastEnd, StartAnew
from cw_snapshot.coordinator.records.jobs.ids import shorten_id
from cw_snapshot.coordinator.records.kubernetes.owners import MPI_JOB
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason

UNWRAPPED = "a pod was not wrapped, and has started without us"
LONGEST_TEXT = 600
MOST_PODS = 4096
HEARTBEAT_SECONDS = 10
"""How often the agent renews `restoring_at`."""
_REPORTED_WITHIN = 120
"""The seconds after a run's start or restore in which a living runner has reported on its takes."""

_Eviction = Literal["", "asked", "saving", "unsaved"]
_EVICTIONS: dict[SaveStage, _Eviction] = {SaveStage.ASKED: "asked", SaveStage.UNSAVED: "unsaved"}


@dataclass(frozen=True, slots=True)
class PodRun:
    """The pods that are saved and resumed together. Their *owner* here is the Kubernetes object, such as a
    Job, to which they belong.
    """

    namespace: str
    name: str
    """Has a digest of the owner's uid, so that a new object of the same name is another run."""
    title: str
    """KIND/NAME, as its user knows it."""
    owner_path: str = ""
    """The owner's path in the Kubernetes API."""
    owner_uid: str = ""
    size: int = 1
    selector: str = ""
    """The label selector of its pods."""
    template: str = ""
    """A digest of what the pods execute, which some owners let their users edit."""
    gpus: bool = False
    is_elastic: bool = False
    """Whether its owner may change its size, and its pods may go on training when one of them is lost."""
    programs: str = ""
    """For a LeaderWorkerSet or StatefulSet, the digest that another owner has as `template`, if it is known.
    Its `template` is from its revision, which also changes with an annotation, such as admission's mark.
    """

    @property
    def workload(self) -> str:
        """The title without `part`."""
        return "/".join(self.title.split("/")[:2])

    @property
    def owner_name(self) -> str:
        return self.workload.partition("/")[2]

    @property
    def part(self) -> str:
        """Its index, group or replicated job, if its owner has several runs."""
        return self.title[len(self.workload) + 1 :]

    @property
    def is_mpi_job(self) -> bool:
        """Whether rank 0 is a launcher, and the others are daemons that outlive its failures."""
        return self.title.startswith(f"{MPI_JOB.name}/")

    @property
    def is_download(self) -> bool:
        """Whether it prepares a JobSet's training, which begins once it has completed."""
        return bool(self.part) and "/jobsets/" in self.owner_path


@dataclass(frozen=True, slots=True)
class PodCensus:
    """What a list of a run's pods has shown. It is recorded so that not every rank lists all pods."""

    at: float
    created: int = 0
    """The pods that have neither ended nor been deleted."""
    ready: int = 0
    unwrapped: str = ""
    """A pod, among those counted in `created`, that admission has not wrapped."""
    unwrapped_at: float = 0
    """The latest creation of any pod that was not wrapped."""
    has_finished_rank: bool = False
    evicted_at: float = 0
    """The latest deletion of a pod that still runs."""
    overdue_node: str = ""
    """The node of a deleted pod that still counts as running, although its node is silent."""
    is_migrating: bool = False
    out_of_memory_at: float = 0
    failed_at: float = 0
    """The latest exit with an error of a training container that nobody has evicted."""
    replaced_at: float = 0
    """The latest creation of any pod."""
    oldest_at: float | None = None
    """The earliest creation of the pods that `created` counts."""


@dataclass(frozen=True, slots=True)
class FirstPods:
    """Tells the first pods of an owner from those that replace them."""

    job_start: str
    """The owner's uid and `startTime`. One that is made again or is resumed has new first pods."""
    created_until: float
    """The latest creation of those pods, by the API server's clock."""
    ranks: str = ""
    """For an owner of the training operator, those whose first pod has come, as the bits of a hex number."""


@dataclass(frozen=True, slots=True)
class PodRunEnd:
    """How a run has lost its pods."""

    how: LastEnd
    cause: OutcomeCause
    noticed_at: float
    """0 without a notice."""


@dataclass(frozen=True, slots=True)
class PodFault:
    """Whether a rank's failure is that of a node (`standby/unchanged/on_fault.py`)."""

    since: float
    """That of the generation at the failure. The next restore outdates the verdict."""
    judge: str
    """The `place` of the standby whose agent decides, and replaces the pods."""
    failed_at: float
    nodes: tuple[str, ...] | None = None
    """The faulty nodes, whose pods are replaced. Empty if the failure stands, and None until the verdict."""
    is_guess: bool = False
    """Whether only cordons speak against those nodes, so that its twin may have failed for good."""
    replacing_since: float = 0
    """When `judge` began to replace the pods; 0 before the verdict, and once they are replaced."""


@dataclass(frozen=True, slots=True)
class ResumeRequest:
    """A user's request to go on from a snapshot, by the annotation `cw-snapshot/from`. No pod of a run that
    has one starts the command.
    """

    text: str = ""
    """The annotation's value. The run goes back only when that changes."""
    stage: Literal["", "asked", "granted", "refused"] = ""
    """The leading runner grants it. It is refused when the run would start from the beginning."""
    refusal: StartAnew | None = None
    fix: str = ""


@dataclass(frozen=True, slots=True)
class InheritedWork:
    """The saved work that a generation has got by a `ResumeRequest`. The generation has its job id too, so
    the usual checks keep the job from running twice (P10).
    """

    short_id: str
    snapshot: str
    granted_at: float
    owner_uid: str
    """With the next, of the workload that has started the job. The digests of its variables depend on it."""
    owner_name: str

    def leaves_out(self, snapshot: str, taken_at: float) -> bool:
        """Return whether a snapshot under this job id is another than the user has chosen."""
        return snapshot != self.snapshot and taken_at < self.granted_at


@dataclass(frozen=True, slots=True)
class RunGeneration:
    """A start from the beginning, and all restores that follow from it."""

    number: int = 0
    state: Literal["starting", "adopted", "ended"] = "starting"
    """`starting` until an agent has adopted the pods; `ended` once a rank has finished or failed by itself.
    """
    since: float = 0
    """When the generation started, or was last restored."""
    has_snapshot: bool = False
    eviction: _Eviction = ""
    """The stage of `save`, and all that release c2abaf65 has stored of one. A driver of 0.3.0 may read the
    record in the middle of an upgrade. Without this, it would end a run whose rank has only lost its peer.
    """
    evicted_at: float = 0
    """When the last eviction began; once it is over, when it ended."""
    census: PodCensus | None = None
    census_claimed_at: float = 0
    """When a rank last took on the task of listing the pods for `census`."""
    waiting_since: float = 0
    """When the latest unbroken series of censuses began, which is since when some pod has been waiting."""
    incomplete_at: float = 0
    """When the run last waited for Kubernetes or for an upgrade. That does not count towards `resume_wait`.
    """
    upgrade_since: float = 0
    """Since when nodes of another version have held up its restore; 0 once it is resumed."""
    restoring_at: float = 0
    """The last heartbeat of the agent that is restoring the run; 0 if none is."""
    failures: int = 0
    """How many restores have failed for a cause that is not temporary, in containers that outlived them."""
    lost_restores: int = 0
    """How many have lost a container, a node or their agent instead."""
    last_try: Literal["", "failed", "lost"] = ""
    """How the last restore has ended, until the next one counts it. Empty after a temporary failure."""
    tried_in: str = ""
    """A digest of that restore's containers."""
    obstacle: str = ""
    """The agent's last error in an adoption or a restore."""
    why_anew: str = ""
    """Why the saved work of the generation before was given up."""
    anew_cause: str = ""
    """The `OutcomeCause` for which the generation before was not resumed."""
    is_announced: bool = False
    """Whether a pod has got the Event with `why_anew`."""
    inherited: InheritedWork | None = None
    save: SaveState | None = None
    """The save at an eviction, which all ranks follow. A restore resets it."""
    old_wrappers: tuple[int, ...] | None = None
    """The ranks whose cw-standby is of release c2abaf65, and can't withhold an exit; None for all."""
    fresh_until: float | None = None
    """After this time, the run has missed a regular take; None if it has no schedule."""
    last_end: PodRunEnd | None = None
    """Set from the first try of a restore until the run is resumed."""
    would_have_restarted: bool = True
    """Whether it would have started from the top without us, at the end from which it was last resumed."""
    failed_repeating_work: bool = False
    """Whether a resumed rank has failed so that the run is to start from the top (`OwnFailure`)."""
    falls_back_from: str = ""
    """The snapshot of that resume, if the run first gets the one before it (`tries_older_snapshot`)."""
    has_fallen_back: bool = False
    """Whether its last restore was such a one."""
    objection: StartAnew | None = None
    """What rank 0's agent has found against every snapshot, once no rank ran any more."""
    ended_by: float = 0
    """When rank 0's agent saw that an eviction had ended all ranks. It counts only after `since`."""
    restarted_at: float = 0
    """When the first pod since then got its volumes, if it has containers beside ours; else 0."""
    variables: dict[str, str] = field(default_factory=dict)
    """The digests of the variables with which its pods have started (`driver/variables.py`)."""
    newest_variables: dict[str, str] = field(default_factory=dict)
    """Those of the pods that have come since."""
    fault: PodFault | None = None

    @property
    def present_fault(self) -> PodFault | None:
        return self.fault if self.fault and self.fault.since == self.since else None

    @property
    def has_faulty_node(self) -> bool:
        """Whether its ranks end for a node's fault, and have not been restored since."""
        return bool(self.present_fault and self.present_fault.nodes)

    @property
    def has_other_variables(self) -> bool:
        return self.variables | self.newest_variables != self.variables

    def with_variables(self, digests: dict[str, str]) -> RunGeneration:
        """Return the generation once a new container has come with these digests."""
        if self.state == "starting":
            return replace(self, variables=self.variables | digests)
        return replace(
            self, variables=digests | self.variables, newest_variables=self.newest_variables | digests
        )

    @property
    def eviction_stage(self) -> _Eviction:
        """Empty if no pod is being evicted, and `saving` also after a save."""
        return _EVICTIONS.get(self.save.stage, "saving") if self.save else self.eviction

    @property
    def may_have_snapshot(self) -> bool:
        """Whether a snapshot may exist. A take may have committed one, and died before recording that."""
        return self.has_snapshot or self.eviction_stage == "saving"

    @property
    def can_signal(self) -> bool:
        """As `SaveOrder.can_signal`."""
        return self.old_wrappers == ()

    def save_with(self, notice: StopNotice) -> SaveState:
        """Return the run's save once a rank has got this notice."""
        if self.save:
            return self.save.with_notice(notice)
        if self.eviction == "asked":
            return SaveState(replace(notice, at=self.evicted_at))
        if self.eviction == "saving":
            return SaveState(notice, SaveStage.SAVING)
        if self.eviction == "unsaved":
            return SaveState(notice).given_up(OutcomeCause.TAKE_FAILED)
        return SaveState(notice)

    def with_save(self, save: SaveState, now: float) -> RunGeneration:
        return replace(
            self,
            save=save,
            eviction=_EVICTIONS.get(save.stage, "saving"),
            evicted_at=self.evicted_at if self.eviction_stage else now,
            has_snapshot=self.has_snapshot or save.is_saved,
        )

    def end(self, now: float, *, is_reported: bool = True) -> PodRunEnd:
        """Return how the run has lost its pods, now that it is to be restored.

        :param is_reported: whether a runner has published its `PodJobTakes`.
        """
        # An eviction during a restore that has failed has found no job to end.
        has_not_run = self.tried_in and not self.restoring_at and not (self.save and self.save.is_saved)
        if self.last_end and (has_not_run or not self.eviction_stage):
            return self.last_end
        if self.eviction_stage:
            is_saved = self.save.is_saved if self.save else self.eviction == "saving"
            noticed_at = self.save.notice.at if self.save else self.evicted_at
            had_signal = self.save.notice.has_handler if self.save else True
            missed_take = self._has_missed_take(noticed_at, is_reported=is_reported)
            how = LastEnd(is_saved, had_signal, missed_take, bool(self.save and self.save.is_cached))
            how = replace(how, unsignalled_at=self.save.unsignalled_at if self.save else 0)
            # A new pod was waiting already, so the run may have ended with a node long before its notice.
            if self.since < self.waiting_since < noticed_at:
                how = replace(how, stale_at=self.fresh_until or 0)
            return PodRunEnd(how, OutcomeCause.PREEMPTION, noticed_at)
        # The hours for which a new pod may wait for a node are no missed takes.
        replaced_at = self.census.replaced_at if self.census else 0
        ended_by = replaced_at if replaced_at > self.since else now
        missed_take = self._has_missed_take(ended_by, is_reported=is_reported)
        # Kubernetes replaces the pod of a dead node only after minutes. The run may have ended long before.
        how = LastEnd(missed_take=missed_take, stale_at=self.fresh_until or 0)
        return PodRunEnd(how, OutcomeCause.NODE_FAILURE, 0)

    def _has_missed_take(self, ended_by: float, *, is_reported: bool) -> bool:
        if self.fresh_until is None:  # a runner may die between the first take and its report
            return not is_reported and ended_by > self.since + _REPORTED_WITHIN
        return ended_by > self.fresh_until

    def after_eviction(self, now: float) -> RunGeneration:
        """Return the generation with its eviction, if there is one, marked as over."""
        if not self.eviction_stage:
            return self
        return replace(self, has_snapshot=self.may_have_snapshot, save=None, eviction="", evicted_at=now)


@dataclass(frozen=True, slots=True)
class PodRunRecord:
    """The stored state of one run."""

    run: PodRun
    reason: UnprotectedReason | None = None
    """Why the run is not protected; None if it is. This is decided once, at the first pod's start, since
    ranks that differ in NCCL's variables hang.
    """
    resume_wait: float = 0
    """How many seconds restarted pods wait for an agent, the cluster store or the repository."""
    generation: RunGeneration = RunGeneration()
    abandoned: dict[str, float] = field(default_factory=dict)
    """When each earlier generation that has snapshots was given up, by its job id."""
    last_number: int = 0
    """No generation has had a higher number. It matters only if the present one's is lower."""
    gpu_variables: dict[str, str] = field(default_factory=dict)
    """They prepare all ranks for the GPU features that the first pod's node allows."""
    first_pods: dict[str, FirstPods] = field(default_factory=dict)
    """By the name of each owner of its pods that has no retries, and whose rules admission has changed."""
    same_step: bool = False
    """Whether all ranks start with the same-step hook. A rank with it waits for all others at each step."""
    mirror: int = 0
    """The bytes that the run's mirror may use on each node; 0 if it has none."""
    declined: tuple[str, ...] = ()
    """The features of its policy that its pod templates opt out of."""
    nccl_plugins: tuple[str, ...] = ()
    """Those of the keys `link_failover` and `stragglers` that its policy has, also if it is not protected."""
    recovery: RecoverOptions | None = None
    """From its policy, at the first pod's start."""
    fault_tries: int = 0
    """As `FailedRun.used_tries`."""
    has_completed: bool = False
    """Whether its owner has succeeded."""
    ended_at: float = 0
    """When the leading runner saw that its owner had ended or was deleted, and that its pods had stopped."""
    end_cause: str = ""
    """The `OutcomeCause` of that end, if the run was protected and has not finished."""
    request: ResumeRequest = ResumeRequest()
    inherited: dict[str, InheritedWork] = field(default_factory=dict)
    """For the abandoned job ids that it had inherited."""
    uncounted: tuple[CountedOutcome, ...] = ()
    """The outcomes that changes of this record have decided, until they have documents of their own."""
    version: Literal[1] = 1

    @property
    def short_id(self) -> str:
        """The job's id without its namespace, which the agent adds."""
        if self.generation.inherited:
            return self.generation.inherited.short_id
        number = self.generation.number
        return f"{self.run.name}-{number}" if number else self.run.name

    @property
    def job(self) -> str:
        return shorten_id(f"{self.run.namespace}.{self.short_id}")

    def with_generation(self, generation: RunGeneration, now: float) -> PodRunRecord:
        """Return the record with another generation than the next. The present one's snapshots are kept."""
        record = replace(
            self, generation=generation, last_number=max(self.last_number, self.generation.number)
        )
        abandoned = self.abandoned | ({self.job: now} if self.generation.may_have_snapshot else {})
        return replace(record, abandoned={job: at for job, at in abandoned.items() if job != record.job})

    def anew(self, now: float, why: str = "", cause: OutcomeCause = OutcomeCause.CHANGED) -> PodRunRecord:
        """Return the record of the next generation. Without `why`, that does not start the command."""
        if why and self.request.stage in ("asked", "granted"):
            return self.refused(now, StartAnew(cause, why))
        loses_work = self.generation.may_have_snapshot
        is_counted = why and (loses_work or cause is OutcomeCause.NO_SNAPSHOT)
        generation = RunGeneration(
            max(self.generation.number, self.last_number) + 1,
            since=now,
            why_anew=why[:LONGEST_TEXT] if loses_work else "",
            anew_cause=cause.value if is_counted else "",
            old_wrappers=(),
            variables=self.generation.variables | self.generation.newest_variables,
        )
        abandoned = self.abandoned | ({self.job: now} if loses_work else {})
        work = self.generation.inherited
        inherited = self.inherited | ({self.job: work} if work else {})
        return replace(self, generation=generation, abandoned=abandoned, inherited=inherited)

    def asked(self, now: float, text: str) -> PodRunRecord:
        """Return the record of a run whose pods wait for the snapshot that an annotation names."""
        return replace(self.anew(now), request=ResumeRequest(text, "asked"))

    def refused(self, now: float, refusal: StartAnew, fix: str = "") -> PodRunRecord:
        """Return the record of a run that can't have that snapshot, and whose pods therefore fail."""
        refusal = replace(refusal, why=refusal.why[:LONGEST_TEXT])
        return replace(self.anew(now), request=ResumeRequest(self.request.text, "refused", refusal, fix))


@dataclass(frozen=True, slots=True)
class PodJobTakes:
    """What the policy runner on rank 0's node publishes about a job's takes, for other nodes to read."""

    job: str
    namespace: str
    pod: str
    has_snapshot: bool
    failure: str
    at: float = 0
    safe_at: float = 0
    """When the take of its newest snapshot began, or its last start or restore, if that is later."""
    newest_at: float = 0
    """When that take began; 0 if it has none."""
    stale_at: float | None = None
    """When a regular take counts as missed; None without a schedule, and from a runner of c2abaf65."""
    cost: SaveCost | None = None
    refusal: str = ""
    """Why a restore would refuse its newest snapshot."""
    changing_file: str = ""
    """As in `TakeStatus`."""
    gpu_costs: str = ""
    gpu_kinds: tuple[str, ...] | None = None
    stored_bytes: int | None = None
    """Of its last take; None before the first."""
    every: float | None = None
    is_waiting: bool = False
    """Whether its next take is due, and waits for its part of the fleet's bandwidth."""
    version: Literal[1] = 1

    def save_cost(self) -> SaveCost | None:
        """Return what a save is expected to take, by the job's latest takes; None before the first."""
        return self.cost

    def fresh_until(self) -> float:
        """Return the time after which a regular take was missed; infinity if that is unknown."""
        return math.inf if self.stale_at is None else self.stale_at
