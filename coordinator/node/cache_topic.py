"""Questions about the cache. An agent without one answers at once, and loads none of its code."""

from __future__ import annotations

from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import SystemFailedError


def answer(node: str, settings: Settings, question: Facts) -> Facts:
    """`step` names a function of :mod:`caching`. The answer is empty if the cache is off."""
    if not settings.cache_size:
        return {}
    from cw_snapshot.coordinator.node.cache_service import STEPS

    try:
        return STEPS[question["step"]](node, settings, question)
    except OSError as error:
        raise SystemFailedError(error) from error
