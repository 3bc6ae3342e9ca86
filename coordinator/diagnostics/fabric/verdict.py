"""What the probes say: which links are faulty, or that the network is clear, or why that is unsure. Pure.

NICs send each other flows: series of UDP probes that each keep to one route (docs/internals/probes.md). A bad
link has one of two symptoms: `loss` of probes, or a `queue` that makes them late. locate.py finds the
suspects for each symptom, and analysis.py turns them into one of three states:

    faulty   There is a fault: a link is named, since no other explains its bad probes as well.
    unsure   There are only doubts: the evidence is weak, fits several candidate links, or has gaps.
    clear    There are neither. Each NIC's links, and 99 % of all links on the routes, must have been "seen",
             which means that at least 300 probes have crossed them.

Routes are found by traces, as traceroute does. A leaf is the switch that a NIC is plugged into. Where no
route can be traced, the NICs of a zone or subnet form a group, with one link into it and one out of it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from typing import Literal, TypedDict

from cw_snapshot.errors import ExitCode

Symptom = Literal["loss", "queue"]


@dataclass(frozen=True, slots=True)
class FabricLink:
    """One direction of a link. An end is a NIC (NODE:NAME), a switch, a group of NICs, or "?" if it is
    hidden.
    """

    source: str
    target: str
    kind: Literal["nic", "switches", "group"]
    port: str | None = None
    """The address at which it enters a switch. It tells parallel links apart."""
    node: str | None = None
    """For a NIC's link, the node of that NIC."""

    def __str__(self) -> str:
        return f"{self.source} -> {self.target}"

    @property
    def with_port(self) -> str:
        return str(self) if self.port in (None, self.target) else f"{self} (port {self.port})"


@dataclass(frozen=True, slots=True)
class FabricFault:
    link: FabricLink
    symptom: Symptom
    share: float
    """The share of the link's probes that are lost or late."""
    evidence: str


@dataclass(frozen=True, slots=True)
class InconclusiveFinding:
    """A doubt: why the network is not clear, although no link can be named for it."""

    evidence: str
    candidates: list[FabricLink] = field(default_factory=list)
    left_out: str = ""
    """The node or NIC that it names as not probed."""


@dataclass(frozen=True, slots=True)
class DrawnLink:
    link: FabricLink
    tiers: tuple[int, int]
    """Of its ends: 0 for a NIC, 1 for a leaf, and so on."""
    state: Literal["clear", "faulty", "candidate", "unknown"]


@dataclass(frozen=True, slots=True)
class OneWayDelay:
    source: str
    target: str
    delay_us: float
    error_us: float


class NetworkVerdictJson(TypedDict):
    verdict: str
    faults: list[dict[str, object]]
    doubts: list[dict[str, object]]
    seconds: float
    links_seen: int
    least_probes: int
    loss_bound: float
    links_unknown: int
    unknown: list[dict[str, object]]
    untraced: dict[str, str]
    silent: dict[str, str]
    pod_network: bool
    delays: list[dict[str, object]]


@dataclass(frozen=True, slots=True)
class NetworkVerdict:
    faults: list[FabricFault]
    doubts: list[InconclusiveFinding]
    seconds: float
    seen: int
    """How many links have had `analysis.LEAST_PROBES`."""
    least_probes: int
    loss_bound: float
    """At 95 % confidence, no link that was seen loses a larger share."""
    unknown: list[FabricLink]
    """Links with fewer probes, and ports in the cluster file that no flow enters by; at most
    `analysis.MAX_UNKNOWN`.
    """
    untraced: Mapping[str, str]
    """For each network without routes, why. Of it, only the links of NICs and groups are seen."""
    silent: Mapping[str, str]
    """For each node or NIC that is left out, why."""
    drawn: list[DrawnLink]
    """The traced links for a picture: all, or beyond `analysis.MAX_DRAWN` those at the ends of suspects."""
    suspect_flows: list[int]
    """The flows that cross a faulty link or a candidate. They are traced again before that is reported."""
    unknown_count: int = 0
    unseen_nodes: Collection[str] = ()
    """The nodes with a link that is unknown."""
    affected: Mapping[FabricLink, Collection[str]] = field(default_factory=dict)
    """For a faulty link of a leaf, the nodes that it may slow. One higher up may slow any."""
    unnamed: list[FabricFault] = field(default_factory=list)
    """For each doubt that is surely a fault between switches, as of a whole spine, its first candidate."""
    delays: list[OneWayDelay] = field(default_factory=list)
    nodes: frozenset[str] = frozenset()
    """The nodes whose probes were read."""
    pod_network: bool = False
    """Whether agents have probed from inside Kubernetes pods, which lack their nodes' NICs."""

    @property
    def subject(self) -> str:
        """The name of what was judged."""
        return "the pods' network" if self.pod_network else "the network"

    @property
    def not_probed(self) -> str:
        """A sentence on the networks that the agents can't reach, or ""."""
        if not self.pod_network:
            return ""
        return "not probed: NICs that the agents' pods lack, such as the nodes' RoCE or InfiniBand NICs"

    @property
    def state(self) -> Literal["faulty", "unsure", "clear"]:
        if self.faults:
            return "faulty"
        return "unsure" if self.doubts else "clear"

    @property
    def exit_code(self) -> ExitCode:
        return {"faulty": ExitCode.FAILURES, "unsure": ExitCode.WARNINGS, "clear": ExitCode.OK}[self.state]

    def fault_beyond(self, node: str) -> FabricFault | None:
        """Return a fault between switches, if there is one and nothing speaks against this node's
        own links.
        """
        left_out = node not in self.nodes or any(name.partition(":")[0] == node for name in self.silent)
        if left_out or node in self.unseen_nodes:  # the probes can't clear its own links
            return None
        suspects = [fault.link for fault in self.faults]
        for doubt in self.doubts:
            suspects += doubt.candidates
        if any(link.node == node for link in suspects):
            return None

        for fault in (*self.faults, *self.unnamed):
            may_slow_node = fault.link not in self.affected or node in self.affected[fault.link]
            if fault.link.kind == "switches" and may_slow_node:
                return fault
        return None

    def to_json(self) -> NetworkVerdictJson:
        return {
            "verdict": self.state,
            "faults": list(map(asdict, self.faults)),
            "doubts": list(map(asdict, self.doubts)),
            "seconds": round(self.seconds, 1),
            "links_seen": self.seen,
            "least_probes": self.least_probes,
            "loss_bound": self.loss_bound,
            "links_unknown": self.unknown_count,
            "unknown": list(map(asdict, self.unknown)),
            "untraced": dict(self.untraced),
            "silent": dict(self.silent),
            "pod_network": self.pod_network,
            "delays": list(map(asdict, self.delays)),
        }
