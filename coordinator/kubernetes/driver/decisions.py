"""Decides from a run's record whether a pod resumes or starts. Pure.

Our driver on each node calls these rules when a pod's cw-standby asks it (docs/internals/unchanged-pods.md).
A pod is `unwrapped` if our admission webhook has not given it a cw-standby.

A run is the pods of one workload, and a census is a summary of one listing of them. A generation is the run's
life from one start from the beginning to the next; `record.anew` begins the next. Its `state` is `starting`,
then `adopted` once the agents have recorded it as a job, and `ended` once a rank has exited by itself.

`protocol/lifecycle/start.py` has the rules for giving up saved work. This module supplies their facts.

Invariant: once a generation is adopted, a pod is told to run its command only together with a new generation,
which tells all other pods the same. None of these rules does so while a restore is under way.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import RestartFacts, StartAnew, why_start_anew
from cw_snapshot.coordinator.records.kubernetes.run_record import (
    HEARTBEAT_SECONDS,
    UNWRAPPED,
    PodCensus,
    PodRunRecord,
)
from cw_snapshot.coordinator.records.protection_switch import SWITCHED_OFF, WHY_STARTED_ANEW
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason

SIGNAL_COMES_WITHIN = 60
"""Seconds from a pod's deletion, through its preStop hook, until the take has begun."""
CREATED_WITHIN = 30
"""Seconds in which a controller has made all pods of a small run."""
ELASTIC_SECONDS = 300
"""For how long the other pods of an elastic run may have trained without a lost one, and still go back."""
_OWN_END = StartAnew(OutcomeCause.OWN_END, "a pod has finished or failed by itself")
_PODS_A_SECOND = 10
_QUESTIONS_A_SECOND = 50
_REST = 2
_HURRIED_REST = 0.1
_GRANTED_WITHIN = 120
"""Seconds that a runner gets to grant a request, however short `resume_wait` is."""
_SILENT_RESTORE = 6 * HEARTBEAT_SECONDS
"""Seconds without a heartbeat after which a restore no longer counts as under way."""


class PodStart(StrEnum):
    """The answers to a pod's question `start`, as in native/standby/pod.h."""

    WAIT = "wait"
    """Ask again."""
    RUN = "run"
    """Start the command, and offer it to the agent for adoption."""
    PLAIN = "plain"
    """Start the command without protection."""
    EXEC = "exec"
    """Likewise, but in cw-standby's place, because it must be pid 1."""
    RESUME = "resume"
    """Wait for the agent's restore."""
    OVER = "over"
    """The run has ended, its command may not start, or that needs a new container."""

    @property
    def runs_command(self) -> bool:
        return self in (PodStart.RUN, PodStart.PLAIN, PodStart.EXEC)


@dataclass(frozen=True, slots=True)
class PodStartDecision:
    """The answer counts only once the record is stored."""

    answer: PodStart
    record: PodRunRecord


def rest_seconds(size: int) -> float:
    """Return the time between a waiting pod's questions. A run of any size asks at most 50 a second."""
    return _REST + size / _QUESTIONS_A_SECOND


def rest_after(answer: PodStart, size: int, waited: float) -> float:
    """Return the time until a pod's next question. A new pod that is told to wait has most likely met another
    driver's census, and soon gets its own.
    """
    is_hurried = answer is PodStart.WAIT and waited < _REST
    return _HURRIED_REST + size / _QUESTIONS_A_SECOND if is_hurried else rest_seconds(size)


def needs_census(record: PodRunRecord, now: float, first_asked_at: float) -> bool:
    """Return whether the asking pod's driver should list the run's pods, on behalf of all drivers."""
    generation = record.generation
    depends_on_census = generation.state == "adopted" or _must_agree(record)
    if not depends_on_census:
        return False
    if record.reason:  # the run is not protected
        return False
    age = abs(now - generation.census_claimed_at)
    # The pod can't be resumed by an older census than itself, and the run's other pods keep making those.
    if generation.state == "adopted" and generation.census_claimed_at < first_asked_at:
        return age >= record.run.size / _QUESTIONS_A_SECOND
    return age >= rest_seconds(record.run.size)


