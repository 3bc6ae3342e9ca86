"""The address tables of a restore that are the same for all its trees, encoded once.

They grow with the number of nodes, and every node needs all of them to redirect new connections. As maps in
each tree's request they would cost the coordinator 22 ms and 2.8 MB for each of 2,048 nodes.
"""

from __future__ import annotations

import json

import zstandard

from cw_snapshot.coordinator.protocol.node_requests import NodeRestoreRequest

_LEVEL = 9


def encode_job_addresses(request: NodeRestoreRequest) -> bytes:
    """Return the tables as compressed JSON: for each, a list of its keys and one of its values."""
    addresses = request.addresses
    assert addresses is not None, "trees on agents are placed"
    tables = (
        addresses.peers,
        addresses.endpoints,
        addresses.former,
        addresses.first,
        request.record.get("former_addresses", {}),
    )
    columns = [[list(table), list(table.values())] for table in tables]
    return zstandard.compress(json.dumps(columns).encode(), _LEVEL)


def decode_job_addresses(encoded: bytes) -> list[dict[str, str]]:
    """Return the tables `peers`, `endpoints`, `former` and `first` of `AddressTables`, and then the
    `former_addresses` of the job's record.
    """
    columns = json.loads(zstandard.decompress(encoded))
    return [dict(zip(keys, values, strict=True)) for keys, values in columns]
