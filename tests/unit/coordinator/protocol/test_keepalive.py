"""gRPC silently ignores options that it does not know."""

from __future__ import annotations

from pathlib import Path

from grpc._cython import cygrpc

from cw_snapshot.coordinator.protocol.wire.service import KEEPALIVE


def test_grpc_knows_our_options() -> None:
    core = Path(cygrpc.__file__).read_bytes()
    assert [name for name, _ in KEEPALIVE if name.encode() not in core] == []
