"""Shortens a node's reports during the search for a quiesce point, where all ranks have made the same NCCL
calls. The coordinator reads the reports of all nodes while the job is paused, so their size matters.

A *status* describes one process: its communicators (`comms`), its numbers of NCCL calls (`counts`), whether
it is inside a call (`busy`), its training `steps`, and the ids that it has made for recreating communicators
(`fresh`). A *brief* report has only the last four, which change often. If anything else has changed, the node
sends the whole statuses again. messages/quiesce.py declares both forms.

Invariant: a brief report and the node's last whole statuses together say all that whole statuses would.
"""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.protocol.messages.quiesce import BriefStatuses, QuiesceReport, RankStatus


def brief_of(statuses: Sequence[RankStatus]) -> BriefStatuses:
    """Return the fields that change often. The counts are in the order of processes, then of their keys."""
    counts: list[int] = []
    fresh = []
    for status in statuses:
        counts += [count for _, count in sorted(status["counts"].items())]
        fresh += [(comm["id"], comm["rank"], comm["fresh"]) for comm in status["comms"] if comm.get("fresh")]
    return {
        "counts": counts,
        "busy": [process for process, status in enumerate(statuses) if status["busy"]],
        "steps": sum(status["steps"]["number"] for status in statuses if "steps" in status),
        "fresh": fresh,
    }


class StatusReporter:
    """Makes one node's reports.

    :param known: the statuses that the coordinator has kept.
    """

    def __init__(self, known: Sequence[RankStatus]) -> None:
        self._reported_stable_fields = _stable_fields(known)

    def report(self, statuses: list[RankStatus]) -> QuiesceReport:
        """Return a brief report if that says it all, and otherwise the whole statuses."""
        stable_fields = _stable_fields(statuses)
        if stable_fields == self._reported_stable_fields:
            return {"brief": brief_of(statuses)}
        self._reported_stable_fields = stable_fields
        return {"statuses": statuses}


def _stable_fields(statuses: Sequence[RankStatus]) -> list[dict[str, object]]:
    """Return the statuses without the values that a brief report carries."""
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
