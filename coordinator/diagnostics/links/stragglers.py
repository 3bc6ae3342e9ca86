"""Watches a job for the rank, node or link that all others wait for."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each
from cw_snapshot.coordinator.diagnostics.links.straggler_rules import (
    CollectiveMark,
    CommunicatorTimes,
    LaneStats,
    LinkEnd,
    RankId,
    Straggler,
    find_straggler,
    unknown,
)
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import ProcessWaits, WaitsAnswer, WaitsQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError

__all__ = ["Straggler", "StragglerMonitor", "recent_straggler", "straggler_of"]

_LONGEST_SECONDS = 600.0


class StragglerMonitor:
    """Checks a job for a straggler again and again. Keep one for as long as the job's incarnation and nodes
    stay the same.
    """

    def __init__(self, job: ClusterJob, cluster: Cluster) -> None:
        self._job = job
        self._cluster = cluster
        self._since = time.monotonic()
        self._seconds_to_clear = 0.0
        """After a straggler was named, for how long the ranks must be equal before the result is `none`."""

    def check(self) -> Straggler:
        """Look for the rank, node or link that slows the job, in the time since the last check that reached a
        result, so that no evidence counts twice.
        """
        now = time.monotonic()
        seconds = min(now - self._since, _LONGEST_SECONDS)
        straggler = recent_straggler(self._job, self._cluster, seconds)
        # Within a part of one long step, even a late rank may look equal.
        if straggler.kind == "none" and seconds < self._seconds_to_clear:
            return unknown("too little time has passed since the last result")
        if straggler.kind != "unknown":
            self._since = now
            self._seconds_to_clear = 0 if straggler.kind == "none" else seconds / 2
        return straggler


def recent_straggler(job: ClusterJob, cluster: Cluster, seconds: float) -> Straggler:
    """Look for a straggler in the last `seconds`. The result is `unknown` if a node can't be asked."""

    try:
        with cluster.connect(job.nodes) as clients:
            questions = {
                (node, tree): (clients[node], WaitsQuestion(job=job.id, seconds=seconds, tree=tree))
                for tree, node in enumerate(job.nodes)
            }
            answers = answers_of(ask_each(topics.WAITS, questions))
    except CwError as error:
        return unknown(error.message)
    return straggler_of([(node, answer) for (node, _), answer in answers.items()])


def straggler_of(trees: Sequence[tuple[str, WaitsAnswer]]) -> Straggler:
    """Return the rank, node or link that slows a job, from the timings of NCCL collectives and network
    connections that its trees have reported.

    :param trees: each tree's node, and the timings of its processes.
    """
    silent = [f"{node}: {tree['silent']}" for node, tree in trees if "silent" in tree]
    if silent:
        return unknown(*silent)
    processes = [(node, process) for node, tree in trees for process in tree["processes"]]
    return find_straggler(_groups(processes), list(_lanes(processes)))


def _groups(processes: Sequence[tuple[str, ProcessWaits]]) -> list[CommunicatorTimes]:
    marks_by_communicator: dict[tuple[str, int], dict[RankId, dict[int, CollectiveMark]]] = defaultdict(dict)
    untimed = set()
    for node, process in processes:
        comms = process.get("communicators", [])
        rank_number = process["rank"]
        if not comms:
            continue
        # A process that does not tell its rank in the job gets its rank in its largest communicator.
        if rank_number is None:
            rank_number = max(comms, key=lambda comm: comm["ranks"])["rank"]
        untimed |= {comm["id"] for comm in comms if comm.get("sent_to_itself")}
        rank = RankId(rank_number, node, process["pid"])
        for comm in comms:
            marks_by_communicator[comm["id"], comm["ranks"]][rank] = {
                mark["before"]: CollectiveMark(mark["at_us"] / 1e6, mark["inside_us"] / 1e6)
                for mark in comm["marks"]
            }
    return [
        CommunicatorTimes(size, marks, name not in untimed)
        for (name, size), marks in marks_by_communicator.items()
    ]


def _lanes(processes: Sequence[tuple[str, ProcessWaits]]) -> Iterator[LaneStats]:
    """Yield each connection of our net plugin whose two ends have reported, with its sender's figures."""
    ends = []
    for node, process in processes:
        ends += [(LinkEnd(node, lane["nic"]), lane) for lane in process.get("lanes", [])]
    targets = {lane["id"]: end for end, lane in ends if lane["role"] == "receive"}
    for end, lane in ends:
        if lane["role"] == "send" and lane["id"] in targets:
            busy = lane["waited_us"] / max(1, lane["span_us"])
            yield LaneStats(
                end, targets[lane["id"]], lane["samples"], busy, lane["rate"], lane["chunk_us"] / 1e6
            )