def with_census(record: PodRunRecord, census: PodCensus) -> PodRunRecord:
    """Return the record with a new census.

    A run that is not restored within `resume_wait` seconds starts from the beginning. If no restore could
    have begun so far, this restarts that wait by setting `incomplete_at`.
    """
    previous = record.generation.census
    generation = replace(record.generation, census=census)
    # A pod may wait for a node for hours. A pod that is deleted but not gone may still run, and a tree must
    # never run twice. A missing pod also explains the restores that have failed.
    lacks_ready_pod = census.ready < record.run.size
    has_deleted_pod = bool(census.evicted_at)
    if lacks_ready_pod or has_deleted_pod:
        generation = replace(generation, incomplete_at=census.at, failures=0)
    # Waiting pods ask all the time, so a long gap means that the API server was away. No restore can begin
    # without it.
    follows_gap = previous and census.at - previous.at > _SILENT_RESTORE + 2 * rest_seconds(record.run.size)
    if follows_gap:
        generation = replace(generation, incomplete_at=census.at)
    if follows_gap or previous is None:
        generation = replace(generation, waiting_since=census.at)
    return replace(record, generation=generation)


def decide_start(record: PodRunRecord, waited: float, now: float) -> PodStartDecision:
    """Decide whether an asking pod waits, resumes from a snapshot, or runs its command.

    :param waited: the seconds since the pod began to ask.
    """
    generation = record.generation
    if record.request.stage in ("asked", "refused"):
        return _decide_request(record, waited, now)
    if record.reason:  # the run is not protected
        return PodStartDecision(PodStart.PLAIN, record)
    if generation.state == "starting":
        return PodStartDecision(_first_start(record, waited, now), record)
    # A census from before this pod existed may lack the deletion of the pod that it replaces.
    census = generation.census
    first_asked_at = now - waited
    is_restoring = now - generation.restoring_at < _SILENT_RESTORE
    # Resumed, a job that has failed by itself would fail again. It may have checkpoints of its own.
    objection = _OWN_END if generation.state == "ended" else generation.objection
    facts = RestartFacts(record.resume_wait, is_restoring=is_restoring, objection=objection)
    if not (is_restoring or objection):
        if census is None or census.at < first_asked_at:
            return PodStartDecision(PodStart.WAIT, record)
        if census.is_migrating:  # the job runs, and this pod is the destination
            return PodStartDecision(PodStart.RESUME, record)
        facts = _facts_by_census(record, census, first_asked_at, now)
    anew = why_start_anew(facts)
    if anew:
        return decide_start(record.anew(now, anew.why, anew.cause), waited, now)
    return PodStartDecision(PodStart.RESUME, record)


def _decide_request(record: PodRunRecord, waited: float, now: float) -> PodStartDecision:
    """Answer a pod whose user has asked for a snapshot that the run has not got."""
    if record.request.stage == "refused":
        return PodStartDecision(PodStart.OVER, record)
    if record.reason:
        why = why_unprotected(record.reason)
        return PodStartDecision(PodStart.OVER, record.anew(now, why, OutcomeCause.UNPROTECTED))
    if min(waited, now - record.generation.since) > max(record.resume_wait, _GRANTED_WITHIN):
        why = "within resume_wait, no policy runner has found the snapshot, or the old pods have not stopped"
        return PodStartDecision(PodStart.OVER, record.anew(now, why, OutcomeCause.NOT_RESUMED_IN_TIME))
    return PodStartDecision(PodStart.WAIT, record)


def why_unprotected(reason: UnprotectedReason) -> str:
    return f"it is not protected ({reason.code})"


def switched_off(record: PodRunRecord, now: float) -> PodRunRecord:
    """Return the record of a run that is to go on without protection. A running restore ends first."""
    generation = record.generation
    if record.reason or generation.state == "starting" or now - generation.restoring_at < _SILENT_RESTORE:
        return record
    return replace(record.anew(now, WHY_STARTED_ANEW), reason=UnprotectedReason(SWITCHED_OFF))


def reopened(record: PodRunRecord, now: float) -> PodRunRecord:
    """Return the record of a run whose failed container is to join the present generation again.

    That is for an MPIJob, whose launcher often fails until it can reach all workers. These keep running, and
    so would never be part of the next generation. Once there is a snapshot, that must not outlive a failure.
    """
    generation = record.generation
    if generation.state != "ended" or generation.may_have_snapshot:
        return record
    return replace(record, generation=replace(generation, state="starting", since=now))


