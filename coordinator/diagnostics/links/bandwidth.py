"""Measure the links between nodes, for `network test`.

A path is a sending and a receiving NIC. A round measures several paths at once, no two of which share a NIC.
The command starts each round, so the nodes need no common clock.

The test lists the nodes' NICs, has each listen on a port, and measures every path once. It then measures the
bad (slow or dead) paths again, and faults.py explains those that stay bad.
"""

from __future__ import annotations

import math
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import partial
from itertools import cycle
from typing import TypedDict

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, AgentClient, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all
from cw_snapshot.coordinator.diagnostics.links.faults import LinkFault, PathComparison, PathResult
from cw_snapshot.coordinator.diagnostics.links.rounds import (
    Networks,
    NicPath,
    NicUnderTest,
    max_rounds,
    networks_of,
    rounds,
)
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import (
    AnswerT,
    LinkListenQuestion,
    LinkMeasureQuestion,
    LinkTestQuestion,
    PathJson,
    QuestionT,
    Topic,
)
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.network.netns import matches_ifname

_SHORTEST_ROUND = 0.3
_LONGEST_ROUND = 2.0
_SENDING = 0.25
"""The fraction of a round's time for which data is sent."""
_PATIENCE = 0.9
"""The fraction of a round's time that a node may take for its whole measurement."""
_FIRST_PASS = 2 / 3
"""The fraction of a link test's time for measuring every pair of NICs once; the rest is for measuring the bad
ones again.
"""
_REPEATS = 3
_OPENING = 1.5
"""Seconds of a link test's time that are reserved for setting up."""
_CLOSING = 0.5
"""Seconds that are reserved for finishing after the last measurement."""


class NoSharedNetworkError(CwError):
    """No chosen NIC of {nodes} shares a subnet with a NIC of another node.

    Fix: check --nodes and --nics. `cw-snapshot network audit` also tests across routers.
    """

    code = "no-shared-network"
    exit_code = ExitCode.REFUSED


class LinkTestTooShortError(CwError):
    """The {rounds} rounds of this link test do not fit into {seconds:g} s.

    Fix: give --within {needed}s or more, or test fewer nodes.
    """

    code = "too-little-time"
    exit_code = ExitCode.REFUSED


class LinkTestTimeoutError(CwError):
    """The agents answered too slowly to test every link within {seconds:g} s.

    Fix: allow more time with --within.
    """

    code = "out-of-time"
    exit_code = ExitCode.ABORTED


_TestedPathJson = TypedDict(
    "_TestedPathJson", {"from": str, "to": str, "rate": int, "error": str | None, "bad": bool, "tries": int}
)


class _TestedNetworkJson(TypedDict):
    network: str
    nics: list[str]
    usual_rate: int


class LinkTestJson(TypedDict):
    faults: list[dict[str, object]]
    networks: list[_TestedNetworkJson]
    paths: list[_TestedPathJson]
    notes: list[str]
    seconds: float
    exit_code: int


@dataclass(frozen=True, slots=True)
class LinkTestReport:
    comparison: PathComparison
    faults: list[LinkFault]
    tries: Mapping[NicPath, int]
    notes: list[str]
    seconds: float

    @property
    def exit_code(self) -> ExitCode:
        if any(fault.state == "dead" for fault in self.faults):
            return ExitCode.FAILURES
        return ExitCode.WARNINGS if self.faults else ExitCode.OK

    def to_json(self) -> LinkTestJson:
        comparison = self.comparison
        return {
            "faults": list(map(asdict, self.faults)),
            "networks": [
                {"network": name, "nics": list(map(str, nics)), "usual_rate": round(comparison.usual[name])}
                for name, nics in comparison.networks.items()
            ],
            "paths": [self._path_json(path) for path in sorted(comparison.results)],
            "notes": self.notes,
            "seconds": round(self.seconds, 3),
            "exit_code": int(self.exit_code),
        }

    def _path_json(self, path: NicPath) -> _TestedPathJson:
        sender, receiver = path
        measurement = self.comparison.results[path]
        return {
            "from": str(sender),
            "to": str(receiver),
            "rate": round(measurement.rate),
            "error": measurement.error or None,
            "bad": path in self.comparison.bad,
            "tries": self.tries[path],
        }


def least_seconds(count: int) -> int:
    """Return the time that a link test of `count` rounds must be given."""
    return math.ceil(count * _SHORTEST_ROUND / _FIRST_PASS + _OPENING + _CLOSING)


