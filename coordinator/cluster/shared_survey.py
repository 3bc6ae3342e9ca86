"""Lets one standby of a job survey the nodes, and tells the others what it has seen. So the calls to an
ordinary agent do not grow with the job's size. The followers of a take (`gpu_follower.py`) do the same.

An agent, the arbiter, gives one standby the turn to survey, and keeps its summary. The turn only saves work:
whoever kills or restores a tree has asked the nodes itself, so two surveyors at once do no harm.

Each call of `look` first asks the arbiter for the turn. The arbiter is the first that answers of up to three
agents, spread over the cluster file. There are three cases:

- This standby gets the turn. It surveys, and hands its summary to the arbiter, which keeps it in memory.
- Another standby has the turn. This one uses the arbiter's summary, if that is new.
- No arbiter answers. This standby surveys for itself.

A turn expires in case its surveyor dies: during a survey after 10 s plus 50 ms a node, and otherwise 2 s
after the surveyor's next `look` was due.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, Protocol, TypeVar, cast

from cw_snapshot.coordinator.cluster.agents import DIRECT_NODES, Cluster
from cw_snapshot.coordinator.cluster.loss.evidence import marked_off
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.checks import check
from cw_snapshot.coordinator.protocol.messages.surveys import (
    SURVEY_TURN,
    SurveyReport,
    TurnAnswer,
    TurnQuestion,
)
from cw_snapshot.errors import CwError

_ARBITERS = 3
"""How many agents are tried before a standby surveys without a turn."""
_SummaryT = TypeVar("_SummaryT", bound=Mapping[str, Any])
_log = logging.getLogger(__name__)


class Surveyor(Protocol):
    """Whoever takes part in a job's surveys for one of its trees."""

    settings: Settings
    job: str
    owner: str
    trees: int

    @property
    def place(self) -> str:
        """Identifies it in the cluster."""


def arbiters_among(nodes: Sequence[str]) -> Sequence[str]:
    """Return nodes that are far apart in the cluster file, since neighbours often fail together."""
    # In a large cluster, the first nodes are busy in a restore: as witnesses, and as the relay of rank 0.
    first = math.isqrt(len(nodes)) // 2 if len(nodes) > DIRECT_NODES else 0
    stride = math.ceil(len(nodes) / _ARBITERS) or 1
    return nodes[first::stride]


class SharedSurvey(Generic[_SummaryT]):
    """One standby's part in the surveys that give one type of summary.

    :param conditions: all else on which the summary depends. Standbys that differ in it share nothing.
    """

    def __init__(self, caller: Surveyor, summary_type: type[_SummaryT], *conditions: object) -> None:
        self._caller = caller
        self._summary_type = summary_type
        subject = [summary_type.__name__, caller.owner, caller.trees, *conditions]
        self._subject = json.dumps(subject)
        self._arbiter = ""
        self._last_report: SurveyReport | None = None
        self.began = runtime.monotonic()
        """The monotonic time at which the last summary's survey began, at the earliest."""
        self.is_surveyor = False
        """Whether that survey was this standby's own."""
        self.surveyor = ""
        """The place of the standby that had the turn at the last look; empty if no arbiter has answered."""

    def look(self, cluster: Cluster, survey: Callable[[], _SummaryT], pause: float) -> _SummaryT | None:
        """Return the summary of a new survey, this standby's or another's; None if there is none yet. It is
        never of a survey that began before the last one, or before this object was made.

        :param pause: the seconds until the next look, for which a surveyor keeps its turn.
        :raises CwError: as `survey`.
        """
        asked_at = runtime.monotonic()
        turn = self._ask_for_turn(cluster)
        self.surveyor = turn["surveyor"] if turn else ""
        self.is_surveyor = turn is None or turn["surveyor"] == self._caller.place
        if turn and not self.is_surveyor:
            _log.debug("job %s: no survey, because %s has the turn", self._caller.job, turn["surveyor"])
            return self._news_in(turn, asked_at)

        self.began = runtime.monotonic()
        if turn is None:
            return survey()
        try:
            summary = survey()
        except CwError:
            self._ask(cluster, self._arbiter, 0)  # give up the turn: another standby may succeed
            raise
        self._last_report = SurveyReport(began=turn["now"], summary=summary)
        self._ask(cluster, self._arbiter, pause + deadlines.SILENCE.total_seconds(), self._last_report)
        return summary

    def _news_in(self, turn: TurnAnswer, asked_at: float) -> _SummaryT | None:
        """Return the summary that the arbiter has sent, if it is newer than the last one that we know."""
        report = turn["newest"]
        if report is None or report == self._last_report:
            return None
        # Convert the arbiter's clock to ours. Count back from our question, not from its answer: a delay
        # must not make a survey seem newer than it is.
        age = turn["now"] - report["began"]
        began = asked_at - age
        if began < self.began:
            return None
        check(report["summary"], self._summary_type, f"The survey of {turn['surveyor']}")
        self._last_report = report
        self.began = began
        return cast("_SummaryT", report["summary"])

    def _ask_for_turn(self, cluster: Cluster) -> TurnAnswer | None:
        """Return the answer of the first arbiter that gives one."""
        nodes = list(cluster.nodes)
        # The one that has answered last comes first, so that a dead one delays only one look.
        for arbiter in sorted(arbiters_among(nodes), key=lambda node: node != self._arbiter):
            if marked_off(self._caller.settings, [arbiter]):
                continue
            turn = self._ask(cluster, arbiter, deadlines.survey_turn_seconds(len(nodes)))
            if turn:
                self._arbiter = arbiter
                return turn
        return None

    def _ask(
        self, cluster: Cluster, arbiter: str, seconds: float, report: SurveyReport | None = None
    ) -> TurnAnswer | None:
        """Ask an arbiter for the turn for `seconds`, and hand it `report`. Return None if the call fails."""
        caller = self._caller
        question = TurnQuestion(job=caller.job, subject=self._subject, standby=caller.place, seconds=seconds)
        if report:
            question["report"] = report
        limit = deadlines.SILENCE + deadlines.arbiter_round(caller.trees)
        with dropping(CwError), cluster.connect([arbiter]) as clients:
            return clients[arbiter].ask(SURVEY_TURN, question, limit)
        return None
