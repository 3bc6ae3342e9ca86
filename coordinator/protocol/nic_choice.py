"""Choosing the NIC over which ranks will meet in UP, before the cut. Pure.

NCCL makes a communicator over one NIC, whatever carries its data. A job that outlives that NIC would not
outlive a take.

A *site* is the ranks of one tree that have one network namespace and bootstrap address. Sites that share
communicators form a ring, in which each connects to the next. That finds any dead NIC and any partition, and
costs a node the same at every size. Only a ring that fails tries its other NICs, all at once.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch, QuiesceStep
from cw_snapshot.coordinator.protocol.transport import Facts

DEFAULT_NIC = ""
"""In place of a NIC's name: the address that NCCL has chosen."""
BUSY_REPORT = {"statuses": [{"pid": 0, "busy": True, "comms": [], "counts": {}}]}
"""Part of a node's first question. An older coordinator reads only this, and so answers with a target."""
_MAX_REASONS = 8


class NicStep(StrEnum):
    """What all nodes do next, with a value for each of their sites."""

    PROBE = "probe"
    BIND = "bind"
    REFUSE = "refuse"


@dataclass(slots=True)
class _RankGroup:
    member: str
    comms: Sequence[str]
    told: Facts | None
    """`address`, `listeners` by NIC, their `token`, and `binds` if it can use another NIC. None for a tree
    whose agent is too old."""
    asked: Facts = field(default_factory=dict)
    reached: Sequence[str] = ()
    nic: str = DEFAULT_NIC


@dataclass(slots=True)
class _Ring:
    sites: list[_RankGroup]
    unchecked: list[str]
    """Members with an older agent."""
    nics: Sequence[str] = (DEFAULT_NIC,)
    """Those being tried."""
    faults: list[str] = field(default_factory=list)

    def pairs(self) -> Iterator[tuple[_RankGroup, _RankGroup, Facts]]:
        for site, following in zip(self.sites, self.sites[1:] + self.sites[:1], strict=True):
            yield site, following, following.told or {}

    def assign_probes(self) -> None:
        for site, _, told in self.pairs():
            site.asked = {
                n: [*told["listeners"][n], told["token"]] for n in self.nics if n in told["listeners"]
            }

    def evaluate(self) -> bool:
        """False if no NIC is left to try."""
        for nic in self.nics:
            if all(nic in site.reached for site in self.sites):
                self.nics = ()
                for site in self.sites:
                    site.nic = nic
                return True
        if not self.nics:
            return True
        self.faults += [
            f"{site.member or 'this node'} does not reach {following.member or 'itself'} at "
            + (f"{told['listeners'][nic][0]} ({nic})" if nic else told["address"])
            for nic in self.nics
            for site, following, told in self.pairs()
            if nic not in site.reached
        ]
        if DEFAULT_NIC not in self.nics:
            return False
        told = [site.told or {} for site in self.sites]
        self.nics = sorted(set.intersection(*(set(one["listeners"]) for one in told)) - {DEFAULT_NIC})
        if self.unchecked or not all(one["binds"] for one in told):
            self.faults.insert(0, "an agent or the job's libcwnccl.so is too old to use another NIC")
            return False
        if not self.nics:
            self.faults.insert(0, "the nodes have no other NIC of the same name that the job may use")
        return bool(self.nics)


def _rings(sites: Sequence[_RankGroup]) -> list[_Ring]:
    parents: dict[str, str] = {}

    def root(comm: str) -> str:
        while (parent := parents.setdefault(comm, comm)) != comm:
            parents[comm] = parents[parent]
            comm = parent
        return comm

    for site in sites:
        for comm in site.comms:
            parents[root(comm)] = root(site.comms[0])
    rings: dict[str, _Ring] = {}
    for site in sites:
        if site.comms:
            ring = rings.setdefault(root(site.comms[0]), _Ring([], []))
            if site.told is None:
                ring.unchecked.append(site.member)
            else:
                ring.sites.append(site)
    return list(rings.values())


class QuiesceRounds:
    """The coordinator's side of the phase CUT. Members with an older agent wait, frozen, for the choice."""

    def __init__(self, cut: QuiesceSearch) -> None:
        self._cut = cut
        self._sites: dict[str, list[_RankGroup]] = {}
        self._rings: list[_Ring] = []

    def __call__(self, reports: Mapping[str, Facts], now: float) -> Mapping[str, Facts]:
        if any("sites" in report for report in reports.values()):
            self._begin(reports)
            return self._probe(reports)
        if not any("reached" in report for report in reports.values()):
            return self._cut(reports, now)
        for member, sites in self._sites.items():
            for site, reached in zip(sites, reports[member]["reached"], strict=True):
                site.reached = reached
        if failed := [ring for ring in self._rings if not ring.evaluate()]:
            why = [fault for ring in failed for fault in ring.faults][:_MAX_REASONS]
            return self._replies(reports, {m: {"step": NicStep.REFUSE, "why": why} for m in self._sites})
        if any(ring.nics for ring in self._rings):
            return self._probe(reports)
        replies = {
            member: {"step": NicStep.BIND, "values": [site.nic for site in sites]}
            for member, sites in self._sites.items()
        }
        # One node notes it for all.
        replies[min(replies)] |= {
            "avoided": [fault for ring in self._rings for fault in ring.faults][:_MAX_REASONS],
            "unchecked": [member for ring in self._rings for member in ring.unchecked][:_MAX_REASONS],
        }
        return self._replies(reports, replies)

    def _begin(self, reports: Mapping[str, Facts]) -> None:
        everybody = []
        for member, report in sorted(reports.items()):
            if "sites" in report:
                self._sites[member] = [_RankGroup(member, told["comms"], told) for told in report["sites"]]
                everybody += self._sites[member]
            else:
                comms = [comm["id"] for status in report["statuses"] for comm in status["comms"]]
                everybody.append(_RankGroup(member, comms, None))
        self._rings = _rings(everybody)

    def _probe(self, reports: Mapping[str, Facts]) -> dict[str, Facts]:
        for ring in self._rings:
            ring.assign_probes()
        values = {member: [site.asked for site in sites] for member, sites in self._sites.items()}
        return self._replies(reports, {m: {"step": NicStep.PROBE, "values": v} for m, v in values.items()})

    @staticmethod
    def _replies(reports: Mapping[str, Facts], replies: Mapping[str, Facts]) -> dict[str, Facts]:
        return {
            member: replies.get(member)
            or {"step": QuiesceStep.TARGET, "values": [{} for _ in report["statuses"]]}
            for member, report in reports.items()
        }
