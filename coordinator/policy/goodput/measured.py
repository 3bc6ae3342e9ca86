"""Derives inputs of the goodput simulator from past same-step recoveries and from running mirrors. Pure.

A same-step recovery rescues the surviving ranks' state, restores the snapshot, and replays the training steps
since then. If it can't replay them, it is a rollback. A mirror copies each rank's state to another node every
few steps, which stalls the rank briefly. `inputs.py` describes each input.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from cw_snapshot._text import count_text
from cw_snapshot.coordinator.cluster.mirror_states import MirrorState
from cw_snapshot.coordinator.policy.goodput.examples import GoodputInput
from cw_snapshot.coordinator.records.recovery_history import SameStepCosts


def inputs_from_recoveries(recoveries: Sequence[SameStepCosts]) -> dict[str, GoodputInput]:
    """Return the inputs that these recoveries have measured, by name. Times are means, since a few slow
    recoveries cost as much as many quick ones.
    """
    if not recoveries:
        return {}
    count = len(recoveries)
    rollbacks = sum(recovery.rolled_back for recovery in recoveries)
    replays = [recovery for recovery in recoveries if recovery.skipped_steps and not recovery.rolled_back]
    source = f"mean of {_recoveries_text(count)}"
    return {
        # Laplace's rule of succession: three good recoveries do not show that none rolls back.
        "same_step_rollbacks": _share(
            (rollbacks + 1) / (count + 2),
            f"{rollbacks} of {_recoveries_text(count)}; with a margin: {rollbacks + 1} of {count + 2}",
        ),
        "snapshot_restart": _time(fmean(recovery.restart_seconds for recovery in recoveries), source),
        "coordinator_restart": GoodputInput("0s", "measured", "counted in snapshot_restart"),
        "same_step_rescue": _time(fmean(recovery.rescue_seconds for recovery in recoveries), source),
        **_inputs_from_replays(replays),
    }


def inputs_from_mirrors(mirrors: Sequence[MirrorState], step: float | None) -> dict[str, GoodputInput]:
    """Return the inputs that the costliest of these mirrors has measured.

    :param step: the measured seconds of a training step. With None, the mirror's overhead is left out,
        since it is a share of that time.
    """
    working = [mirror for mirror in mirrors if mirror.every_steps and not mirror.problem]
    if not working:
        return {}
    steps_behind = max(mirror.most_steps_again for mirror in working)
    stall = max(mirror.stall_seconds / mirror.every_steps for mirror in working)
    inputs = {"mirror_steps": GoodputInput(str(steps_behind), "measured", "the most that `ps` names")}
    if step:
        inputs["mirror_overhead"] = _share(stall / step, f"stalls of {stall * 1e3:.1f} ms a step, as in `ps`")
    return inputs


def _inputs_from_replays(replays: Sequence[SameStepCosts]) -> dict[str, GoodputInput]:
    """Return the inputs that these replays have measured.

    A replay skips most steps since the snapshot, and computes the others again. Those are assumed to take as
    long as they did the first time.
    """
    work_seconds = sum(replay.since_snapshot_seconds for replay in replays)
    if not work_seconds:
        return {}
    redone_steps = sum(replay.redone_steps for replay in replays)
    steps = redone_steps + sum(replay.skipped_steps for replay in replays)
    source = f"{count_text(len(replays), 'replay')} of {count_text(steps, 'step')}"
    computing_seconds = work_seconds * redone_steps / steps
    skipping_seconds = sum(replay.replay_seconds for replay in replays) - computing_seconds
    return {
        "step": _time(work_seconds / steps, source),
        "same_step_recomputed": _share(redone_steps / steps, source),
        "same_step_catch_up": _share(
            skipping_seconds / (work_seconds - computing_seconds), f"{source}, with installing the state"
        ),
        "mirror_steps": GoodputInput("0", "measured", "counted in same_step_recomputed"),
    }


def _recoveries_text(count: int) -> str:
    return "1 recovery" if count == 1 else f"{count} recoveries"


def _share(share: float, source: str) -> GoodputInput:
    return GoodputInput(f"{min(1.0, max(0.0, share)):.2%}", "measured", source)


def _time(seconds: float, source: str) -> GoodputInput:
    return GoodputInput(f"{seconds:.3f}s", "measured", source)
