"""Chooses the plan of a same-step replay from the nodes' answers to a rescue (see same_step.py). Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from cw_snapshot.coordinator.protocol.messages import same_step as messages
from cw_snapshot.coordinator.protocol.messages.same_step import (
    RescueAnswer,
    StoredReplayPlan,
)
from cw_snapshot.errors import CwError
from cw_snapshot.same_step.plan import RollbackNeededError, make_plan
from cw_snapshot.same_step.slot import VersionStamp

_MAX_REASON_LENGTH = 1000


class RefusedBeforeError(RollbackNeededError):
    """The replay of the same rescue has been refused."""


def stored_rescues(answer: RescueAnswer) -> list[messages.StoredRescue]:
    return [*answer["kept"], *answer["excerpts"]]


def plan_from_survivors(
    rescue_answers: Sequence[RescueAnswer], number: int, snapshot: str
) -> StoredReplayPlan | Exception:
    """Return the plan that the survivors' reports and the mirror's versions allow, or why there is none."""
    reports = [report for answer in rescue_answers for report in answer["reports"]]
    if not reports:
        return RollbackNeededError("no rank survived whose state could be saved")
    try:
        versions = {VersionStamp(*stamp) for answer in rescue_answers for stamp in answer["versions"]}
        plan = make_plan(reports, versions)
        newest = max(int(report["step"]) for report in reports)
    except (RollbackNeededError, LookupError, TypeError, ValueError) as error:  # a job can answer anything
        return error
    return StoredReplayPlan(number=number, snapshot=snapshot, plan=plan, newest_step=newest)


def choose_plan(
    answers: Mapping[str, RescueAnswer | CwError],
    surviving_nodes: Collection[str],
    new_plan: StoredReplayPlan | Exception,
    snapshot: str,
) -> StoredReplayPlan:
    """Return the plan that reaches furthest: the new one, or that of a recovery which did not finish."""
    rescue_answers = [answer for answer in answers.values() if not isinstance(answer, CwError)]
    plans = _earlier_plans(rescue_answers, snapshot)
    if not isinstance(new_plan, Exception):
        plans.append(new_plan)
    elif not plans:
        problems = [why for answer in rescue_answers for why in answer["problems"]]
        problems += [
            answer.message
            for node, answer in answers.items()
            if isinstance(answer, CwError) and node in surviving_nodes
        ]
        reason = "; ".join([str(new_plan), *problems[:1]])
        raise RollbackNeededError(reason[:_MAX_REASON_LENGTH]) from new_plan
    return max(plans, key=lambda stored: stored["plan"]["target"])


def _earlier_plans(answers: Sequence[RescueAnswer], snapshot: str) -> list[StoredReplayPlan]:
    """Return the plans of unfinished recoveries from this snapshot.

    :raises RefusedBeforeError: a rank has refused one, and would again.
    """
    earlier = []
    for answer in answers:
        earlier += [stored for stored in stored_rescues(answer) if stored["snapshot"] == snapshot]
    for stored in earlier:
        if stored["refusal"]:
            raise RefusedBeforeError(stored["refusal"])
    return [
        StoredReplayPlan(
            number=stored["number"],
            snapshot=snapshot,
            plan=stored["plan"],
            newest_step=stored["newest_step"],
            restore_bytes=stored.get("restore_bytes", 0),
        )
        for stored in earlier
        if "parts" not in stored  # an excerpt is no whole plan
    ]
