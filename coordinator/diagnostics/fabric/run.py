"""Starting, reading and ending a run of probes on the agents.

In a run, NICs send each other UDP probes (docs/internals/probes.md). A flow is a series of probes that all
take one route, and a trace finds that route, as traceroute does. A run is either a test, which has a random
id and a time limit, or the cluster's one run that is always on, with the id `ALWAYS_ON`.

The agents hold all of a run's state, so any command can read the run that is always on. The cluster's store
only says that there is one.
"""

from __future__ import annotations

import secrets
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cache
from ipaddress import ip_address
from itertools import chain
from typing import TypedDict

from cw_snapshot._system.threads import in_daemon_thread
from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, AgentClient, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_at_once
from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric.analysis import FabricAnalysis
from cw_snapshot.coordinator.diagnostics.fabric.clocks import one_way_delays, pair_lines
from cw_snapshot.coordinator.diagnostics.fabric.links import find_links
from cw_snapshot.coordinator.diagnostics.fabric.plan import plan_flows, routed_networks
from cw_snapshot.coordinator.diagnostics.fabric.readings import join_readings, opposite_ages
from cw_snapshot.coordinator.diagnostics.fabric.verdict import (
    NetworkVerdict,
    OneWayDelay,
    Symptom,
)
from cw_snapshot.coordinator.diagnostics.links.bandwidth import missing_nics
from cw_snapshot.coordinator.diagnostics.links.rounds import Networks, NicUnderTest
from cw_snapshot.coordinator.protocol.messages import probes
from cw_snapshot.coordinator.protocol.messages.probes import (
    ALWAYS_ON,
    ALWAYS_ON_KEY,
    HISTORY_SECONDS,
    ProbeOpenQuestion,
    ProbeReadAnswer,
    ProbeReadQuestion,
    ProbeRunQuestion,
    ProbeStartQuestion,
)
from cw_snapshot.coordinator.protocol.messages.topics import AnswerT, NoAnswer, QuestionT, Topic
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.records.store.typed import get_as
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.network.netns import matches_ifname

_SCHEMA = "cw-snapshot/probes/1"
# How many probes each NIC sends in a tick of 10 ms. With only one, a test of a small cluster would need half
# a minute to see 1 % loss.
_PER_TICK_IN_TEST = 4
_PER_TICK_ALWAYS_ON = 1
_IN_FLIGHT_SECONDS = 0.2
_READINGS = 3
"""How often a verdict is computed at most, while new traces keep pointing to further flows."""
_GRACE_SECONDS = 60
"""How long after its time a test's run may go on, while it is set up and read."""
_READ_TIMEOUT = timedelta(seconds=5)
_PER_NODE = timedelta(milliseconds=5)
_DNS_SECONDS = 0.5


class _AlwaysOnRecord(TypedDict, total=False):
    schema: str
    nodes: list[str]
    left_out: dict[str, str]


class NothingToProbeError(CwError):
    """There is no link to probe: no two nodes have selected NICs that share a name or a subnet.

    Fix: select at least two nodes with --nodes. Give --nics the names of IP interfaces that these nodes have.
    """

    code = "nothing-to-probe"
    exit_code = ExitCode.REFUSED