def with_wrapper(record: PodRunRecord, rank: int, *, withholds_exit: bool) -> PodRunRecord:
    """Note of which release a waiting rank's cw-standby is. Every rank waits before each restore."""
    generation = record.generation
    ranks = range(record.run.size)
    old_wrappers = set(ranks if generation.old_wrappers is None else generation.old_wrappers)
    old_wrappers = old_wrappers - {rank} if withholds_exit else old_wrappers | {rank}
    noted = None if old_wrappers == set(ranks) else tuple(sorted(old_wrappers))
    return replace(record, generation=replace(generation, old_wrappers=noted))


def _must_agree(record: PodRunRecord) -> bool:
    """Return whether either all pods of the run must start protected, or none.

    Ranks hang if only some have our NCCL variables or the same-step hook, and a webhook that is away leaves
    pods unwrapped.
    """
    return (record.run.gpus or record.same_step) and record.run.size > 1


def _first_start(record: PodRunRecord, waited: float, now: float) -> PodStart:
    """Answer a pod of a new generation. If all pods must agree, wait a while for a census of them all."""
    if not _must_agree(record):
        return PodStart.RUN
    census = record.generation.census
    size = record.run.size
    first_asked_at = now - waited
    if census and census.at >= first_asked_at - rest_seconds(size):
        if census.unwrapped:
            return PodStart.PLAIN
        if census.created >= size:
            return PodStart.RUN
    has_waited_enough = waited > CREATED_WITHIN + size / _PODS_A_SECOND
    return PodStart.RUN if has_waited_enough else PodStart.WAIT


def _facts_by_census(
    record: PodRunRecord, census: PodCensus, first_asked_at: float, now: float
) -> RestartFacts:
    generation = record.generation
    could_resume_since = max(
        first_asked_at, generation.incomplete_at, generation.since, generation.restoring_at
    )
    return RestartFacts(
        record.resume_wait,
        waited=census.at - could_resume_since,
        objection=_objection_by_census(record, census, now) or _why_elastic_run_goes_on(record, census),
        has_snapshot=generation.may_have_snapshot,
        # A Job makes the next pod as soon as the old one is deleted, perhaps before the save has begun.
        save_is_due=generation.eviction_stage != "unsaved" and now - census.evicted_at < SIGNAL_COMES_WITHIN,
        failures=generation.failures,
        obstacle=generation.obstacle,
    )


def _objection_by_census(record: PodRunRecord, census: PodCensus, now: float) -> StartAnew | None:
    generation = record.generation
    if census.unwrapped or census.unwrapped_at > generation.since:
        return StartAnew(OutcomeCause.CHANGED, UNWRAPPED)
    if census.has_finished_rank and record.run.size > 1:  # it gets no pod again
        return StartAnew(OutcomeCause.OWN_END, "a pod has finished")
    # cw-standby may not have reported its rank's end: on cgroup v2, a lack of memory kills it too. So look
    # at the pods' states, but ignore failures from before this generation or during an eviction.
    excused_until = now if generation.eviction_stage else max(generation.since, generation.evicted_at)
    if census.out_of_memory_at > excused_until:
        return StartAnew(OutcomeCause.OWN_END, "a pod has run out of memory")
    if census.failed_at > excused_until and record.run.size == 1:  # one of several may only have lost a peer
        return _OWN_END
    return None


def _why_elastic_run_goes_on(record: PodRunRecord, census: PodCensus) -> StartAnew | None:
    """An elastic run's other pods may have regrouped while a new one waited for a node. A restore would
    undo their work, so the new pod starts its command, and joins them as it would without us.
    """
    generation = record.generation
    has_survivor = census.oldest_at is not None and census.oldest_at <= generation.since
    if not (record.run.is_elastic and has_survivor):
        return None
    # The new pod was made when the old one was lost. A pod whose job has ended then has waited ever since.
    if generation.waiting_since - census.replaced_at < ELASTIC_SECONDS:
        return None
    return StartAnew(OutcomeCause.CHANGED, "its other pods have trained on without this one")
