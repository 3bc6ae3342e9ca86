"""Shorten a node's reports in the search for a quiesce point, since the coordinator reads those of all nodes
in the pause.

Invariant: a brief report and the node's last whole statuses together say all that whole statuses would.
"""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.protocol.messages.quiesce import BriefStatuses, QuiesceReport, RankStatus


def brief_of(statuses: Sequence[RankStatus]) -> BriefStatuses:
    return {
        "counts": [count for status in statuses for _, count in sorted(status["counts"].items())],
        "busy": [process for process, status in enumerate(statuses) if status["busy"]],
        "steps": sum(status["steps"]["number"] for status in statuses if "steps" in status),
        "fresh": [
            (comm["id"], comm["rank"], comm["fresh"])
            for status in statuses
            for comm in status["comms"]
            if comm.get("fresh")
        ],
    }


class StatusReporter:
    """Makes one node's reports.

    :param known: the statuses that the coordinator has kept; None if it is too old to keep any.
    """

    def __init__(self, known: Sequence[RankStatus] | None) -> None:
        self._reported_stable_fields = None if known is None else _stable_fields(known)

    def report(self, statuses: list[RankStatus]) -> QuiesceReport:
        stable_fields = _stable_fields(statuses)
        if stable_fields == self._reported_stable_fields:
            return {"brief": brief_of(statuses), "joins_ids": True}
        if self._reported_stable_fields is not None:
            self._reported_stable_fields = stable_fields
        return {"statuses": statuses, "joins_ids": True}


def _stable_fields(statuses: Sequence[RankStatus]) -> list[dict[str, object]]:
    return [
        {
            **status,
            "busy": None,
            "steps": None,
            "counts": sorted(status["counts"]),
            "comms": [(comm["id"], comm["rank"], comm["size"]) for comm in status["comms"]],
        }
        for status in statuses
    ]
