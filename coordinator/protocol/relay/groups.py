"""Which agent relays for which nodes. Use it on the event loop.

A *relay* is an agent that makes the coordinator's calls to a group of nodes, so that the coordinator need not
call thousands itself (docs/internals/agents.md#relays). A *link* is the coordinator's connection to a relay.

N nodes are divided into groups of about the square root of N. A group's relay is the first of its members
that are being called. A process keeps its groups, so that all its rounds of calls use the same links. A link
closes when a minute has passed without a call.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache
from typing import TypeVar

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.relay.link import RelayLink
from cw_snapshot.coordinator.protocol.tls import TlsIdentity

_K = TypeVar("_K")
_AVOID = timedelta(minutes=10)
"""How long nodes are called directly after their relay has failed them."""


@dataclass(eq=False)
class RelayGroup:
    """Nodes of which one relays for all."""

    links: list[RelayLink] = field(default_factory=list)
    failures: int = 0
    avoided_until: float = -math.inf
    """After a relay has failed, the monotonic time until which the whole group is called directly."""
    direct_until: dict[str, float] = field(default_factory=dict)
    """The same for single nodes that the relay has not reached."""

    def avoid_for(self, node: str) -> None:
        """Have a node called directly for a while, since the relay has not reached it."""
        self.direct_until[node] = runtime.monotonic() + _AVOID.total_seconds()

    def serves(self, node: str, now: float) -> bool:
        return now >= self.direct_until.get(node, -math.inf)


class RelayRoutes:
    """The relays for one round of calls. Make it outside the event loop, since it reads files.

    :param nodes: the address of each node that may be called through a relay.
    :param who: the user for whom we call, as JSON for gRPC's metadata.
    """

    def __init__(self, nodes: Mapping[str, str], identity: TlsIdentity, who: str) -> None:
        self._nodes = nodes
        self._identity = identity
        self._tls_files = identity.current()
        self._who = who

    def divide(self, calls: Mapping[_K, str]) -> dict[RelayGroup | None, list[_K]]:
        """Divide calls by the group of their node. None stands for those that must be made directly.

        :param calls: the node of each call, by a key of the caller's choice.
        """
        # This table lasts as long as the process. Nodes that it lacks are added to it here.
        groups = _groups_by_node(asyncio.get_running_loop(), self._identity)
        # Groups of the square root of all nodes, rounded up, minimize the coordinator's plus a relay's work.
        group_size = math.isqrt(len(self._nodes) - 1) + 1
        ungrouped_nodes = [node for node in self._nodes if node not in groups]
        if len(ungrouped_nodes) >= group_size:  # a few spares are not worth a relay
            for first in range(0, len(ungrouped_nodes), group_size):
                groups.update(dict.fromkeys(ungrouped_nodes[first : first + group_size], RelayGroup()))

        now = runtime.monotonic()
        calls_by_group: dict[RelayGroup | None, list[_K]] = defaultdict(list)
        for key, node in calls.items():
            group = groups.get(node) if node in self._nodes else None
            is_relayed = group is not None and group.serves(node, now)
            calls_by_group[group if is_relayed else None].append(key)
        return calls_by_group

    async def links_of(self, calls: Mapping[_K, str]) -> dict[_K, RelayLink]:
        """Return the relay of each call that has one. `calls` has their nodes."""
        groups = self.divide(calls)
        links = await asyncio.gather(
            *(self.link_of(group, [calls[key] for key in keys]) for group, keys in groups.items())
        )
        link_by_call: dict[_K, RelayLink] = {}
        for link, keys in zip(links, groups.values(), strict=True):
            # A relay may have been lost while we waited for another.
            if link and not link.is_closed:
                link_by_call.update(dict.fromkeys(keys, link))
        return link_by_call

    async def link_of(self, group: RelayGroup | None, members: Sequence[str]) -> RelayLink | None:
        """Return the connection to a group's relay, or None if its members must be called directly.

        :param members: those that are about to be called. The relay is one of them, so that the reboot of a
            spare or of a broken node ends no operation.
        """
        if group is None:
            return None
        if any(link.failure for link in group.links):
            group.failures += 1
            group.avoided_until = runtime.monotonic() + _AVOID.total_seconds()
        # Forget closed links, and those from before a renewal of our certificates, which close once idle.
        group.links = [link for link in group.links if not link.is_closed and link.ours is self._tls_files]
        if runtime.monotonic() < group.avoided_until:
            return None
        link = next((link for link in group.links if link.node in members), None)
        if link is None:
            # After each failure, the next member gets its turn.
            relay = members[group.failures % len(members)]
            link = RelayLink(relay, self._nodes[relay], self._tls_files, self._who)
            group.links.append(link)
        return link if await link.is_open() else None


@cache
def _groups_by_node(_loop: asyncio.AbstractEventLoop, _identity: TlsIdentity) -> dict[str, RelayGroup]:
    """Return this process's table of groups, which callers fill. The arguments are only the cache key."""
    return {}
