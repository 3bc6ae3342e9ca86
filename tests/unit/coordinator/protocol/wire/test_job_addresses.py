"""The addresses that all trees of a restore share reach each node as they would in its own request."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.node_requests import AddressTables, NodeRestoreRequest
from cw_snapshot.coordinator.protocol.wire.job_addresses import encode_job_addresses
from cw_snapshot.coordinator.protocol.wire.node_requests import from_wire, to_wire
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.manifest import ManifestRef


def test_the_tables_are_put_back() -> None:
    peers = {f"10.0.0.{n}": f"10.1.0.{n}" for n in range(200)}
    former = peers | {"tcp 10.0.0.1 80": "10.1.0.9"}
    first = {new: old for old, new in peers.items()}
    tables = AddressTables({"10.0.0.3": "10.1.0.3"}, peers, {"10.0.0.1:81": "10.1.0.2"}, former, first)
    record = {"command": ["train"], "former_addresses": peers}
    request = NodeRestoreRequest(
        "job", 3, "s", ManifestRef("ab", 1), 1, record, FilePolicy.REFUSE, None, False, False, tables
    )
    begin = to_wire(request, Settings(), gpu=False)
    assert begin.ByteSize() < 200
    begin.restore.job_addresses = encode_job_addresses(request)
    assert from_wire(begin) == request
