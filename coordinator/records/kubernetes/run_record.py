"""The record that all pods of a Kubernetes job share, if we protect the job without changes to its spec.

A *run* is the set of pods that are saved and resumed together. Admission *wraps* a pod by putting our program
before its command. An agent *adopts* the started pods by recording them as a job. Times are seconds since
1970. See docs/internals/unchanged-pods.md.

Invariant: each start from the beginning that follows an adoption is a new generation, with a job id of its
own. So no pod ever gets a snapshot from before such a start.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Literal

from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost
from cw_snapshot.coordinator.records.jobs.ids import shorten_id
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason

RUN_LABEL = "kubernetes.run"
"""The label of an unchanged job in pods. Its value is the name of the run."""
UNWRAPPED = "a pod was not wrapped, and has started without us"
LONGEST_TEXT = 600
MOST_FAILURES = 2
"""How many restores may fail. More than one, since the first may have failed only because an agent died."""
HEARTBEAT_SECONDS = 10
"""How often the agent renews `restoring_at`."""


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
    eviction: Literal["", "asked", "saving", "unsaved"] = ""
    """The state of the take that saves the run when Kubernetes stops a pod: `asked` until the take begins,
    `saving` from then on, `unsaved` if it has failed or not begun in time. Empty if no pod is being evicted.
    A restore resets it.
    """
    evicted_at: float = 0
    """When that eviction began; once it is over, when it ended."""
    census: PodCensus | None = None
    census_claimed_at: float = 0
    """When a rank last took on the task of listing the pods for `census`."""
    incomplete_at: float = 0
    """When the run last waited for Kubernetes. That time does not count towards `resume_wait`."""
    restoring_at: float = 0
    """The last heartbeat of the agent that is restoring the run; 0 if none is."""
    failures: int = 0
    """How many restores have failed for a cause that is not temporary."""
    obstacle: str = ""
    """The agent's last error in an adoption or a restore."""
    why_anew: str = ""
    """Why the saved work of the generation before was given up."""

    @property
    def may_have_snapshot(self) -> bool:
        """Whether a snapshot may exist. A take may have committed one, and died before recording that."""
        return self.has_snapshot or self.eviction == "saving"

    def after_eviction(self, now: float) -> RunGeneration:
        """Return the generation with its eviction, if there is one, marked as over."""
        if not self.eviction:
            return self
        return replace(self, has_snapshot=self.may_have_snapshot, eviction="", evicted_at=now)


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
    version: Literal[1] = 1

    @property
    def short_id(self) -> str:
        """The job's id without its namespace, which the agent adds."""
        number = self.generation.number
        return f"{self.run.name}-{number}" if number else self.run.name

    @property
    def job(self) -> str:
        return shorten_id(f"{self.run.namespace}.{self.short_id}")

    def anew(self, now: float, why: str = "") -> PodRunRecord:
        """Return the record of the next generation."""
        loses_work = self.generation.may_have_snapshot
        why_anew = why[:LONGEST_TEXT] if loses_work else ""
        return replace(
            self,
            generation=RunGeneration(self.generation.number + 1, since=now, why_anew=why_anew),
            abandoned=self.abandoned | ({self.job: now} if loses_work else {}),
        )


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
    stale_at: float | None = None
    """When a regular take counts as missed; None without a schedule, and from a runner of c2abaf65."""
    cost: SaveCost | None = None
    version: Literal[1] = 1

    def save_cost(self) -> SaveCost | None:
        """Return what a save is expected to take, by the job's latest takes; None before the first."""
        return self.cost

    def fresh_until(self) -> float:
        """Return the time after which a regular take was missed; infinity if that is unknown."""
        return math.inf if self.stale_at is None else self.stale_at