def _require_time(count: int, seconds: float) -> None:
    """Refuse a link test whose `count` rounds would each be too short to measure anything."""
    needed = least_seconds(count)
    if seconds < needed:
        raise LinkTestTooShortError(rounds=count, seconds=seconds, needed=needed)


def round_seconds(count: int, seconds: float) -> float:
    """Return the seconds that each round of a link test gets, if `count` rounds must fit into `seconds`. A
    round measures several pairs of NICs at once.

    :raises LinkTestTooShortError: a round would be too short to measure anything.
    """
    _require_time(count, seconds)
    return min(_LONGEST_ROUND, (seconds - _OPENING - _CLOSING) * _FIRST_PASS / count)


def run_link_test(
    cluster: Cluster,
    nodes: Sequence[str],
    choice: str,
    seconds: float,
    factor: float,
    tell: Callable[[str], None],
    group: Callable[[Sequence[NicUnderTest]], Networks] = networks_of,
    at_least: float = 0,
) -> LinkTestReport:
    """Measure the rate between all pairs of the chosen NICs of `nodes`, within `seconds`.

    :param choice: the NICs' names, in the syntax of NCCL_SOCKET_IFNAME.
    :param tell: shows a line of progress to the user.
    :param factor: a pair is slow if the usual rate in its subnet is more than this many times its own.
    :param group: finds the NICs that should reach each other.
    :param at_least: repeat the rounds until so many seconds have passed.
    :raises CwError: the test can't be done as asked, or an agent does not answer.
    """
    began = time.monotonic()
    # Refuse at once if the time is too short even for one NIC on each node (see `max_rounds`).
    fewest_rounds = 2 * (len(nodes) - 1 + len(nodes) % 2)
    _require_time(fewest_rounds, seconds)

    with cluster.connect(nodes) as clients:
        test = _LinkTest(clients, began + seconds - _CLOSING)
        nics = [nic for nic in test.list_nics(nodes) if matches_ifname(choice, nic.name)]
        networks = group(nics)
        tested = {nic for members in networks.values() for nic in members}
        missing = list(missing_nics(networks, nodes))
        # Refuse if a node would go untested: it may be healthy, and only behind a router. But if NICs are
        # reported as `missing`, a node without any chosen NIC is one of those faults, and the test goes on.
        expected = {nic.node for nic in nics} if missing else set(nodes)
        isolated_nodes = sorted(expected - {nic.node for nic in tested})
        if isolated_nodes:
            raise NoSharedNetworkError(nodes=nodes_text(isolated_nodes))

        round_length = round_seconds(max_rounds(networks), seconds)
        plan = list(rounds(networks))
        tell(f"testing {len(tested)} NICs in {len(plan)} rounds, for at most {seconds:g} s")
        try:
            test.listen(sorted(tested), round_length)
            for paths in plan:
                was_in_time = test.measure(paths, round_length)
                if not was_in_time:
                    raise LinkTestTimeoutError(seconds=seconds)
            for paths in cycle(plan):
                if time.monotonic() - began >= at_least:
                    break
                was_in_time = test.measure(paths, round_length)
                if not was_in_time:
                    break
            _repeat_bad_paths(test, networks, plan, round_length, factor)
        finally:
            test.close()

    comparison = PathComparison(networks, test.results, factor)
    notes = _notes([nic for nic in nics if nic not in tested], comparison, test)
    faults = [*missing, *comparison.faults()]
    return LinkTestReport(comparison, faults, test.tries, notes, time.monotonic() - began)


def missing_nics(networks: Networks, nodes: Sequence[str]) -> Iterator[LinkFault]:
    """Yield a fault for each node that has no NIC in a subnet in which most nodes have one. The measurements
    can't show this, because a NIC that is gone, or has lost its address, is not tested.
    """
    tested_nics = {(nic.node, nic.name) for nics in networks.values() for nic in nics}
    for network, nics in networks.items():
        present = {nic.node for nic in nics}
        name, _ = Counter(nic.name for nic in nics).most_common(1)[0]
        if 2 * len(present) <= len(nodes):
            continue
        for node in nodes:
            # A node whose NIC of that name is tested in another subnet lacks nothing.
            if node not in present and (node, name) not in tested_nics:
                why = f"the NIC has no address of its own in this network, unlike {len(present)} other nodes"
                yield LinkFault("nic", "dead", network, [f"{node}:{name}"], why)


