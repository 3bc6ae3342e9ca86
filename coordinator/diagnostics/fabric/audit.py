"""Run the steps of `network audit` within its time; audit_findings.py judges what they return.

The report has a part for each step:

    cluster     `doctor`'s checks of the cluster and the repository, which run beside the other steps
    machines    `doctor`'s checks on each node
    nics        whether the NICs of each network are configured alike
    idle        UDP probes between the NICs look for links that lose or delay packets
    bandwidth   the rate between each pair of NICs
    loaded      what the same probes have shown during the bandwidth test

Each step that waits for others runs in a thread that is abandoned when its time is up. So nothing that a
node, the store or the repository does can keep the report from being made.
"""

from __future__ import annotations

import math
import os
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import chain
from typing import TYPE_CHECKING, TypedDict, TypeVar

from cw_snapshot._system.threads import in_daemon_thread
from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, AgentClient, Cluster
from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric import audit_findings as judge
from cw_snapshot.coordinator.diagnostics.fabric.plan import routed_networks
from cw_snapshot.coordinator.diagnostics.fabric.run import NothingToProbeError, ProbeRun
from cw_snapshot.coordinator.diagnostics.fabric.verdict import NetworkVerdict, Symptom
from cw_snapshot.coordinator.diagnostics.links.bandwidth import LinkTestReport, least_seconds, run_link_test
from cw_snapshot.coordinator.diagnostics.links.rounds import Networks, NicUnderTest, max_rounds
from cw_snapshot.coordinator.diagnostics.node_checkups import answered, ask_nodes
from cw_snapshot.coordinator.diagnostics.settings_checks import check_cluster, check_repository
from cw_snapshot.coordinator.protocol.messages.checkup import MACHINE, MachineChecksQuestion
from cw_snapshot.coordinator.protocol.messages.probes import HISTORY_SECONDS, NIC_FACTS, NicFactsJson
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.network.netns import matches_ifname

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import NetworkVerdictJson
    from cw_snapshot.coordinator.diagnostics.links.bandwidth import LinkTestJson

PARTS = ("cluster", "machines", "nics", "idle", "bandwidth", "loaded")
_LEAST_SECONDS = 30
_REPORT_SECONDS = 2
_UNITS = 25
"""An audit's time is divided into so many units, of at most `CALL_TIMEOUT`. An agent has one to answer."""
_MACHINE_UNITS = 5
"""For the machines' checks."""
_PROBE_UNITS = 3
"""For probing the idle network."""
_CLOSING_UNITS = 3
"""For the last verdict."""
_UNITS_BESIDE_BANDWIDTH = 15
"""For all steps but the bandwidth test."""
_SLOW_FACTOR = 2.0
_UNDER_LOAD: tuple[Symptom, ...] = ("loss",)
"""The symptoms that count under load. Queues don't, since even healthy links have them when saturated."""
_T = TypeVar("_T")


class AuditTooShortError(CwError):
    """An audit of {nodes} nodes does not fit into {seconds:g} s.

    Fix: give --within {needed}s or more. The bandwidth test needs longer with each node.
    """

    code = "audit-too-short"
    exit_code = ExitCode.REFUSED


class NetworkAuditJson(TypedDict):
    nodes: list[str]
    findings: list[dict[str, object]]
    nics: list[dict[str, object]]
    idle: NetworkVerdictJson | None
    bandwidth: LinkTestJson | None
    loaded: NetworkVerdictJson | None
    seconds: float


@dataclass
class NetworkAudit:
    """What an audit has found. The result of a step that has not ended is None."""

    nodes: Sequence[str]
    at: float
    findings: dict[str, list[Finding]] = field(default_factory=lambda: {part: [] for part in PARTS})
    nics: dict[NicUnderTest, NicFactsJson] = field(default_factory=dict)
    idle: NetworkVerdict | None = None
    bandwidth: LinkTestReport | None = None
    loaded: NetworkVerdict | None = None
    seconds: float = 0

    @property
    def all_findings(self) -> list[Finding]:
        return list(chain.from_iterable(self.findings.values()))

    def to_json(self) -> NetworkAuditJson:
        findings = []
        for part, part_findings in self.findings.items():
            findings += [{"part": part, **finding.to_json()} for finding in part_findings]
        return {
            "nodes": list(self.nodes),
            "findings": findings,
            "nics": [{"node": nic.node, **facts} for nic, facts in self.nics.items()],
            "idle": self.idle.to_json() if self.idle else None,
            "bandwidth": self.bandwidth.to_json() if self.bandwidth else None,
            "loaded": self.loaded.to_json() if self.loaded else None,
            "seconds": round(self.seconds, 1),
        }


