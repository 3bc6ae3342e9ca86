"""Decides whether a running unchanged job is protected (P16), under Slurm and Kubernetes alike.

The status, its page, the metrics, Events and the owner's own view all show this one verdict. A scheduler only
supplies facts. `policy/fleet/reasons.py` has the words for each code. Times are seconds since 1970.

Invariant: a job is called protected only if it would resume now.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost, needed_grace

_NAMED_NODES = 3


@dataclass(frozen=True, slots=True)
class UnprotectedReason:
    code: str
    """A key of `policy/fleet/reasons.py`."""
    evidence: str = ""


@dataclass(frozen=True, slots=True)
class TakeStatus:
    """How the takes of one job of ours go: of a Slurm step, or of a run of pods."""

    job: str
    has_snapshot: bool
    fresh_until: float = math.inf
    failure: str = ""
    """Why its last take has failed."""
    refusal: str = ""
    """Why a restore would refuse its newest snapshot."""
    cost: SaveCost | None = None
    """None until a take has been measured."""
    has_handler: bool = True
    """Whether it catches its stop signal. That is assumed unless known, since it doubles the needed grace."""
    gpu_costs: str = ""
    """How its NCCL runs worse than without us, as its last take has found."""
    gpu_kinds: Sequence[str] | None = None
    """Its drivers and GPU models (`gpu_drivers.py`); None until a take has told."""
    changing_file: str = ""
    """A file that it keeps changing, and that a restore can't put back (P17)."""
    uses_tmp: bool = False
    """Whether it has files in a /tmp of its scheduler's."""
    newest_at: float = 0
    """When its last regular take began."""


@dataclass(frozen=True, slots=True)
class NoticeTerms:
    """How a job's scheduler would preempt or evict it."""

    grace_seconds: float
    restarts: bool = True
    """Whether the scheduler starts the job again if we have not saved it."""
    is_added: bool = False
    """Whether that time is all ours, on top of the job's own, as a wrapped pod's `saveSeconds` are."""
    restarts_at_exit: bool = False
    """Whether it also does so if the job exits within the grace time."""
    tmp_seconds: float | None = None
    """For how long after the notice the job's private /tmp lasts; None if it outlasts the job."""


@dataclass(frozen=True, slots=True)
class ProtectionFacts:
    takes: Sequence[TakeStatus] = ()
    objection: UnprotectedReason | None = None
    """What the scheduler or our record of the job has against it, such as that nothing would restart it."""
    silent_nodes: str = ""
    """The hostlist of the job's nodes without a working agent."""
    node_faults: Mapping[str, UnprotectedReason] = field(default_factory=dict)
    """The job's nodes that have failed their self-check."""
    terms: NoticeTerms | None = None
    """None if the scheduler gives this job no notices, or has not told its terms."""
    has_runner: bool = True
    stopped_kinds: frozenset[str] = frozenset()
    """The drivers and GPU models with which its owner's takes are stopped. Empty if it has no GPUs."""
    failure_objection: UnprotectedReason | None = None
    """Why a node's failure may end it for good, although a notice would not."""


@dataclass(frozen=True, slots=True)
class Protection:
    reason: UnprotectedReason | None
    """Why the job is not protected; None if it is."""
    has_fresh_snapshot: bool
    is_saved_at_notice: bool | None
    """Whether a notice would cost it no work. None without notices, and until a take has been measured."""
    needed_grace: float | None
    """The seconds of grace time that its save needs; None until a take has been measured."""
    needed_tmp_seconds: float | None = None
    """For how long its /tmp would have to outlast a notice; None unless that is deleted too soon."""


def protection_of(facts: ProtectionFacts, now: float) -> Protection:
    """Return the verdict on one running job."""
    takes = facts.takes
    # A job's steps are saved side by side, so the slowest decides.
    graces = [_needed_grace(take, take.cost, facts.terms) for take in takes if take.cost]
    needed = max(graces) if takes and len(graces) == len(takes) else None
    has_fresh_snapshot = bool(takes) and all(take.has_snapshot and now <= take.fresh_until for take in takes)

    # An obstacle defeats the save at a notice too. A missing or stale snapshot does not.
    obstacle = _obstacle(facts)
    needed_tmp = _needed_tmp_seconds(takes, facts.terms)
    is_saved = False if obstacle or needed_tmp else _fits(facts.terms, needed)
    reason = obstacle or _why_not_fresh(takes, now) or _why_not_restarted(facts.terms, needed, needed_tmp)
    # Changing files leave the save alone, since a saved job does not go on to change them.
    reason = reason or _why_files_change(takes, is_saved=is_saved) or facts.failure_objection
    if not facts.has_runner:  # a job's own node still saves it, but no regular take will come
        reason = UnprotectedReason("no-runner")
    return Protection(reason, has_fresh_snapshot, is_saved, needed, needed_tmp)


