"""Answer questions about this node's cache. An agent without a cache answers at once, and loads none of its
code.
"""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.messages.topics import CacheAnswer, CacheQuestion
from cw_snapshot.errors import SystemFailedError


def answer(node: str, settings: Settings, question: CacheQuestion) -> CacheAnswer:
    """Pass a coordinator's question about this node's cache to :mod:`cache_service`. The answer is empty if
    the cache is off.
    """
    if not settings.cache_size:
        return {}
    from cw_snapshot.coordinator.node import cache_service

    try:
        return cache_service.answer(node, settings, question)
    except OSError as error:
        raise SystemFailedError(error) from error
