"""Choose the NIC over which NCCL will recreate its communicators after a take. This module does no I/O.

NCCL bootstraps a communicator over one NIC, whatever carries its data. A job can survive the loss of that
NIC, but it would not survive its next take. So the NICs are tested before the ranks are frozen.

A *rank group* (`site` on the wire) is the ranks of one tree that have one network namespace and bootstrap
address. Groups that share communicators form a ring, in which each connects to the next. That finds any dead
NIC and any partition, and costs a node the same at every size. Only a ring that fails tries its other NICs,
all at once.

If a connection takes more than 6 s, the ring tries the NICs that `CWSNAP_NET_IFNAME` names, or else
`NCCL_SOCKET_IFNAME`. For this take, the ranks use the first NIC that works on all nodes.

`QuiesceRounds` leads this choice, and the two searches that follow it. In each round, every participant sends
a report and waits for a reply. A field of the reports shows the stage:

    field      the participants have         the reply
    sites      listed their rank groups      `probe`: test the NIC that NCCL has chosen
    reached    tested connections            `bind` to a NIC that works, `probe` the others, or `refuse`
    seeking    reported training steps       from the search for the end of a step (step_end.py)
    (other)    reported NCCL call counts     from the search for a quiesce point (quiesce.py)
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.coordinator.protocol.messages.quiesce import (
    BindReply,
    FailureReply,
    ProbeReply,
    ProbeTargets,
    QuiesceReply,
    QuiesceReport,
    RankGroupJson,
)
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.coordinator.protocol.step_end import StepEndSearch

DEFAULT_NIC = ""
"""A placeholder for a NIC's name that means: keep the address that NCCL itself chose for setting up
communicators.
"""
_MAX_REASONS = 8


@dataclass(slots=True)
class _RankGroup:
    participant: str
    report: RankGroupJson
    targets: ProbeTargets = field(default_factory=dict)
    """By NIC, the next group's listener, to which this group is to connect in the current round."""
    reached: Sequence[str] = ()
    """The NICs over which that has succeeded."""
    nic: str = DEFAULT_NIC
    """The NIC that was chosen."""


@dataclass(slots=True)
class _Ring:
    groups: list[_RankGroup]
    nics: Sequence[str] = (DEFAULT_NIC,)
    """The names of the NICs over which these groups of ranks are now testing connections to each other; empty
    once a NIC is chosen for recreating their NCCL communicators.
    """
    faults: list[str] = field(default_factory=list)

    @property
    def has_chosen(self) -> bool:
        return not self.nics

    def pairs(self) -> Iterator[tuple[_RankGroup, _RankGroup]]:
        return zip(self.groups, self.groups[1:] + self.groups[:1], strict=True)

    def assign_probes(self) -> None:
        for group, following in self.pairs():
            listeners = following.report["listeners"]
            token = following.report["token"]
            group.targets = {nic: (*listeners[nic], token) for nic in self.nics if nic in listeners}

    def advance(self) -> bool:
        """Evaluate a round of test connections, in which each group of ranks connects to the next in a ring.
        Choose for NCCL a NIC on which all succeeded, or else pick the NICs to test next. Return False if no
        NIC is left to test.
        """
        if self.has_chosen:
            return True
        for nic in self.nics:
            if all(nic in group.reached for group in self.groups):
                self.nics = ()
                for group in self.groups:
                    group.nic = nic
                return True

        for nic in self.nics:
            for group, following in self.pairs():
                if nic not in group.reached:
                    self.faults.append(_describe_fault(group, following, nic))
        has_tried_other_nics = DEFAULT_NIC not in self.nics
        if has_tried_other_nics:
            return False

        reports = [group.report for group in self.groups]
        common_nics = set.intersection(*(set(report["listeners"]) for report in reports))
        self.nics = sorted(common_nics - {DEFAULT_NIC})
        if not self.nics:
            self.faults.insert(0, "the nodes have no other NIC of the same name that the job may use")
        return bool(self.nics)


def _describe_fault(group: _RankGroup, following: _RankGroup, nic: str) -> str:
    if nic == DEFAULT_NIC:
        target = following.report["address"]
    else:
        address, _ = following.report["listeners"][nic]
        target = f"{address} ({nic})"
    sender = group.participant or "this node"
    receiver = following.participant or "itself"
    return f"{sender} does not reach {receiver} at {target}"


