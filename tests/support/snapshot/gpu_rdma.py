"""What `test_gpu_rdma.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path


def lay_out_class(folder: Path, names: Mapping[str, str]) -> Path:
    """Make `folder` a /sys/class, whose entries are links."""
    (folder / "infiniband_verbs").mkdir(parents=True)
    for file, name in names.items():
        (folder / "devices" / file).mkdir(parents=True)
        (folder / "devices" / file / "ibdev").write_text(f"{name}\n")
        (folder / "infiniband_verbs" / file).symlink_to(f"../devices/{file}")
    return folder
