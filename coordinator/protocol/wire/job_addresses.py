"""The address tables of a restore that are the same for all its trees, encoded once.

They grow with the number of nodes, and every node needs all of them to redirect new connections. As maps in
each tree's request they would cost the coordinator 22 ms and 2.8 MB for each of 2,048 nodes.
"""

from __future__ import annotations

import json
from dataclasses import replace

import zstandard

from cw_snapshot.coordinator.protocol.node_requests import AddressTables, NodeRestoreRequest

_LEVEL = 9


def encode_job_addresses(request: NodeRestoreRequest) -> bytes:
    """Return the tables as compressed JSON: for each, a list of its keys and one of its values."""
    addresses = request.addresses
    assert addresses is not None, "trees on agents are placed"
    tables = (
        addresses.peers,
        addresses.endpoints,
        addresses.former,
        request.record.get("former_addresses", {}),
    )
    columns = [[list(table), list(table.values())] for table in tables]
    return zstandard.compress(json.dumps(columns).encode(), _LEVEL)


def without_job_addresses(request: NodeRestoreRequest) -> NodeRestoreRequest:
    """Return a tree's request without what `encode_job_addresses` holds."""
    return _with_tables(request, peers={}, endpoints={}, former={}, recorded={})


def with_job_addresses(request: NodeRestoreRequest, encoded: bytes) -> NodeRestoreRequest:
    """Return a tree's request with the tables put back."""
    columns = json.loads(zstandard.decompress(encoded))
    tables = [dict(zip(keys, values, strict=True)) for keys, values in columns]
    peers, endpoints, former, recorded = tables
    return _with_tables(request, peers, endpoints, former, recorded)


def _with_tables(
    request: NodeRestoreRequest,
    peers: dict[str, str],
    endpoints: dict[str, str],
    former: dict[str, str],
    recorded: dict[str, str],
) -> NodeRestoreRequest:
    assert request.addresses is not None, "trees on agents are placed"
    addresses = AddressTables(request.addresses.own, peers, endpoints, former)
    return replace(request, addresses=addresses, record={**request.record, "former_addresses": recorded})