@dataclass
class ProbeRun:
    """A run on these agents. Those that fail are left out, and the verdict names them."""

    id: str
    clients: Mapping[str, AgentClient]
    file: ClusterFile
    left_out: dict[str, str] = field(default_factory=dict)
    """Why nodes and NICs were not started."""
    notes: list[str] = field(default_factory=list)
    """What the probes can't show, but should be known."""

    def _open_ports(self, networks: Networks, nodes: list[str], seconds: float) -> dict[NicUnderTest, int]:
        """Have the nodes open a port on each NIC of these networks, and note who is left out."""
        nics_by_node: dict[str, dict[str, NicUnderTest]] = defaultdict(dict)
        for nic in chain.from_iterable(networks.values()):
            nics_by_node[nic.node][nic.name] = nic
        self.left_out |= {fault.nics[0]: fault.evidence for fault in missing_nics(networks, nodes)}
        self.left_out |= dict.fromkeys(
            set(nodes) - nics_by_node.keys(),
            "none of its chosen NICs shares a name or subnet with another node's NIC",
        )

        questions = {
            node: ProbeOpenQuestion(
                run=self.id,
                nics={nic.name: nic.ip for nic in nics.values()},
                seconds=seconds + _GRACE_SECONDS,
            )
            for node, nics in nics_by_node.items()
        }
        ports: dict[NicUnderTest, int] = {}
        for node, opened in self._set_up(probes.PROBE_OPEN, questions).items():
            ports |= {nics_by_node[node][name]: port for name, port in opened["ports"].items()}
            self.left_out |= {f"{node}:{name}": why for name, why in opened["errors"].items()}
        return ports

    def start(self, choice: str, dscp: int, seconds: float) -> str:
        """Plan the flows of the chosen NICs, start them, and return a line that says what runs.

        :param choice: the NICs' names, in the syntax of NCCL_SOCKET_IFNAME.
        :param dscp: the traffic class in the probes' IP headers.
        :param seconds: how long a test is to run; 0 for the run that is always on.
        :raises CwError: fewer than two nodes can probe.
        """
        facts = self._set_up(probes.NIC_FACTS, dict.fromkeys(self.clients, NoAnswer()))
        mtus = {}
        for node, answer in facts.items():
            for nic in answer["nics"]:
                if matches_ifname(choice, nic["name"]):
                    mtus[NicUnderTest(node, nic["name"], nic["address"])] = nic["mtu"]
        networks = routed_networks(list(mtus))
        if not networks:
            names = sorted({nic["name"] for answer in facts.values() for nic in answer["nics"]})
            raise NothingToProbeError(evidence=[f"the nodes have {', '.join(names[:20])}"])

        ports = self._open_ports(networks, list(facts), seconds)
        plans = plan_flows(networks, ports, mtus, secrets.randbits(32))
        key = secrets.token_hex(16)
        per_tick = _PER_TICK_ALWAYS_ON if self.id == ALWAYS_ON else _PER_TICK_IN_TEST
        starts = {
            node: ProbeStartQuestion(run=self.id, key=key, per_tick=per_tick, dscp=dscp, nics=nics)
            for node, nics in plans.items()
        }
        started_nodes = self._set_up(probes.PROBE_START, starts)
        nics = list(chain.from_iterable(plans[node] for node in started_nodes))

        with_mixed_mtus = [
            name for name, members in networks.items() if len({mtus[nic] for nic in members}) > 1
        ]
        self.notes += [
            f"the MTUs in {name} differ, so each pair of NICs probes with the smaller MTU: "
            "see `network audit`"
            for name in with_mixed_mtus
        ]
        return f"{len(nics)} NICs probe over {sum(len(nic['flows']) for nic in nics):,} flows"

    def verdict(
        self,
        seconds: float | None = None,
        required: Collection[str] = (),
        symptoms: Collection[Symptom] = ("loss", "queue"),
    ) -> NetworkVerdict:
        """Judge the last `seconds`, or the whole run. Before a link is suspected, its flows are traced again:
        they may have moved to another.

        :param required: the nodes without which the network is not clear.
        """
        # For each node or NIC that is missing from the verdict, why. Each `_read` adds the nodes that fail.
        silent = dict(self.left_out)
        first_question = ProbeReadQuestion(run=self.id, seconds=seconds, retrace=[], ages=None)
        earlier = self._read({node: first_question for node in self.clients if node not in silent}, silent)
        retrace = set[int]()
        traced = set[int]()
        for _ in range(_READINGS):
            # What was sent before the earlier reading, and has not arrived by the next one, counts as lost.
            time.sleep(_IN_FLIGHT_SECONDS)
            questions = {}
            # `ages` tells a receiver how long each flow has had its route, so that it counts no older probes.
            for node, ages in opposite_ages(earlier).items():
                own_suspects = retrace.intersection(earlier[node]["flows"]["id"])
                questions[node] = first_question | {"ages": ages, "retrace": list(own_suspects)}
            answers = self._read(questions, silent)
            flows = join_readings(earlier, answers)
            table = find_links(flows, self.file.switches, self.file.zones)
            pairs = pair_lines(flows)
            analysis = FabricAnalysis(
                flows, table, pairs, self.file.switches, silent, required, cache(_name_in_dns)
            )
            verdict = analysis.verdict(symptoms)
            retrace = set(verdict.suspect_flows) - traced
            if not retrace:
                break
            earlier = answers
            traced = traced | retrace

        estimate = one_way_delays(flows, pairs)
        names = table.names
        rows = zip(
            pairs.lines.source,
            pairs.lines.target,
            estimate.delay.tolist(),
            estimate.error.tolist(),
            strict=True,
        )
        delays = [
            OneWayDelay(names[source], names[target], round(delay_ns / 1e3, 1), round(error_ns / 1e3, 1))
            for source, target, delay_ns, error_ns in rows
        ]
        pod_network = any(answer["pod_network"] for answer in answers.values())
        return replace(verdict, delays=delays, pod_network=pod_network)

    def stop(self) -> dict[str, CwError]:
        """End the run, and return the errors of the nodes that could not be told."""
        answers = self._ask(
            probes.PROBE_STOP, dict.fromkeys(self.clients, ProbeRunQuestion(run=self.id)), _READ_TIMEOUT
        )
        return {node: answer for node, answer in answers.items() if isinstance(answer, CwError)}

    def _read(
        self, questions: Mapping[str, ProbeReadQuestion], silent: dict[str, str]
    ) -> dict[str, ProbeReadAnswer]:
        """Return the answers of the nodes that take part in the run. Add the others to `silent`."""
        answers = _answered(self._ask(probes.PROBE_READ, questions, _READ_TIMEOUT), silent)
        if not answers:
            return answers
        # A node that was away when the run was replaced has other flows under the same ids.
        current_plan, _ = Counter(answer["plan"] for answer in answers.values()).most_common(1)[0]
        outdated_nodes = [node for node, answer in answers.items() if answer["plan"] != current_plan]
        for node in outdated_nodes:
            silent[node] = (
                "the node still probes with an earlier configuration; "
                "run `cw-snapshot network probe --always` again"
            )
            del answers[node]
        return answers

    def _set_up(
        self, topic: Topic[QuestionT, AnswerT], questions: Mapping[str, QuestionT]
    ) -> dict[str, AnswerT]:
        """Do one step of the start, and return the answers. Nodes that fail are added to `left_out`."""
        outcomes = self._ask(topic, questions, CALL_TIMEOUT)
        answers = _answered(outcomes, self.left_out)
        if len(answers) < 2:
            answers_of(outcomes)  # raises if a node has failed, which says more than the error below
            raise NothingToProbeError()
        return answers

    def _ask(
        self, topic: Topic[QuestionT, AnswerT], questions: Mapping[str, QuestionT], limit: timedelta
    ) -> dict[str, AnswerT | CwError]:
        limit += len(questions) * _PER_NODE
        return ask_at_once(
            {
                node: self.clients[node].ask_async(topic, question, limit)
                for node, question in questions.items()
            }
        )


