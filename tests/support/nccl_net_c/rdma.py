"""What `test_rdma.py` shares with other tests."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any

from examples.cwsnap_net import until
from tests.nccl_net_c.ranks import Cluster, Connection, Transfer

HOME, FIRST, SECOND = "mlx5_0", "mlx5_1", "mlx5_2"
AWAY = ((FIRST, FIRST), (SECOND, SECOND))
PATIENT = {"CWSNAP_NET_SUSPECT_MS": "60000"}
"""Silence is then no alarm, so a stall of the machine causes no switch."""
LATE_MS = 400


def content(size: int, seed: int = 0) -> bytes:
    return hashlib.shake_128(b"%d %d" % (size, seed)).digest(size)


def holds(condition: Callable[[], Any]) -> None:
    """Wait for it, without a call to the plugin."""
    until(lambda: condition() or None)


def rails(connection: Connection) -> tuple[str | None, ...]:
    return *connection.sender.rails(), *connection.receiver.rails()


def at_home(cluster: Cluster, **variables: str) -> Connection:
    """A stall of the machine can make a connection begin on a backup."""
    connection = cluster.connect(**variables)
    holds(lambda: rails(connection) == (HOME, HOME))
    return connection


def overtaken_grant(cluster: Cluster, late_ms: int = LATE_MS) -> tuple[Connection, Transfer]:
    """Begin a receive whose grant over the old path reaches the sender after that over the new one."""
    fabric, connection = cluster.fabric, at_home(cluster, **PATIENT)

    def granted() -> Transfer:
        before, received = fabric.get("a/*", "rx_bytes"), connection.receive(100)
        holds(lambda: fabric.get("a/*", "delayed") or fabric.get("a/*", "rx_bytes") > before)
        return received

    first = granted()
    fabric.set(f"b/{HOME}", tx_delay_ms=late_ms)
    second = granted()
    fabric.set(f"b/{HOME}", down=1)
    holds(lambda: rails(connection) in AWAY)
    connection.check(first, connection.send(content(100)), content(100))  # so the new grants have come
    in_order = fabric.get("a/*", "delayed")
    holds(lambda: not fabric.get("a/*", "delayed"))
    if in_order:
        return connection, second
    connection.close()  # the machine has stalled for longer than the delay
    fabric.mend()
    return overtaken_grant(cluster, 2 * late_ms)