def require_time(seconds: float, nodes: int, rounds: int) -> None:
    """Check that an audit of `seconds` has room for so many rounds of the bandwidth test.

    :raises AuditTooShortError: the other steps may leave too little time.
    """
    bandwidth_seconds = least_seconds(rounds)
    # The other steps take a fixed share of the audit, until a unit reaches its cap.
    in_proportion = bandwidth_seconds * _UNITS / (_UNITS - _UNITS_BESIDE_BANDWIDTH)
    with_capped_units = bandwidth_seconds + _UNITS_BESIDE_BANDWIDTH * CALL_TIMEOUT.total_seconds()
    needed = max(math.ceil(min(in_proportion, with_capped_units)), _LEAST_SECONDS)
    if seconds < needed:
        raise AuditTooShortError(nodes=nodes, seconds=seconds, needed=needed)


class NetworkAuditor:
    """Audits `nodes` once.

    :param choice: the NICs, in NCCL's syntax.
    :param dscp: the traffic class in the probes' IP headers.
    :param began: from when `seconds` count, by `time.monotonic`.
    :param tell: shows a line of progress to the user.
    """

    def __init__(
        self,
        settings: Settings,
        nodes: Sequence[str],
        choice: str,
        dscp: int,
        began: float,
        seconds: float,
        tell: Callable[[str], None],
    ) -> None:
        assert settings.cluster
        self._settings = settings
        self._nic_choice = choice
        self._dscp = dscp
        self._tell = tell
        self._cluster = Cluster.load(settings.cluster)
        self._cluster_file = ClusterFile.load(settings.cluster)
        self._seconds = seconds
        self._began = began
        self._unit_seconds = min(seconds / _UNITS, CALL_TIMEOUT.total_seconds())
        self._audit = NetworkAudit(nodes, time.time())

    def run(self) -> NetworkAudit:
        """Run all steps, and return what they have found.

        :raises CwError: before any traffic, if the time can't suffice or no chosen NICs are connected.
        """
        audit = self._audit
        nodes = self._audit.nodes
        patience = timedelta(seconds=self._unit_seconds)
        with self._cluster.connect(nodes) as clients:
            # With one NIC on each node: a round-robin tournament, once in each direction.
            fewest_rounds = 2 * (len(nodes) - 1 + len(nodes) % 2)
            require_time(self._seconds, len(nodes), fewest_rounds)
            # The first call gets twice the time, since it includes the TLS handshake.
            networks, live_clients = self._compare_nics(clients, 2 * patience)

            self._tell(f"checking {len(nodes)} nodes; the audit takes at most {self._seconds:g} s")
            cluster_check = in_daemon_thread(lambda: self._check_cluster(patience))
            question = MachineChecksQuestion(seconds=(_MACHINE_UNITS - 1) * self._unit_seconds)
            answers = ask_nodes(live_clients, MACHINE, question, _MACHINE_UNITS * patience)
            audit.findings["machines"] += judge.machines(answers)
            if networks:
                self._test_network(live_clients, networks)

        cluster_findings = self._result(cluster_check, "cluster")
        audit.findings["cluster"] += judge.cluster(cluster_findings or [])
        # A step that has run leaves a finding even if all is well.
        for part in PARTS:
            if not audit.findings[part]:
                audit.findings[part] = [judge.not_checked("too few nodes are left to test the network")]
        audit.seconds = time.monotonic() - self._began
        return audit

    def _seconds_left(self) -> float:
        return max(0.0, self._began + self._seconds - _REPORT_SECONDS - time.monotonic())

    def _result(self, step: Future[_T], *parts: str) -> _T | None:
        """Wait for a step while there is time. If it fails, note that these parts are not checked."""
        why = "the audit's time was up"
        fix = "allow more time with --within"
        if wait([step], self._seconds_left()).done:
            error = step.exception()
            if not isinstance(error, CwError):
                return step.result()
            why = error.message
            fix = error.fix
        for part in parts:
            self._audit.findings[part].append(judge.not_checked(why, fix))
        return None

    def _check_cluster(self, patience: timedelta) -> list[Finding]:
        findings = [
            check_repository(self._settings),
            *check_cluster(self._settings, self._audit.nodes, patience),
        ]
        if os.geteuid() != 0:
            findings.append(judge.not_checked("only root checks the agents", "use sudo"))
        return findings

    def _compare_nics(
        self, clients: Mapping[str, AgentClient], patience: timedelta
    ) -> tuple[Networks, dict[str, AgentClient]]:
        """Compare the chosen NICs. Return their networks, and the agents that can take part."""
        audit = self._audit
        answers = ask_nodes(clients, NIC_FACTS, NoAnswer(), patience)
        nic_facts = answered(answers)
        for node, answer in nic_facts.items():
            for nic in answer["nics"]:
                if matches_ifname(self._nic_choice, nic["name"]):
                    audit.nics[NicUnderTest(node, nic["name"], nic["address"])] = nic

        networks = routed_networks(list(audit.nics))
        if networks:
            require_time(self._seconds, len(clients), max_rounds(networks))
        elif len(nic_facts) == len(clients):  # all nodes have answered, so silent ones are not the cause
            raise NothingToProbeError()
        audit.findings["machines"] += judge.left_out(answers, "some nodes are left out of the audit")
        audit.findings["nics"] += judge.differences(networks, audit.nics)
        return networks, {node: clients[node] for node in nic_facts}

    def _test_network(self, clients: Mapping[str, AgentClient], networks: Networks) -> None:
        audit = self._audit
        idle_seconds = _PROBE_UNITS * self._unit_seconds
        probes = ProbeRun(secrets.token_hex(8), clients, self._cluster_file)
        nodes = list(dict.fromkeys(nic.node for nic in chain.from_iterable(networks.values())))
        try:
            starting = in_daemon_thread(
                lambda: probes.start(self._nic_choice, self._dscp, self._seconds_left())
            )
            start_message = self._result(starting, "idle", "loaded")
            are_probing = bool(start_message)
            if are_probing:
                self._tell(f"{start_message}, for {idle_seconds:.0f} s")
                time.sleep(min(idle_seconds, self._seconds_left()))
                audit.idle = self._result(in_daemon_thread(lambda: probes.verdict(required=clients)), "idle")
            if audit.idle:
                is_whole_cluster = set(audit.nodes) == set(self._cluster.nodes)
                audit.findings["idle"] += judge.idle(audit.idle, whole_cluster=is_whole_cluster)
                probes.left_out |= audit.idle.silent
            nodes = [node for node in nodes if node not in probes.left_out]
            if len(nodes) > 1:
                self._test_under_load(nodes, probes if are_probing else None)
        finally:
            # Probers that miss this stop by themselves.
            wait([in_daemon_thread(probes.stop)], min(self._unit_seconds, self._seconds_left()))

    def _test_under_load(self, nodes: Sequence[str], probes: ProbeRun | None) -> None:
        """Test the bandwidth, and judge the probes of that time. `probes` is None if none have started."""

        def measure() -> LinkTestReport:
            seconds = round(max(0, self._seconds_left() - _CLOSING_UNITS * self._unit_seconds), 1)
            # With few nodes, the test would otherwise end before enough probes are sent under its load.
            min_seconds = _PROBE_UNITS * self._unit_seconds
            return run_link_test(
                self._cluster,
                nodes,
                self._nic_choice,
                seconds,
                _SLOW_FACTOR,
                self._tell,
                routed_networks,
                min_seconds,
            )

        audit = self._audit
        dependent_parts = ["bandwidth", "loaded"] if probes else ["bandwidth"]
        audit.bandwidth = self._result(in_daemon_thread(measure), *dependent_parts)
        if audit.bandwidth:
            audit.findings["bandwidth"] += judge.bandwidth(audit.bandwidth)
        if audit.bandwidth and probes:
            # Agents can look back only `HISTORY_SECONDS`. After a longer test, judge the whole run (None).
            look_back_seconds = audit.bandwidth.seconds if audit.bandwidth.seconds < HISTORY_SECONDS else None
            verdict = in_daemon_thread(lambda: probes.verdict(look_back_seconds, nodes, _UNDER_LOAD))
            audit.loaded = self._result(verdict, "loaded")
            if audit.loaded:
                audit.findings["loaded"] += judge.loaded(audit.loaded)
