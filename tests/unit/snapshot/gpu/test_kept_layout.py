"""Which nodes suit kept communicators."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.protocol.messages.quiesce import wants_keeping, with_keeping
from cw_snapshot.errors import UsageError
from cw_snapshot.snapshot.gpu import kept_layout
from cw_snapshot.snapshot.gpu.environment import for_snapshots
from cw_snapshot.snapshot.gpu.rdma import RdmaPort
from cw_snapshot.snapshot.tree_metadata import NicRequirement, RailRequirement

PAIRS = {"a b": "NVLink", "a c": "PCIe", "b c": "PCIe"}


def test_the_option_needs_gpu_and_leaves_the_users_setting() -> None:
    assert wants_keeping(with_keeping({}, on=True, gpu=True))
    with pytest.raises(UsageError, match="give --gpu too"):
        with_keeping({"keep-communicators": "on"}, on=False, gpu=False)
    assert "CWSNAP_NCCL_KEEP" not in for_snapshots("job", 0, {})
    assert for_snapshots("job", 0, {}, keep=True)["NCCL_GRAPH_REGISTER"] == "0"
    added = for_snapshots("job", 0, {"NCCL_GRAPH_REGISTER": "1", "CWSNAP_NCCL_KEEP": "0"}, keep=True)
    assert added["CWSNAP_NCCL_KEEP"] == "1" and "NCCL_GRAPH_REGISTER" not in added


@pytest.mark.parametrize(
    ("had", "here", "targets", "differences", "warns"),
    [
        (PAIRS, {"y x": "NVLink", "x z": "PCIe", "y z": "PCIe"}, "xyz", 0, False),
        (PAIRS, {"y x": "NVLink", "x z": "PCIe", "y z": "PCIe"}, "xzy", 2, False),
        (PAIRS, {}, "xyz", 3, False),
        ({}, {"x y": "NVLink"}, "xy", 1, False),
        ({}, {}, "xy", 0, True),
        (PAIRS, {}, "abc", 0, True),
        (PAIRS, {"a b": "PCIe"}, "ab", 1, False),
        ({}, {}, "x", 0, False),
    ],
)
def test_links(
    had: dict[str, str], here: dict[str, str], targets: str, differences: int, warns: bool
) -> None:
    lines, warnings = kept_layout.compare_links(had, here, dict(zip("abc", targets, strict=False)))
    assert (len(lines), bool(warnings)) == (differences, warns)


@pytest.mark.parametrize(
    ("alive", "here", "suits"),
    [
        (2, "ens1 ens2", True),
        (2, "eth0", False),
        (2, "eth0 eth1 eth2", False),
        (1, "eth0", True),
        (1, "ens1", False),
        (0, "", False),
    ],
)
def test_nics(alive: int, here: str, suits: bool) -> None:
    need = NicRequirement(choice="e", ipv6=False, names=["eth0", "eth1"], alive=alive)
    assert (not kept_layout.compare_nics(need, here.split())) == suits


@pytest.mark.parametrize(
    ("had", "here", "suits"),
    [
        (2, "ib7 roce7", True),
        (2, "ib0 ib1", False),
        (2, "ib0 roce0 roce1", False),
        (2, None, False),
        (0, "ib0 roce0", False),
        (0, None, True),
    ],
)
def test_rdma_ports(had: int, here: str | None, suits: bool) -> None:
    need = RailRequirement(hca="ib", ports=1, active=1, links=["InfiniBand"])
    ports = None if here is None else [RdmaPort(name, 1, "InfiniBand", True) for name in here.split()]
    assert (not kept_layout.compare_ports(had, [need], ports)) == suits
