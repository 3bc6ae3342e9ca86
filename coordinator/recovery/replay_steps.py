"""Counts the steps that a same-step replay has skipped, computed and lost (see same_step.py). No I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from cw_snapshot.coordinator.protocol.messages.same_step import (
    HookAnswer,
    StoredReplayPlan,
)

_TOLERANT = (
    "the job was seen not to be deterministic: its installed state is exact, but recomputed values were "
    "compared within a tolerance"
)


class ReplayStepCounts(NamedTuple):
    skipped: int
    computed: int
    lost: int | None
    """None if the replay has become a rollback."""
    reason: str
    """Why it did not skip more."""


class ReplayStepCounter:
    def __init__(self) -> None:
        self._snapshot_step = 0
        self._reached_step = 0
        """The last step that all restored ranks were seen to finish."""

    def note(self, states: Collection[HookAnswer]) -> None:
        """Keep the steps from a poll of the hooks: a job that has ended no longer tells them."""
        self._snapshot_step = max(self._snapshot_step, *(state["taken_at"] for state in states))
        self._reached_step = max(self._reached_step, min(state["step"] for state in states))

    def count(self, stored: StoredReplayPlan, states: Sequence[HookAnswer]) -> ReplayStepCounts:
        """Return the counts of a replay that has ended with these `states`."""
        plan = stored["plan"]
        skipped = 0
        reason = ""
        first_skipped = max(state["first_skipped"] for state in states)
        if first_skipped:  # 0 if no step was skipped
            skipped = plan["target"] - first_skipped + 1
            if plan["start"] > self._snapshot_step:
                reason = f"step {plan['start']} can't be skipped: {plan['why_start']}"
            if any(state.get("tolerant") for state in states):
                doubt = max(state.get("doubt", "") for state in states)
                reason = "; ".join(filter(None, [reason, _TOLERANT, doubt]))
        else:
            # A rank also ends its replay as `computed` when its hook turns off, at any step.
            if self._reached_step < plan["target"]:
                obstacle = max(state["obstacle"] for state in states)
                if obstacle:
                    reason = f"the restored job has skipped no step: {obstacle}"
                    return ReplayStepCounts(skipped=0, computed=0, lost=None, reason=reason)
            reason = f"the job had reached step {plan['target']} before it could skip any step"

        steps_after_target = max(0, stored["newest_step"] - plan["target"])
        # Survivors may have been ahead of the plan's target. With the mirror that is expected, since its
        # versions lag behind the job, so those steps count as computed again. Otherwise they count as lost.
        steps_after_version = steps_after_target if plan.get("mirrored") else 0
        lost = steps_after_target - steps_after_version
        computed = max(0, plan["target"] - skipped - self._snapshot_step) + steps_after_version
        return ReplayStepCounts(skipped, computed, lost, reason)
