"""The loop of every recovery: gather, decide, log, and carry out.

:func:`drive` surveys the job, and then asks `next_action` (decision.py) for one action after another. Each
action is a method of one of two interfaces: `Party`, for whoever leads the recovery, and `Effects`, for the
kind of job. `Knowledge` carries what the steps have found out. docs/internals/recovery.md shows their order.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial

from cw_snapshot.coordinator.cluster.loss.proofs import JobKind
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.recovery.decision import Action, Knowledge, next_action

_log = logging.getLogger(__name__)
_Step = Callable[[Knowledge], Knowledge | None]


class JobChangedError(Exception):
    """Another party has changed the job since the nodes were surveyed. Nothing was killed."""


class Party:
    """The steps that depend on who recovers: the command or a standby.

    A step that learns something returns the new knowledge.

    A step raises `CwError` to refuse, or `JobChangedError`. `next_action` asks no party for a step that its
    role lacks.
    """

    def survey(self) -> Knowledge:
        """Ask the nodes about the job, and gather the proofs for those that are silent."""
        raise NotImplementedError

    def ask_again(self, knowledge: Knowledge) -> Knowledge:
        """Wait a moment, and survey again."""
        raise NotImplementedError

    def give_up(self, knowledge: Knowledge) -> None:
        """Raise `DeathUnprovenError`."""
        raise NotImplementedError

    def record_stop(self, knowledge: Knowledge) -> Knowledge:
        """Record the job as stopped: `take --stop` has killed it, and could not record that itself."""
        raise NotImplementedError

    def settle(self, knowledge: Knowledge) -> Knowledge | None:
        """Make sure that no take, restore or migration is changing the job. Afterwards the job may turn out
        to have lost nothing.
        """
        raise NotImplementedError

    def choose_snapshot(self, knowledge: Knowledge) -> Knowledge:
        raise NotImplementedError

    def confirm(self, knowledge: Knowledge) -> Knowledge | None:
        """Ask the nodes once more, just before the survivors are touched."""
        raise NotImplementedError


class Effects:
    """The steps that depend on the kind of job, under the same rules as those of `Party`."""

    def choose_replacements(self, knowledge: Knowledge) -> Knowledge | None:
        """Find a place for each lost tree."""
        raise NotImplementedError

    def prepare(self, knowledge: Knowledge) -> Knowledge | None:
        """Record that the recovery has begun. Until now, a refusal has left no trace."""
        raise NotImplementedError

    def rescue(self, knowledge: Knowledge) -> None:
        """Save the survivors' newest state. They never train again."""
        raise NotImplementedError

    def fence(self, knowledge: Knowledge) -> Knowledge:
        """Have the witnesses stop renewing the job's lease."""
        raise NotImplementedError

    def end_survivors(self, knowledge: Knowledge) -> None:
        """Kill the job's trees on the nodes that answer."""
        raise NotImplementedError

    def restore(self, knowledge: Knowledge) -> None:
        raise NotImplementedError

    def replay(self, knowledge: Knowledge) -> None:
        """Bring the restored job to the step at which it was rescued."""
        raise NotImplementedError


def _step_for(action: Action, party: Party, get_effects: Callable[[], Effects]) -> _Step:
    party_steps: dict[Action, _Step] = {
        Action.ASK_AGAIN: party.ask_again,
        Action.GIVE_UP: party.give_up,
        Action.RECORD_STOP: party.record_stop,
        Action.SETTLE: party.settle,
        Action.CHOOSE_SNAPSHOT: party.choose_snapshot,
        Action.CONFIRM: party.confirm,
    }
    if action in party_steps:
        return party_steps[action]
    # An `Effects` object keeps the party's survey from the time of its creation. So it is created only now,
    # after `settle`, which may survey again.
    effects = get_effects()
    effect_steps: dict[Action, _Step] = {
        Action.CHOOSE_REPLACEMENTS: effects.choose_replacements,
        Action.PREPARE: effects.prepare,
        Action.RESCUE: effects.rescue,
        Action.FENCE: effects.fence,
        Action.END_SURVIVORS: effects.end_survivors,
        Action.RESTORE: effects.restore,
        Action.REPLAY: effects.replay,
    }
    return effect_steps[action]


def drive(
    job: str, party: Party, effects_for: Callable[[JobKind], Effects], until: Action = Action.DONE
) -> Action:
    """Recover a job until `NOTHING` or `until` is the next action, and return which.

    :param effects_for: is called once, when the job is known to be down.
    """
    effects = cache(effects_for)
    knowledge = party.survey()
    while True:
        decision = next_action(knowledge, runtime.monotonic())
        action = decision.action
        # A waiting standby gets these two at every poll, which would flood its log.
        level = logging.DEBUG if action in (Action.NOTHING, Action.GIVE_UP) else logging.INFO
        _log.log(level, "job %s: %s, because %s", job, action.name.lower(), decision.reason)
        if action in (Action.NOTHING, until):
            return action
        if action is Action.WAIT_FOR_LEASE:
            runtime.sleep(decision.seconds)
        else:
            step = _step_for(action, party, partial(effects, knowledge.kind))
            new_knowledge = step(knowledge) or knowledge
            knowledge = replace(new_knowledge, done=knowledge.done)  # a new survey knows no finished steps
        knowledge = replace(knowledge, done=knowledge.done | {action})
