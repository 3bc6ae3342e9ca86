"""Makes a round of calls: many calls to agents at once.

Each call goes through its node's relay, an agent that forwards calls to a group of nodes, or else directly
(docs/internals/agents.md#relays).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import nullcontext
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar

from cw_snapshot.coordinator.cluster.agents import (
    AgentCall,
    NodeUnreachableError,
)
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import RelayedEnd
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.errors import CwError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.relay.groups import RelayGroup, RelayRoutes
    from cw_snapshot.coordinator.protocol.relay.link import RelayLink

_log = logging.getLogger(__name__)
_DIALLED_AT_ONCE = 128
"""With more direct calls at once, our own handshakes would use up their time limits."""
_LONG_CALL = timedelta(minutes=1)
"""Calls with this time limit or more all begin at once, because their nodes have work to do."""
_IDEMPOTENT = ("Describe", "Job", "Links", "End", "Settle")
_T = TypeVar("_T")


class CallRound:
    """Makes many calls, through relays if there are any.

    If a relay does not reach a node, the fault may be the relay's. So the call is made again directly before
    the node counts as unreachable, unless repeating the call is unsafe.
    """

    def __init__(self, calls: Sequence[AgentCall[Any]], *, only_reads: bool) -> None:
        self._calls = calls
        self._only_reads = only_reads
        self._answers: list[Any] = [None] * len(calls)
        self._dial_slots = asyncio.Semaphore(_DIALLED_AT_ONCE)

    async def run(self, routes: RelayRoutes | None) -> list[Any]:
        """Return each call's answer or error."""
        if routes is None:
            await self._call_directly(range(len(self._calls)))
        else:
            groups = routes.divide({position: call.client.node for position, call in enumerate(self._calls)})
            await asyncio.gather(
                *(self._call_group(routes, group, positions) for group, positions in groups.items())
            )
        return self._answers

    async def _call_directly(self, positions: Iterable[int]) -> None:
        async def make_call(position: int) -> None:
            call = self._calls[position]
            slot = self._dial_slots if call.limit < _LONG_CALL else nullcontext()
            async with slot:
                self._answers[position] = await answer_or_error(call.directly())

        await asyncio.gather(*map(make_call, positions))

    async def _call_group(
        self, routes: RelayRoutes, group: RelayGroup | None, positions: Sequence[int]
    ) -> None:
        calls = [self._calls[position] for position in positions]
        link = await routes.link_of(group, [call.client.node for call in calls])
        if group is None or link is None:
            await self._call_directly(positions)
            return
        ends = await link.call_all(
            [
                call.client.relayed_call(call.method, call.request, call.limit.total_seconds())
                for call in calls
            ]
        )

        to_repeat = []
        for position, call, end in zip(positions, calls, ends, strict=True):
            self._answers[position] = _relayed_answer(call, end, link)
            if isinstance(self._answers[position], NodeUnreachableError):
                _log.info("relay %s has not reached %s: %s", link.node, call.client.node, end.details)
                group.avoid_for(call.client.node)
                is_repeatable = self._only_reads or call.method in _IDEMPOTENT
                if is_repeatable or end.not_begun:
                    to_repeat.append(position)
        await self._call_directly(to_repeat)


def _relayed_answer(call: AgentCall[_T], end: RelayedEnd, link: RelayLink) -> _T | CwError:
    if end.code:
        return call.client.relayed_error(end, link)
    try:
        return call.parse(service.parse_reply(call.method, end.reply))
    except CwError as error:
        return error


async def answer_or_error(call: Awaitable[_T]) -> _T | CwError:
    try:
        return await call
    except CwError as error:
        return error
