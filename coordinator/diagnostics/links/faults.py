"""Explain the slow and dead NIC-to-NIC paths of a link test by the fewest faulty NICs, switches and pairs of
NICs.

- A NIC is named if it has no carrier or address, or if nearly all its paths are bad in one direction.
- A switch is named, by the NICs behind it, if those are fine only among themselves. So is a whole subnet that
  is dead, or slower than another of the same nominal speed. Unknown speeds count as the same.
- For each bad path that is left, its pair of NICs is named.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import median, median_high
from typing import Literal

from cw_snapshot.coordinator.diagnostics.links.rounds import Networks, NicPath, NicUnderTest

LinkFaultKind = Literal["pair", "nic", "switch"]
_NEARLY_ALL = 0.8
"""A NIC is named if more than this share of its paths in one direction are bad."""


@dataclass(frozen=True, slots=True)
class PathResult:
    rate: float
    """The bytes per second measured from one NIC to another; 0 if the measurement failed."""
    error: str = ""


@dataclass(frozen=True, slots=True)
class LinkFault:
    kind: LinkFaultKind
    state: Literal["slow", "dead"]
    network: str
    nics: list[str]
    evidence: str


def rate_text(rate: float) -> str:
    """Format a rate in Mbit/s or Gbit/s.

    :param rate: bytes per second.
    """
    return f"{rate * 8e-9:.1f} Gbit/s" if rate >= 125e6 else f"{rate * 8e-6:.1f} Mbit/s"


class PathComparison:
    """Compares the measured rate of each path from one NIC to another with the usual rate in its subnet.

    :param factor: a path is slow if the usual rate is more than this many times its own.
    """

    def __init__(self, networks: Networks, results: Mapping[NicPath, PathResult], factor: float) -> None:
        self.networks = networks
        self.results = results
        network_of = {nic: name for name, nics in networks.items() for nic in nics}
        self.paths: dict[str, list[NicPath]] = {name: [] for name in networks}
        for sender, receiver in results:
            self.paths[network_of[sender]].append((sender, receiver))
        self.usual = {name: self._usual_rate(paths) for name, paths in self.paths.items()}

        # A network that is slow as a whole shows only beside another one of the same nominal speed.
        speed = {name: median_high(nic.speed for nic in nics) for name, nics in networks.items()}
        self._expected = {}
        for name, usual_rate in self.usual.items():
            best = max(rate for other, rate in self.usual.items() if speed[other] == speed[name])
            self._expected[name] = best if usual_rate * factor < best else usual_rate

        self.bad = {
            (sender, receiver)
            for (sender, receiver), measurement in results.items()
            if not measurement.rate or measurement.rate * factor < self._expected[network_of[sender]]
        }

    def _usual_rate(self, paths: Sequence[NicPath]) -> float:
        """Return the rate that counts as normal for these NIC-to-NIC paths: the one that the fastest sixth of
        them reach. Even if half of the NICs are slow, that many paths join two good ones.
        """
        all_rates = (self.results[path].rate for path in paths)
        rates = sorted(rate for rate in all_rates if rate)
        if len(rates) <= 2:
            return max(rates, default=0.0)
        # One lucky path sets no standard, so at least two must reach the rate.
        fastest_count = max(len(rates) // 6, 2)
        return rates[-fastest_count]

    def faults(self) -> list[LinkFault]:
        """Return the faulty NICs, switches and pairs of NICs that explain the bad paths, dead ones before
        slow ones.
        """
        faults = []
        for name, paths in self.paths.items():
            dead = {path for path in paths if not self.results[path].rate}
            alive = [path for path in paths if path not in dead]
            slow = self.bad.intersection(alive)
            for kind, nics, explained in (*_causes(paths, dead), *_causes(alive, slow)):
                faults.append(self._fault(name, kind, nics, explained))
        return sorted(faults, key=lambda fault: fault.state)

    def _fault(
        self, network: str, kind: LinkFaultKind, nics: Sequence[NicUnderTest], paths: Sequence[NicPath]
    ) -> LinkFault:
        rate = median(self.results[path].rate for path in paths)
        if rate:
            what = f"{rate_text(rate)} instead of {rate_text(self._expected[network])}"
        else:
            what, _ = Counter(self.results[path].error for path in paths).most_common(1)[0]

        evidence = f"{what} ({_describe_paths(kind, nics, paths)})"
        return LinkFault(kind, "slow" if rate else "dead", network, list(map(str, nics)), evidence)


def _describe_paths(kind: LinkFaultKind, nics: Sequence[NicUnderTest], paths: Sequence[NicPath]) -> str:
    """Say on which paths a fault of these NICs shows."""
    if len(paths) == 1:
        sender, receiver = paths[0]
        return f"from {sender} to {receiver}"
    if kind == "pair":
        return "both ways"
    if kind == "switch":
        is_whole_network = {nic for path in paths for nic in path} == set(nics)
        return "between all of them" if is_whole_network else "between these NICs and the rest of the network"
    ways = sorted({"sending" if sender in nics else "receiving" for sender, _ in paths}, reverse=True)
    return f"{' and '.join(ways)}, on {len(paths)} paths"


def _causes(
    paths: Sequence[NicPath], bad: set[NicPath]
) -> Iterator[tuple[LinkFaultKind, list[NicUnderTest], list[NicPath]]]:
    """Yield each suspected NIC, switch or pair of NICs: the kind of fault, its NICs, and the slow or dead
    paths that it explains and no earlier suspect does.
    """
    if not bad:
        return
    unexplained = set(bad)
    for kind, nics in _suspects(paths, bad):
        # A suspect explains the paths that have exactly one end among its NICs.
        explained = [
            (sender, receiver) for sender, receiver in unexplained if (sender in nics) != (receiver in nics)
        ]
        if kind == "switch" and not explained:  # the whole network
            explained = [path for path in unexplained if nics.issuperset(path)]
        if explained:
            unexplained.difference_update(explained)
            yield kind, sorted(nics), sorted(explained)

    pairs = defaultdict(list)
    for path in sorted(unexplained):
        pairs[min(path), max(path)].append(path)
    for pair, explained in pairs.items():
        yield "pair", list(pair), explained


def _suspects(
    paths: Sequence[NicPath], bad: set[NicPath]
) -> Iterator[tuple[LinkFaultKind, set[NicUnderTest]]]:
    """Yield the NICs without a carrier, then the groups behind a faulty switch, then other failing NICs."""
    unblamed = {nic for path in paths for nic in path}
    for nic in sorted(unblamed):
        if not nic.carrier:
            unblamed.remove(nic)
            yield "nic", {nic}
    paths = [path for path in paths if unblamed.issuperset(path)]
    if len(unblamed) < 3:
        return  # either end may be at fault
    if bad.issuperset(paths):
        yield "switch", unblamed
        return

    # The largest group counts as the healthy network. Each other group of several NICs is cut off from it.
    good_both_ways = (path for path in paths if path not in bad and path[::-1] not in bad)
    *smaller_groups, _largest = _connected_groups(unblamed, good_both_ways)
    for group in smaller_groups:
        if len(group) > 1:
            unblamed -= group
            yield "switch", group
    for nic in _mostly_failing(paths, bad):
        if nic in unblamed:
            yield "nic", {nic}


def _mostly_failing(paths: Sequence[NicPath], bad: set[NicPath]) -> Iterator[NicUnderTest]:
    """Yield the NICs nearly all of whose paths are bad, as sender or as receiver. The worst comes first: it
    may explain the others.
    """
    # An end is (0, NIC) for a sender, and (1, NIC) for a receiver.
    tried = Counter(end for path in paths for end in enumerate(path))
    failed = Counter(end for path in paths if path in bad for end in enumerate(path))
    for end in sorted(failed, key=lambda end: (-failed[end] / tried[end], end)):
        if failed[end] > max(1, _NEARLY_ALL * tried[end]):
            _, nic = end
            yield nic


def _connected_groups(nics: set[NicUnderTest], good: Iterable[NicPath]) -> list[set[NicUnderTest]]:
    """Split the NICs into groups whose members reach each other over paths that tested good, smallest group
    first.
    """
    group_of = {nic: {nic} for nic in nics}
    for sender, receiver in good:
        if group_of[sender] is not group_of[receiver]:
            joined = group_of[sender] | group_of[receiver]
            group_of.update(dict.fromkeys(joined, joined))
    distinct_groups = [group_of[nic] for nic in sorted(nics) if nic == min(group_of[nic])]
    return sorted(distinct_groups, key=len)