def _answered(outcomes: Mapping[str, AnswerT | CwError], silent: dict[str, str]) -> dict[str, AnswerT]:
    """Return the outcomes that are answers. Add the errors' messages to `silent`."""
    silent |= {node: outcome.message for node, outcome in outcomes.items() if isinstance(outcome, CwError)}
    return {node: outcome for node, outcome in outcomes.items() if not isinstance(outcome, CwError)}


def _name_in_dns(name: str) -> str:
    """Return the name that DNS has for an address, if it answers quickly. Other text is returned as it is."""
    with suppress(OSError, ValueError):  # a timeout is an OSError too
        address = str(ip_address(name))
        return in_daemon_thread(lambda: socket.gethostbyaddr(address)[0]).result(_DNS_SECONDS)
    return name


@contextmanager
def _connected(settings: Settings, run: str, nodes: Sequence[str]) -> Iterator[ProbeRun]:
    assert settings.cluster
    with Cluster.load(settings.cluster).connect(nodes) as clients:
        yield ProbeRun(run, clients, ClusterFile.load(settings.cluster))


@contextmanager
def probing(
    settings: Settings,
    nodes: Sequence[str],
    choice: str,
    dscp: int,
    seconds: float,
    tell: Callable[[str], None],
) -> Iterator[ProbeRun]:
    """Probe between `nodes` within the block, which takes about `seconds`. If we die, the agents
    stop later.
    """
    with _connected(settings, secrets.token_hex(8), nodes) as run:
        try:
            tell(run.start(choice, dscp, seconds))
            yield run
        finally:
            run.stop()


