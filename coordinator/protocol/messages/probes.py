"""The questions of `network probe` and `network audit` (docs/internals/probes.md); topics.py
explains topics.

A *probe* is a numbered UDP datagram. A *flow* is the probes from one source port of a NIC to another NIC,
which all take one route. A *run* is a set of flows across the cluster. Nothing is echoed, so a node reports
on what it sends in each flow, and on what it receives in the *opposite* flow.

The command lists each node's NICs (`NIC_FACTS`), opens ports on them (`PROBE_OPEN`), and hands out the flows
(`PROBE_START`). For a verdict it asks `PROBE_READ` twice: what was sent before the first question and has not
arrived by the second is lost.
"""

from __future__ import annotations

from typing import TypedDict

from cw_snapshot.coordinator.protocol.messages.topics import NicJson, NoAnswer, Topic


class NicFactsJson(NicJson):
    mtu: int
    driver: str
    """The driver's name and version. This and `firmware` are empty if the driver does not tell."""
    firmware: str


class NicFactsAnswer(TypedDict):
    nics: list[NicFactsJson]


class ProbeRunQuestion(TypedDict):
    run: str
    """The run's id. `ALWAYS_ON` replaces the run of that name, and outlasts the agent."""


class ProbeOpenQuestion(ProbeRunQuestion):
    nics: dict[str, str]
    """The IP address to receive probes on, by NIC."""
    seconds: float
    """The run ends by itself after this time. The run `ALWAYS_ON` does so only if it is never started."""


class ProbeOpenAnswer(TypedDict):
    ports: dict[str, int]
    errors: dict[str, str]
    """Why the other NICs have no port."""


class FlowJson(TypedDict):
    id: int
    """Unique in the run. The flow `id ^ 1` goes the opposite way."""
    peer: int
    """The number of the NIC that receives it."""
    node: str
    address: str
    port: int
    mtu: int


class ProbeNicJson(TypedDict):
    number: int
    """Unique in the run."""
    name: str
    address: str
    """With its prefix length."""
    network: str
    """NICs that probe each other have the same value here."""
    flows: list[FlowJson]


class ProbeStartQuestion(ProbeRunQuestion):
    key: str
    """16 random bytes, in hexadecimal."""
    per_tick: int
    """How many probes each NIC sends every 10 ms."""
    dscp: int
    nics: list[ProbeNicJson]


class ProbeReadQuestion(ProbeRunQuestion):
    seconds: float | None
    """Count so far back, at most `HISTORY_SECONDS`; None for the whole run."""
    retrace: list[int]
    """The ids of flows to trace again first."""
    ages: list[int] | None
    """For each row of the answer, the `age` that the opposite flow's sender has told: count no further back.
    None for a first question, whose answer has only the columns up to `revision`.
    """


class NicReadingJson(TypedDict):
    number: int
    name: str
    address: str
    network: str
    carrier: bool
    steady: bool
    """Whether its socket has dropped nothing for some seconds, so that a silent flow is the network's fault.
    """


class ProbeReadAnswer(TypedDict):
    plan: str
    """A hash of the run's key, which shows whether two nodes were started for the same run."""
    seconds: float
    """How far back the counts go."""
    nics: list[NicReadingJson]
    flows: dict[str, list[int]]
    """Columns with a row for each flow that the node sends.

    Of that flow: `id`; `epoch`, new when the prober starts; `sent` since then; `age`, the milliseconds for
    which its route is known, or -1 if it has none; that route's `revision`; `nic`, `peer`, `varying`, and
    `recent`, the number sent in the time counted. `assumed` is 1 while only other flows of the NIC have
    answered for its first hop.

    Of the opposite flow: `their_epoch`; `highest`, the last number that has arrived; `hops`, or -1 if none
    has; and in the time counted `expected`, `lost`, `lost_full`, `timed` and `late`.
    """
    addresses: list[str]
    routes: list[list[int]]
    """For each flow and TTL, which of `addresses` has answered; -1 for none."""
    lines: list[tuple[int, int, int, int, float]]
    """Straight lines along the smallest delays from a peer's NIC to one of ours. Each has the numbers of the
    two NICs, a time on our clock, the delay at that time (both in nanoseconds), and the slope.
    """
    pod_network: bool
    """Whether the agent has a pod's NICs, and not its node's."""


ABSENT = -2
"""In `ages`: the sender's agent has not answered."""
ALWAYS_ON = "always"
ALWAYS_ON_KEY = "network/probes.json"
"""The document in the cluster's store that lists the nodes of that run."""
ALWAYS_ON_FILE = "probes.json"
"""In an agent's state directory: its part of the run that is always on."""
HISTORY_SECONDS = 300
MAX_HOPS = 8
LATE_NANOSECONDS = 200_000

NIC_FACTS = Topic[NoAnswer, NicFactsAnswer]("probe-nics")
PROBE_OPEN = Topic[ProbeOpenQuestion, ProbeOpenAnswer]("probe-open")
PROBE_START = Topic[ProbeStartQuestion, NoAnswer]("probe-start")
PROBE_READ = Topic[ProbeReadQuestion, ProbeReadAnswer]("probe-read")
PROBE_STOP = Topic[ProbeRunQuestion, NoAnswer]("probe-stop")
