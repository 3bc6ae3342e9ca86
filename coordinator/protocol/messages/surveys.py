"""The messages with which the standbys of a job share one survey of its nodes.

A survey asks every node about the job. So that not every standby does that, an agent gives one of them the
*turn*, and passes its summary on to the others. See "Surveys" in docs/internals/standby.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion, NoAnswer, Topic


class SurveyReport(TypedDict):
    began: float
    """When the survey's turn was given, on the monotonic clock of the agent that has given it."""
    summary: Mapping[str, Any]
    """Opaque, since each kind of survey has its own type, and the agent passes it on unread."""


class TurnQuestion(JobQuestion):
    """Asks for the turn to survey, unless another standby has it."""

    subject: str
    """Standbys share a survey only if this is equal."""
    standby: str
    """The standby that asks, as NODE/PID-STARTTIME."""
    seconds: float
    """How long its turn lasts, unless it asks again."""
    report: NotRequired[SurveyReport]
    """The result of the survey that this standby has just made, for the others."""


class TurnAnswer(TypedDict):
    surveyor: str
    """The standby that has the turn."""
    now: float
    """The agent's monotonic time."""
    newest: SurveyReport | None


SURVEY_TURN = Topic[TurnQuestion, TurnAnswer]("survey-turn")


class WakeQuestion(TypedDict):
    """Ends the pause of a waiting standby, because another has begun to wait."""

    standby: str
    """As PID-STARTTIME."""


WAKE = Topic[WakeQuestion, NoAnswer]("wake")


class LossSummary(TypedDict):
    """The summary for standbys with `--stay`, which keep their containers alive after a failure so that the
    job can be restored in them (a *rollback*). It names standbys as NODE/PID-STARTTIME.
    """

    why_over: str
    """Why the job must not be rolled back any more; empty if it may."""
    why_down: str
    """Why it needs a rollback; empty if it does not."""
    obstacle: str
    """The error that holds up the rollback, if any."""
    unheard: list[str]
    """The nodes that did not answer."""
    left_behind: list[str]
    """The standbys without which the job has gone on."""
    first_replacement: str
    """The standby that gets the first lost tree, if any."""


class PresenceSummary(TypedDict):
    """What spares are told."""

    awake: list[str]
    """The nodes that have answered."""
    running: list[str]
    """The nodes that run a tree."""
    first_nodes: list[str]
    """The nodes that run tree 0."""
    gathers: bool
    """The job is being restored, or the standby of its tree 0 waits."""
    has_waiting_ranks: bool


class NoticeSummary(TypedDict):
    """What standbys with a preemption notice are told."""

    forwarded: bool
