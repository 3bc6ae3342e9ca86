"""Plan a link test: which NICs send to each other in which round.

Each subnet has a round-robin tournament, with one round for each direction. The subnets run side by side. A
round starts when the last has ended. Two thirds of the time are for the first pass, the rest for repeats.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_interface
from itertools import chain, zip_longest


@dataclass(frozen=True, slots=True, order=True)
class NicUnderTest:
    node: str
    name: str
    address: str
    """Its IP address with the prefix length."""
    carrier: bool = True
    speed: int = 0
    """Its nominal speed in Mbit/s; 0 if the driver does not tell."""

    @property
    def ip(self) -> str:
        return self.address.partition("/")[0]

    def __str__(self) -> str:
        return f"{self.node}:{self.name}"


NicPath = tuple[NicUnderTest, NicUnderTest]
"""A sending NIC and a receiving NIC."""
Networks = Mapping[str, Sequence[NicUnderTest]]


def networks_of(nics: Sequence[NicUnderTest]) -> Networks:
    """Group NICs by subnet, and return the subnets that join several nodes.

    An address that several NICs have is left out: as a rule, it is that of a bridge inside each node.
    """
    holders = Counter(nic.ip for nic in nics)
    subnets = defaultdict(list)
    for nic in sorted(nics):
        if holders[nic.ip] == 1:
            subnets[str(ip_interface(nic.address).network)].append(nic)
    return {name: members for name, members in subnets.items() if len({nic.node for nic in members}) > 1}


def max_rounds(networks: Networks) -> int:
    """Return the rounds for the largest subnet. N NICs need N - 1 in each direction, or N if N is odd."""
    largest = max(map(len, networks.values()))
    return 2 * (largest - 1 + largest % 2)


def rounds(networks: Networks) -> Iterator[list[NicPath]]:
    """Yield the rounds of a link test, each a set of (sender, receiver) NICs to measure at the same time.
    Every such pair on different nodes of a subnet comes once, and no NIC is twice in a round.
    """
    for parts in zip_longest(*map(_tournament, networks.values()), fillvalue=()):
        paths = list(chain.from_iterable(parts))
        if paths:
            yield paths
            yield [(receiver, sender) for sender, receiver in paths]


def _tournament(nics: Sequence[NicUnderTest]) -> Iterator[Sequence[NicPath]]:
    """Pair every NIC with every other by the circle method of round-robin tournaments: one stays, the others
    rotate.
    """
    seats: list[NicUnderTest | None] = list(nics)
    if len(seats) % 2:
        seats.append(None)  # the NIC that faces this seat sits the round out
    for _ in range(len(seats) - 1):
        paths = []
        for index in range(len(seats) // 2):
            sender = seats[index]
            receiver = seats[-1 - index]
            if sender is None or receiver is None:
                continue
            if sender.node != receiver.node:
                paths.append((sender, receiver))
        yield paths
        seats.insert(1, seats.pop())