def _rings(groups: Sequence[_RankGroup]) -> list[_Ring]:
    """Arrange groups of ranks (those of one tree with one bootstrap address) in rings, in which each tests
    its connection to the next. Groups that share NCCL communicators, directly or through others, are in the
    same ring.
    """
    # Union-find: all communicators of one group get the same root, and each root becomes one ring.
    parents: dict[str, str] = {}

    def root(comm: str) -> str:
        while parents.setdefault(comm, comm) != comm:
            parent = parents[comm]
            parents[comm] = parents[parent]
            comm = parent
        return comm

    for group in groups:
        comms = group.report["comms"]
        for comm in comms:
            parents[root(comm)] = root(comms[0])

    rings: dict[str, _Ring] = {}
    for group in groups:
        comms = group.report["comms"]
        if comms:
            rings.setdefault(root(comms[0]), _Ring(groups=[])).groups.append(group)
    return list(rings.values())


class QuiesceRounds:
    """The coordinator's side of the phase CUT of a take: first choose the NICs over which NCCL will recreate
    its communicators, then search for the end of a step, and then for a quiesce point.

    :param step_wait: how long the search for the end of a step may last.
    """

    def __init__(self, search: QuiesceSearch, step_wait: timedelta = timedelta()) -> None:
        self._search = search
        self._step_end = StepEndSearch(step_wait)
        self._groups: dict[str, list[_RankGroup]] = {}
        self._rings: list[_Ring] = []
        self._has_sought = False

    def __call__(self, reports: Mapping[str, QuiesceReport], now: float) -> Mapping[str, QuiesceReply]:
        """Answer one round of reports. Their fields show which stage the participants are in."""
        if any("sites" in report for report in reports.values()):
            self._begin(reports)
            return self._probe()
        if any("seeking" in report for report in reports.values()):
            return self._seek(reports, now)
        if any("reached" in report for report in reports.values()):
            return self._answer_probe_results(reports)
        return self._search(reports, now)

    def _answer_probe_results(self, reports: Mapping[str, QuiesceReport]) -> Mapping[str, QuiesceReply]:
        """Answer a round of test connections: refuse, bind to the NICs that work, or probe the others."""
        for participant, groups in self._groups.items():
            for group, reached in zip(groups, reports[participant]["reached"], strict=True):
                group.reached = reached
        failed_rings = []
        for ring in self._rings:
            has_nic_left = ring.advance()
            if not has_nic_left:
                failed_rings.append(ring)

        if failed_rings:
            why = [fault for ring in failed_rings for fault in ring.faults][:_MAX_REASONS]
            return dict.fromkeys(self._groups, FailureReply(step="refuse", why=why))
        if all(ring.has_chosen for ring in self._rings):
            return self._bindings()
        return self._probe()

    def _seek(self, reports: Mapping[str, QuiesceReport], now: float) -> dict[str, QuiesceReply]:
        """Answer one round of the search for the end of a training step."""
        # Give the later search for a quiesce point the ranks' statuses now. In this first round the ranks
        # still run, so that costly work adds nothing to the pause.
        if not self._has_sought:
            self._has_sought = True
            self._search.learn({name: report["seeking"]["ranks"] for name, report in reports.items()})
        return self._step_end(reports, now)

    def _bindings(self) -> dict[str, BindReply]:
        """Return the NIC that each participant's groups have found to work."""
        replies: dict[str, BindReply] = {
            participant: {"step": "bind", "values": [group.nic for group in groups]}
            for participant, groups in self._groups.items()
        }
        # Only one node gets this list, so that the user is warned once.
        faults = [fault for ring in self._rings for fault in ring.faults]
        replies[min(replies)]["avoided"] = faults[:_MAX_REASONS]
        return replies

    def _begin(self, reports: Mapping[str, QuiesceReport]) -> None:
        for name, report in sorted(reports.items()):
            self._groups[name] = [_RankGroup(name, group) for group in report["sites"]]
        self._rings = _rings([group for groups in self._groups.values() for group in groups])

    def _probe(self) -> dict[str, ProbeReply]:
        for ring in self._rings:
            ring.assign_probes()
        return {
            name: {"step": "probe", "values": [group.targets for group in groups]}
            for name, groups in self._groups.items()
        }