def turn_on(settings: Settings, nodes: Sequence[str], choice: str, dscp: int) -> tuple[str, dict[str, str]]:
    """Replace the run that is always on. Return what runs, and why nodes and NICs are left out."""
    old_nodes, old_left_out = _always_on(settings)
    with _connected(settings, ALWAYS_ON, nodes) as run:
        # Record the nodes before they start, so that `turn_off` finds them if this command is killed.
        _record(settings, [*dict.fromkeys([*old_nodes, *nodes])], {})
        try:
            summary = run.start(choice, dscp, 0)
        except CwError:
            _record(settings, old_nodes, old_left_out)
            raise
    with _connected(settings, ALWAYS_ON, [node for node in old_nodes if node not in nodes]) as former:
        former.stop()
    _record(settings, nodes, run.left_out)
    return summary, run.left_out


def turn_off(settings: Settings, nodes: Sequence[str]) -> dict[str, CwError]:
    """End the run that is always on. Return the errors of the nodes that could not be told."""
    with _connected(settings, ALWAYS_ON, nodes) as run:
        errors = run.stop()
    _record(settings, [], {})
    return errors


def always_on_verdict(
    settings: Settings, seconds: float, required: Collection[str] = ()
) -> NetworkVerdict | None:
    """Judge the last `seconds` of the run that is always on; None if there is none.

    :param required: as for `ProbeRun.verdict`. Nodes that are not in the run keep it from being clear.
    """
    nodes, left_out = _always_on(settings)
    if not nodes:
        return None
    with _connected(settings, ALWAYS_ON, nodes) as run:
        run.left_out = left_out | dict.fromkeys(
            set(required) - set(nodes), "`network probe --always` did not include this node"
        )
        return run.verdict(min(seconds, HISTORY_SECONDS), required)


def _always_on(settings: Settings) -> tuple[list[str], dict[str, str]]:
    """Return the run's nodes that the cluster still has, and what was left out at its start."""
    if settings.cluster is None:
        return [], {}
    record = get_as(open_store(settings), ALWAYS_ON_KEY, _AlwaysOnRecord)
    if record is None:
        return [], {}
    cluster_nodes = ClusterFile.load(settings.cluster).nodes
    nodes = [node for node in record.get("nodes", ()) if node in cluster_nodes]
    return nodes, record.get("left_out", {})


def _record(settings: Settings, nodes: Sequence[str], left_out: Mapping[str, str]) -> None:
    """Store the nodes of the run that is always on. Without nodes, delete that record."""
    reasons = {name: why[:100] for name, why in left_out.items()}
    record = _AlwaysOnRecord(schema=_SCHEMA, nodes=list(nodes), left_out=reasons)
    open_store(settings).update(ALWAYS_ON_KEY, lambda _: dict(record) if nodes else None)
