"""Lengthens the product's time limits, since one machine does the work of all nodes, one after another."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

from grpc.aio._channel import UnaryUnaryMultiCallable

from benchmarks.hollow.scenario import Scenario
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.relay import service as relay_service
from cw_snapshot.coordinator.protocol.wire import service

_PINGS = ("grpc.keepalive_time_ms", "grpc.keepalive_timeout_ms", "grpc.http2.ping_timeout_ms")
_CONNECT_MS = 20_000
"""gRPC's default limit for a new connection, which its option calls a backoff."""
_NODES_A_HOLD = 64
"""About how many hollow nodes finish a short phase within the time for which a relay holds answers."""
_PhaseLimits = Callable[..., dict[Phase, timedelta]]


def stretch(scenario: Scenario) -> None:
    """Multiply the limits of this process's calls, connections and phases."""
    factor = scenario.patience
    call = UnaryUnaryMultiCallable.__call__

    def patient_call(method: Any, request: Any, *, timeout: float | None = None, **options: Any) -> Any:
        return call(method, request, timeout=timeout and timeout * factor, **options)

    def rarer_pings(options: Iterable[tuple[str, int]]) -> list[tuple[str, int]]:
        return [(name, value * factor if name in _PINGS else value) for name, value in options]

    def longer(limits_of: _PhaseLimits) -> _PhaseLimits:
        return lambda *arguments, **options: {
            phase: limit * factor for phase, limit in limits_of(*arguments, **options).items()
        }

    UnaryUnaryMultiCallable.__call__ = patient_call
    connecting = ("grpc.min_reconnect_backoff_ms", _CONNECT_MS * factor)
    service.KEEPALIVE = (*rarer_pings(service.KEEPALIVE), connecting)
    service.QUICK_KEEPALIVE = tuple(rarer_pings(service.QUICK_KEEPALIVE))
    service.WATCH_REPEAT *= factor
    relay_service.PATIENCE *= factor
    relay_service.IDLE *= factor
    # Real nodes answer side by side, so that a relay sends their answers in one batch.
    relay_service.HOLD *= min(factor, 1 + scenario.nodes / _NODES_A_HOLD)
    deadlines.GIVE_UP *= factor
    deadlines.HOLD *= factor
    for name in ("take_phases", "restore_phases", "migration_phases"):
        setattr(deadlines, name, longer(getattr(deadlines, name)))
