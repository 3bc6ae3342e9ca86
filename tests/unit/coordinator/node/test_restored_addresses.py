"""What a restore redirects on a node that can't tell the job's sockets from others."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.node.phases.restoring import addresses
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.network.translation import old_addresses, remembered, reserved_ports
from cw_snapshot.snapshot.runtimes import lookup

POD = Placeholder(10, 0)
HOST_NETWORK = Placeholder(11, 0)
MOVE = {"192.0.2.1": "192.0.2.2"}


@pytest.mark.parametrize(
    ("into", "has_nat"),
    [(None, False), (HOST_NETWORK, False), (POD, True)],
    ids=["node", "host-network", "pod"],
)
def test_without_bpf_only_a_private_network_gets_nat(monkeypatch, into, has_nat):
    def unavailable(*_):
        raise remembered.UnavailableError("no BTF")

    tables = []
    monkeypatch.setattr(remembered, "check_node", unavailable)
    monkeypatch.setattr(remembered, "TreeAddresses", unavailable)
    monkeypatch.setattr(lookup, "has_private_network", lambda pid: pid == POD.pid)
    monkeypatch.setattr(netns, "network_of", nullcontext)
    monkeypatch.setattr(netns, "addresses", dict)
    monkeypatch.setattr(reserved_ports, "reserve", lambda *_: None)
    monkeypatch.setattr(old_addresses, "reset", lambda *_, nat: tables.append(nat))
    moved = SimpleNamespace(own=MOVE, peers=MOVE, former=MOVE, first={})

    (finding,) = addresses.check_translation(moved, into)
    assert (finding.code, finding.evidence) == ("old-addresses", "no BTF")
    assert ("Open MPI" if has_nat else "not redirected") in finding.what
    tree_restore = SimpleNamespace(launched=SimpleNamespace(init=1), notes=[])
    addresses.translate_addresses(tree_restore, moved, into, "table", [])
    assert tables == [has_nat]