class _LinkTest:
    """Makes a link test's calls to the agents. None of them outlasts the deadline."""

    def __init__(self, clients: Mapping[str, AgentClient], deadline: float) -> None:
        self._clients = clients
        self._deadline = deadline
        self.key = secrets.token_hex(32)
        self._ports: dict[NicUnderTest, int] = {}
        self._unusable: dict[NicUnderTest, str] = {}
        self.results: dict[NicPath, PathResult] = {}
        self.tries: Counter[NicPath] = Counter()

    def _seconds_left(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def ask(self, topic: Topic[QuestionT, AnswerT], questions: Mapping[str, QuestionT]) -> dict[str, AnswerT]:
        def ask_node(node: str) -> AnswerT:
            limit = min(CALL_TIMEOUT, timedelta(seconds=self._seconds_left()))
            return self._clients[node].ask(topic, questions[node], limit)

        return answers_of(ask_all({node: partial(ask_node, node) for node in questions}))

    def list_nics(self, nodes: Sequence[str]) -> list[NicUnderTest]:
        answers = self.ask(topics.NICS, {node: LinkTestQuestion(key=self.key) for node in nodes})
        nics = []
        for node in nodes:
            nics += [NicUnderTest(node, **nic) for nic in answers[node]["nics"]]
        return nics

    def listen(self, nics: Sequence[NicUnderTest], round_length: float) -> None:
        """Open a port on each NIC. If a NIC can't have one, its paths will count as dead."""
        addresses: dict[str, dict[str, str]] = defaultdict(dict)
        for nic in nics:
            addresses[nic.node][nic.name] = nic.ip
        questions = {
            node: LinkListenQuestion(
                nics=node_addresses, seconds=self._seconds_left(), patience=round_length, key=self.key
            )
            for node, node_addresses in addresses.items()
        }
        answers = self.ask(topics.LINK_LISTEN, questions)
        for nic in nics:
            why = answers[nic.node]["errors"].get(nic.name) if nic.carrier else "no carrier"
            if why:
                self._unusable[nic] = why
            else:
                self._ports[nic] = answers[nic.node]["ports"][nic.name]

    def measure(self, paths: Sequence[NicPath], round_length: float) -> bool:
        """Measure the rates of these (sender, receiver) NICs at the same time, within `round_length` seconds.
        Return False if the test's time is up.
        """
        if self._seconds_left() < round_length:
            return False
        round_results = {}
        by_node = defaultdict(list)
        for sender, receiver in paths:
            why = self._unusable.get(sender) or self._unusable.get(receiver)
            if why:
                round_results[sender, receiver] = PathResult(rate=0, error=why)
            else:
                by_node[receiver.node].append((sender, receiver))

        questions = {
            node: LinkMeasureQuestion(
                paths=[self._path_request(*path) for path in node_paths],
                seconds=round_length * _SENDING,
                patience=round_length * _PATIENCE,
                key=self.key,
            )
            for node, node_paths in by_node.items()
        }
        try:
            answers = self.ask(topics.LINK_MEASURE, questions)
        except CwError:
            # So near the deadline, a call may have failed only for lack of time.
            if self._seconds_left() > _SHORTEST_ROUND:
                raise
            return False

        for node, node_paths in by_node.items():
            for path, fields in zip(node_paths, answers[node]["results"], strict=True):
                round_results[path] = PathResult(**fields)
        # Other load can only slow a path, so its best result counts.
        for path, measurement in round_results.items():
            if path not in self.results or measurement.rate > self.results[path].rate:
                self.results[path] = measurement
        self.tries.update(paths)
        return True

    def _path_request(self, sender: NicUnderTest, receiver: NicUnderTest) -> PathJson:
        return {"nic": receiver.name, "address": receiver.ip, "peer": sender.ip, "port": self._ports[sender]}

    def close(self) -> None:
        self._deadline += _CLOSING
        with suppress(CwError):  # a node that misses this stops listening at the deadline
            self.ask(topics.LINK_CLOSE, {node: LinkTestQuestion(key=self.key) for node in self._clients})


def _repeat_bad_paths(
    test: _LinkTest, networks: Networks, plan: Sequence[Sequence[NicPath]], round_length: float, factor: float
) -> None:
    """Measure the bad paths again, in case other load has slowed them."""
    for _ in range(_REPEATS):
        bad = PathComparison(networks, test.results, factor).bad
        for paths in plan:
            test.measure([path for path in paths if path in bad], round_length)


def _notes(untested: Sequence[NicUnderTest], comparison: PathComparison, test: _LinkTest) -> list[str]:
    why = "the NIC is alone in its subnet, or its address is not unique"
    notes = [f"{nic} ({nic.address}) was not tested: {why}" for nic in untested]
    measured_once = sum(test.tries[path] == 1 for path in comparison.bad)
    if measured_once:
        notes.append(f"there was no time to measure {measured_once} bad paths again")
    return notes