def fault_among(node_faults: Mapping[str, UnprotectedReason]) -> UnprotectedReason | None:
    """Return one reason for the failed self-checks of a job's nodes; None if there are none."""
    if not node_faults:
        return None
    first = node_faults[min(node_faults)]
    nodes = sorted(node for node, fault in node_faults.items() if fault.code == first.code)
    more = f" and {len(nodes) - _NAMED_NODES} more" if len(nodes) > _NAMED_NODES else ""
    return UnprotectedReason(first.code, f"{', '.join(nodes[:_NAMED_NODES])}{more}: {first.evidence}")


def _obstacle(facts: ProtectionFacts) -> UnprotectedReason | None:
    """Return why no snapshot would bring the job back, however new. Causes come before their effects."""
    if facts.objection:
        return facts.objection
    if facts.silent_nodes:
        return UnprotectedReason("no-agent", facts.silent_nodes)
    if facts.node_faults:
        return fault_among(facts.node_faults)
    for take in facts.takes:
        stopped = facts.stopped_kinds if take.gpu_kinds is None else facts.stopped_kinds & set(take.gpu_kinds)
        if stopped:
            return UnprotectedReason("gpu-takes-stopped", min(stopped))
        if take.failure:
            return UnprotectedReason("takes-fail", f"{take.job}: {take.failure}")
        if take.refusal:
            return UnprotectedReason("not-restorable", f"{take.job}: {take.refusal}")
    return None


def _why_not_fresh(takes: Sequence[TakeStatus], now: float) -> UnprotectedReason | None:
    # Also without a snapshot: a job whose first take is overdue is not young, and waiting does not help.
    if any(now > take.fresh_until for take in takes):
        return UnprotectedReason("overdue")
    if not takes or not all(take.has_snapshot for take in takes):
        return UnprotectedReason("too-young")
    return None


def _why_files_change(takes: Sequence[TakeStatus], *, is_saved: bool | None) -> UnprotectedReason | None:
    evidence = next((take.changing_file for take in takes if take.changing_file), "")
    if not evidence:
        return None
    if is_saved is False:
        evidence += "; its grace time is too short for a save"
    return UnprotectedReason("changing-files", evidence)


def _needed_grace(take: TakeStatus, cost: SaveCost, terms: NoticeTerms | None) -> float:
    seconds = needed_grace(cost, has_handler=take.has_handler)
    has_own_grace = take.has_handler and terms and terms.is_added
    return seconds / 2 if has_own_grace else seconds  # the other half would be the handler's


def _needed_tmp_seconds(takes: Sequence[TakeStatus], terms: NoticeTerms | None) -> float | None:
    costs = [take.cost for take in takes if take.cost and take.uses_tmp]
    needed = max((needed_grace(cost, has_handler=False) for cost in costs), default=0)
    return needed if terms and terms.tmp_seconds and needed > terms.tmp_seconds else None


def _fits(terms: NoticeTerms | None, needed: float | None) -> bool | None:
    if terms is None:
        return None
    if not terms.grace_seconds:
        return False
    return None if needed is None else terms.grace_seconds >= needed


def _why_not_restarted(
    terms: NoticeTerms | None, needed: float | None, needed_tmp: float | None
) -> UnprotectedReason | None:
    """With Slurm's PreemptMode=CANCEL, a preempted job comes back only if we have saved it."""
    if terms is None or terms.restarts:
        return None
    if needed_tmp:
        evidence = f"its /tmp is deleted after a KillWait of {terms.tmp_seconds:.0f} s"
        return UnprotectedReason("short-notice", f"{evidence}, and it needs {math.ceil(needed_tmp)} s")
    if _fits(terms, needed) is not False:
        return None
    need = "some" if needed is None else f"{math.ceil(needed)} s"
    return UnprotectedReason("short-notice", f"it has {terms.grace_seconds:.0f} s, and needs {need}")
