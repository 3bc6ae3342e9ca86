"""The names of RDMA devices, from a root folder with /dev and /sys as the kernel lays them out."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu import rdma


def lay_out_class(folder: Path, names: Mapping[str, str]) -> Path:
    """Make `folder` a /sys/class, whose entries are links."""
    (folder / "infiniband_verbs").mkdir(parents=True)
    for file, name in names.items():
        (folder / "devices" / file).mkdir(parents=True)
        (folder / "devices" / file / "ibdev").write_text(f"{name}\n")
        (folder / "infiniband_verbs" / file).symlink_to(f"../devices/{file}")
    return folder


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
