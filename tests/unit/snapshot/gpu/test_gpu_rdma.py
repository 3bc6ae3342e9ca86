"""The names of RDMA devices, from a root folder with /dev and /sys as the kernel lays them out."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu import rdma
from cw_snapshot.snapshot.gpu.rdma import RdmaPort
from cw_snapshot.snapshot.restore.gpu_checks import RdmaPortsMissingError, check_rails
from cw_snapshot.snapshot.tree_metadata import RailRequirement
from tests.support.snapshot.gpu_rdma import lay_out_class


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A pod that has two of its node's three functions."""
    lay_out_class(tmp_path / "sys/class", {"uverbs0": "mlx5_0", "uverbs3": "mlx5_12", "uverbs4": "mlx5_13"})
    (tmp_path / "dev/infiniband").mkdir(parents=True)
    for file in ("uverbs3", "uverbs4", "rdma_cm", "umad3"):
        (tmp_path / "dev/infiniband" / file).touch()
    return tmp_path


def test_only_open_devices_are_needed_and_only_those_with_a_file_are_offered(root: Path) -> None:
    paths = ["/dev/infiniband/uverbs3", "/dev/infiniband/rdma_cm", "/data/uverbs4", "/dev/infiniband/uverbs3"]
    assert rdma.in_use(paths, root) == ["mlx5_12"]
    assert rdma.available(root) == ["mlx5_12", "mlx5_13"]
    assert rdma.available(root / "sys") == []


@pytest.mark.parametrize("content", [None, b"", b"a b\n", b"\x1b[2J\n", b"\xff\n", b"x" * 5000])
def test_what_is_no_name_is_unknown(root: Path, content: bytes | None) -> None:
    (file := root / "sys/class/devices/uverbs3/ibdev").unlink()
    if content is None:
        os.mkfifo(file)
    else:
        file.write_bytes(content)
    assert rdma.in_use(["/dev/infiniband/uverbs3"], root) == []
    assert rdma.available(root) is None


def test_ports_of_the_offered_devices(root: Path) -> None:
    assert rdma.ports(root) is None
    for device, number, state in (
        ("mlx5_12", 1, "4: ACTIVE"),
        ("mlx5_12", 2, "1: DOWN"),
        ("mlx5_13", 1, "2: INIT"),
    ):
        (folder := root / f"sys/class/infiniband/{device}/ports/{number}").mkdir(parents=True)
        (folder / "state").write_text(f"{state}\n")
        (folder / "link_layer").write_text("InfiniBand\n")
    found = rdma.ports(root) or []
    assert [(p.name, p.active) for p in found] == [
        ("mlx5_12", True),
        ("mlx5_12:2", False),
        ("mlx5_13", False),
    ]
    need = rdma.rail_requirement(["mlx5_12", "mlx5_13", "gone"], "mlx5", found)
    assert need == {"hca": "mlx5", "ports": 2, "active": 1, "links": ["InfiniBand"]}
    assert rdma.rail_requirement(["mlx5_12", "mlx5_13"], "mlx5_12", found)["ports"] == 1


@pytest.mark.parametrize(
    ("hca", "chosen"),
    [
        ("", "mlx5_1 mlx5_1:2 mlx5_10"),
        ("mlx5_1", "mlx5_1 mlx5_1:2 mlx5_10"),
        ("=mlx5_1", "mlx5_1 mlx5_1:2"),
        ("=mlx5_1:2,mlx5_10", "mlx5_1:2 mlx5_10"),
        ("^=mlx5_1", "mlx5_10"),
        ("^mlx5_1:1", "mlx5_1:2"),
        ("ibp", ""),
    ],
)
def test_the_syntax_of_nccl_ib_hca(hca: str, chosen: str) -> None:
    ports = [
        RdmaPort(*one, "Ethernet", active=True) for one in (("mlx5_1", 1), ("mlx5_1", 2), ("mlx5_10", 1))
    ]
    assert [port.name for port in ports if port.is_chosen_by(hca)] == chosen.split()


@pytest.mark.parametrize(
    ("here", "verdict"),
    [
        ("mlx5_7 mlx5_8 mlx5_9", ""),
        ("mlx5_7 mlx5_8-down", "rdma-ports-down"),
        ("mlx5_7-down mlx5_8-down", "refused"),
        ("mlx5_7", "refused"),
        ("mlx5_7 ibp1", "refused"),
        ("mlx5_7 mlx5_8-roce", "refused"),
        ("", "refused"),
    ],
)
def test_what_the_plugin_needs_of_a_node(here: str, verdict: str) -> None:
    need = RailRequirement(hca="mlx5", ports=2, active=2, links=["InfiniBand"])
    ports = [
        RdmaPort(
            word.partition("-")[0], 1, "Ethernet" if "roce" in word else "InfiniBand", "down" not in word
        )
        for word in here.split()
    ]
    if verdict == "refused":
        with pytest.raises(RdmaPortsMissingError):
            check_rails([need], ports)
    else:
        assert [finding.code for finding in check_rails([need], ports)] == verdict.split()
    assert [finding.code for finding in check_rails([need], None)] == ["rdma-unchecked"]
