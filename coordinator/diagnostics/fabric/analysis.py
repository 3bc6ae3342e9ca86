"""Judges one reading of the probes. verdict.py explains the result and its terms. Pure.

Links are numbered as in `LinkTable`: of N NICs, NIC n sends over link n, and receives over link N + n.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from cw_snapshot.coordinator.diagnostics.fabric.clocks import PairDelays
from cw_snapshot.coordinator.diagnostics.fabric.links import UNSEEN, LinkKind, LinkTable
from cw_snapshot.coordinator.diagnostics.fabric.locate import SuspectLinks, find_suspects, link_totals
from cw_snapshot.coordinator.diagnostics.fabric.readings import FlowReadings, Integers
from cw_snapshot.coordinator.diagnostics.fabric.verdict import (
    DrawnLink,
    FabricFault,
    FabricLink,
    InconclusiveFinding,
    NetworkVerdict,
    Symptom,
)
from cw_snapshot.coordinator.protocol.messages.probes import LATE_NANOSECONDS
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text

LEAST_PROBES = 300
"""A link with fewer is unknown: even if none is lost, it may lose 1 %."""
MAX_CANDIDATES = 8
MAX_DRAWN = 600
MAX_UNKNOWN = 1000
_USUAL_LOSS = 1e-5
"""The share of probes that a healthy link may lose."""
_USUAL_LATE = 0.02
"""The share of probes that may be late on a healthy link. A host that is busy stamps some probes late."""
_SEEN_SHARE = 0.99
"""The share of links that must be seen for "clear". In a large fabric, some route has always just changed."""
_SLOW_SHARE = 0.75
"""A NIC is suspected of a standing queue if its round trips to this share of its peers are slow."""
_LATE = f"over {LATE_NANOSECONDS / 1e6:g} ms"
_LEAF_TIER = 1
_SYMPTOMS: tuple[Symptom, ...] = ("loss", "queue")


@dataclass(slots=True)
class _Suspicions:
    """The parts of a `NetworkVerdict` that grow with each symptom."""

    faults: list[FabricFault] = field(default_factory=list)
    doubts: list[InconclusiveFinding] = field(default_factory=list)
    unnamed: list[FabricFault] = field(default_factory=list)
    affected: dict[FabricLink, set[str]] = field(default_factory=dict)
    flows: list[int] = field(default_factory=list)
    links: dict[int, bool] = field(default_factory=dict)
    """For each suspected link, whether its fault is certain."""


@dataclass(frozen=True)
class FabricAnalysis:
    """Judges one reading. Without all NICs of the `required` nodes, or else of those that answer, the network
    is not clear.
    """

    flows: FlowReadings
    table: LinkTable
    pairs: PairDelays
    switches: Mapping[str, str] = field(default_factory=dict)
    """The names of switches, by address."""
    silent: Mapping[str, str] = field(default_factory=dict)
    """For each node or NIC (NODE:NAME) that is left out, why."""
    required: Collection[str] = ()
    look_up: Callable[[str], str] = str
    """Returns a name for a switch's address. It is asked only about suspects."""

    def verdict(self, symptoms: Collection[Symptom] = _SYMPTOMS) -> NetworkVerdict:
        flows = self.flows
        table = self.table
        link_count = len(self.table.kinds)
        suspicions = _Suspicions()
        self._add_nics_without_carrier(suspicions)
        for symptom in symptoms:
            self._add_suspects(symptom, suspicions)
        nothing_has_arrived = flows.sent.any() and (flows.hops < 0).all()
        if nothing_has_arrived:
            suspicions.doubts = [
                InconclusiveFinding(
                    "no probe has arrived: a firewall must pass UDP between any ports of the nodes"
                )
            ]
        if "queue" in symptoms:
            self._add_standing_queues(suspicions)
        suspected_links = suspicions.links

        # Find the links that are not suspected, but have had too few probes to count as clear.
        probes_of = link_totals(table.paths, flows.sent, link_count)
        lost = link_totals(table.paths, flows.lost, link_count)
        seen = probes_of >= LEAST_PROBES
        lacks_probes = ~seen & (table.kinds != LinkKind.GROUP)
        unseen = np.setdiff1d(np.flatnonzero(lacks_probes), np.array([*suspected_links], np.int64))
        unseen_nic_links = unseen[unseen < 2 * len(flows.nics)].tolist()
        node_of_unseen_link = {
            number: flows.nics[number % len(flows.nics)].node for number in unseen_nic_links
        }
        suspicions.doubts += self._gaps(
            node_of_unseen_link,
            enough=bool(seen.sum() > _SEEN_SHARE * (seen.sum() + len(unseen))),
            queues="queue" in symptoms,
        )
        unknown = [self._link(number) for number in unseen[:MAX_UNKNOWN].tolist()]
        unknown += [
            FabricLink(source=UNSEEN, target=self.switches[address], kind="switches", port=address)
            for address in table.unused[: MAX_UNKNOWN - len(unknown)]
        ]

        # The 95 % upper bound on each link's loss: 3/n if none of n probes is lost, and more with each loss.
        bounds = (lost + 3 + 1.7 * np.sqrt(lost))[seen] / probes_of[seen]
        return NetworkVerdict(
            faults=suspicions.faults,
            doubts=suspicions.doubts,
            seconds=flows.seconds,
            seen=int(seen.sum()),
            least_probes=int(probes_of[seen].min()) if seen.any() else 0,
            loss_bound=min(1.0, float(bounds.max())) if seen.any() else 1.0,
            unknown=unknown,
            unknown_count=len(unseen) + len(table.unused),
            unseen_nodes=set(node_of_unseen_link.values()),
            untraced=table.untraced,
            silent=self.silent,
            drawn=list(self._drawn(suspected_links, seen.tolist())),
            suspect_flows=suspicions.flows,
            nodes=frozenset(nic.node for nic in flows.nics),
            affected=suspicions.affected,
            unnamed=suspicions.unnamed,
        )

    def _add_nics_without_carrier(self, suspicions: _Suspicions) -> None:
        for number, nic in enumerate(self.flows.nics):
            if not nic.carrier:
                link = self._link(number, self.look_up)
                evidence = "the NIC is down, or has no carrier"
                suspicions.faults.append(FabricFault(link, "loss", share=1.0, evidence=evidence))
                receiving_link = len(self.flows.nics) + number
                suspicions.links |= {number: True, receiving_link: True}

    def _add_suspects(self, symptom: Symptom, suspicions: _Suspicions) -> None:
        """Add the links that show this symptom: those that lose probes, or those that delay them."""
        flows = self.flows
        table = self.table
        if symptom == "loss":
            probes = flows.sent
            bad = flows.lost
            healthy_share = _USUAL_LOSS
        else:
            probes = flows.timed
            bad = flows.late
            healthy_share = _USUAL_LATE
        suspects = list(find_suspects(table.paths, probes, bad, len(table.kinds), healthy_share))
        guessed_links = self._certain_only_by_guess(suspects, probes, bad, healthy_share)

        for suspect in suspects:
            self._add_suspect(symptom, suspect, guessed_links, suspicions)

        # Flows whose route is not known can name no link, but do not clear any either.
        tried = int(probes[table.pathless].sum())
        failed = int(bad[table.pathless].sum())
        if failed >= 3 + 3 * healthy_share * tried:
            what = "lost" if symptom == "loss" else "late"
            where = "on flows whose route is changing, or has a switch that does not answer traces"
            suspicions.doubts.append(InconclusiveFinding(f"{failed:,} probes {what} {where}"))

    def _add_suspect(
        self, symptom: Symptom, suspect: SuspectLinks, guessed_links: set[int], suspicions: _Suspicions
    ) -> None:
        """Add a fault for the suspect's first link if that is certain, or else a doubt with its links."""
        flows = self.flows
        table = self.table
        numbers = suspect.links[:MAX_CANDIDATES]
        links = [self._link(number, self.look_up) for number in numbers]
        evidence = self._evidence(symptom, suspect)
        fault = FabricFault(links[0], symptom, suspect.bad / suspect.probes, evidence)

        # With few routes known, a NIC may only seem to be what the bad flows have in common.
        is_partly_traced_nic = links[0].kind == "nic" and bool(
            table.partly_traced[numbers[0] % len(flows.nics)]
        )
        needs_more_traces = is_partly_traced_nic or numbers[0] in guessed_links
        certain = suspect.certain and not needs_more_traces
        if needs_more_traces:
            evidence += "; routers have answered only some traces, so probe for longer"

        if certain:
            suspicions.faults.append(fault)
        else:
            suspicions.doubts.append(InconclusiveFinding(evidence, links))
            if suspect.strong and (table.kinds[suspect.links] == LinkKind.SWITCHES).all():
                caveat = "the fault may be on another link between switches"
                suspicions.unnamed.append(replace(fault, evidence=f"{evidence}; {caveat}"))
        suspicions.affected |= self._affected(links[0], suspect)
        suspicions.links |= {number: suspicions.links.get(number) or certain for number in numbers}
        suspicions.flows += flows.ids[suspect.flows].tolist()

    def _certain_only_by_guess(
        self, suspects: list[SuspectLinks], probes: Integers, bad: Integers, healthy_share: float
    ) -> set[int]:
        """Return the suspected links at a leaf that only look certain because of a guess.

        Until a flow's first hop answers a trace, it is `assumed` to be that of the NIC's other flows. That
        may be wrong for a bonded NIC, which has two leaves. So the search is repeated without those flows.
        """
        table = self.table
        assumed = self.flows.assumed
        source_tier, target_tier = table.tiers[table.ends].T
        at_first_hop = np.where(table.kinds == LinkKind.NIC, target_tier, source_tier) == _LEAF_TIER
        links = {
            int(suspect.links[0])
            for suspect in suspects
            if suspect.certain and at_first_hop[suspect.links[0]]
        }
        if not links or not assumed.any():
            return set()
        proven = find_suspects(
            table.paths, probes * ~assumed, bad * ~assumed, len(table.kinds), healthy_share
        )
        return links - {int(suspect.links[0]) for suspect in proven if suspect.certain}

    def _affected(self, link: FabricLink, suspect: SuspectLinks) -> dict[FabricLink, set[str]]:
        """Return the nodes that a leaf's link may slow: the leaf's own, and those whose flows cross it."""
        flows = self.flows
        table = self.table
        ends = table.ends[suspect.links[0]]
        if _LEAF_TIER not in table.tiers[ends]:
            return {}
        leaf_of_nic = table.ends[: len(flows.nics), 1]
        on_leaf = np.flatnonzero(np.isin(leaf_of_nic, ends))
        nics = np.concatenate([on_leaf, flows.source[suspect.flows], flows.target[suspect.flows]])
        return {link: {flows.nics[nic].node for nic in np.unique(nics).tolist()}}

    def _link(self, number: int, look_up: Callable[[str], str] = str) -> FabricLink:
        table = self.table
        nics = self.flows.nics
        source, target = (look_up(table.names[end]) for end in table.ends[number])
        port = self.flows.addresses[table.ports[number]] if table.ports[number] >= 0 else None
        if table.kinds[number] == LinkKind.NIC:
            return FabricLink(source, target, "nic", port, nics[number % len(nics)].node)
        return FabricLink(
            source, target, "group" if table.kinds[number] == LinkKind.GROUP else "switches", port
        )

    def _evidence(self, symptom: Symptom, suspect: SuspectLinks) -> str:
        flows = self.flows
        bad = (flows.lost if symptom == "loss" else flows.late)[suspect.flows]
        what = "lost" if symptom == "loss" else f"{_LATE} late"
        share = f"{100 * suspect.bad / suspect.probes:.3g} %"
        parts = [
            f"{suspect.bad:,} of {suspect.probes:,} probes {what} ({share}), "
            f"on {np.count_nonzero(bad)} of {len(bad)} flows"
        ]
        # Every eighth probe is full-sized, so a wrong MTU loses well under a quarter of all.
        could_be_mtu = symptom == "loss" and suspect.bad >= 5 and suspect.probes > 4 * suspect.bad
        if could_be_mtu and not flows.lost_small[suspect.flows].any():
            parts.append("only full-sized probes are lost, so compare the MTUs")
        if self.table.kinds[suspect.links[0]] == LinkKind.TRACES_END:
            parts.append(
                "the traces of these flows end at this link's first switch, so check the next link, "
                "the next switch and its link back"
            )
        return "; ".join(parts)

    def _add_standing_queues(self, suspicions: _Suspicions) -> None:
        """Add a doubt for each NIC whose round trips are slow.

        A queue of constant length on a NIC's link makes no probe later than the others. It shows only in
        round trips, which have no direction.
        """
        targets = self.pairs.lines.target
        nic_count = len(self.flows.nics)
        slow_peers = np.bincount(targets, self.pairs.slow, nic_count)
        peers = np.bincount(targets, minlength=nic_count)
        is_slow = (slow_peers > 1) & (slow_peers >= _SLOW_SHARE * peers)
        for nic in np.flatnonzero(is_slow).tolist()[:MAX_CANDIDATES]:
            links = (nic, nic_count + nic)
            if suspicions.links.keys().isdisjoint(links):
                suspicions.links |= dict.fromkeys(links, False)
                what = (
                    f"even the fastest round trips of {self.flows.nics[nic]} are {_LATE} longer than others"
                )
                evidence = f"{what}: a standing queue, or a long cable"
                candidates = [self._link(number, self.look_up) for number in links]
                suspicions.doubts.append(InconclusiveFinding(evidence, candidates))

    def _gaps(
        self, unseen: Mapping[int, str], *, enough: bool, queues: bool
    ) -> Iterator[InconclusiveFinding]:
        """Yield what should have been seen, and was not.

        :param unseen: the NICs' links that have had too few probes, each with its node.
        :param enough: whether a large enough share of all links was seen.
        :param queues: whether the verdict is about queues too, which needs timestamps.
        """
        required = set(self.required)
        flows = self.flows
        absent = [name for name in self.silent if name.partition(":")[0] in required]
        if absent:
            more = f", and {len(absent) - 1} more" if len(absent) > 1 else ""
            yield InconclusiveFinding(
                f"{absent[0]} is left out{more}: {self.silent[absent[0]]}", left_out=absent[0]
            )

        unseen_links = [link for link, node in unseen.items() if node in required or not required]
        if unseen_links or not enough:
            yield InconclusiveFinding(
                f"too few probes have been counted: a link needs {LEAST_PROBES}",
                list(map(self._link, unseen_links[:MAX_CANDIDATES])),
            )
        elif queues:
            arrived = np.bincount(flows.source, flows.sent - flows.lost, len(flows.nics))
            timed = np.bincount(flows.source, flows.timed, len(flows.nics))
            untimed = (arrived >= LEAST_PROBES) & (timed == 0)
            nic_names = Counter(
                flows.nics[nic].name for nic in np.flatnonzero(untimed) if flows.nics[nic].node in required
            )
            if nic_names:
                yield InconclusiveFinding(
                    f"queues can't be seen: probes from {nodes_text(nic_names)} have no timestamps yet, "
                    "or the NIC's driver gives none"
                )

    def _drawn(self, suspected_links: Mapping[int, bool], seen: list[bool]) -> Iterator[DrawnLink]:
        ends = self.table.ends
        tiers = self.table.tiers[self.table.ends]
        is_drawn = (tiers >= 0).all(axis=1)
        if is_drawn.sum() > MAX_DRAWN:
            is_drawn &= np.isin(ends, ends[list(suspected_links)]).any(axis=1)
        # Suspects come first, so that the limit drops other links.
        numbers = sorted(np.flatnonzero(is_drawn).tolist(), key=lambda number: number not in suspected_links)
        for number in numbers[:MAX_DRAWN]:
            link = self._link(number)
            heights = (int(tiers[number, 0]), int(tiers[number, 1]))
            if number in suspected_links:
                is_certain = suspected_links[number]
                yield DrawnLink(link, heights, "faulty" if is_certain else "candidate")
            else:
                yield DrawnLink(link, heights, "clear" if seen[number] else "unknown")
