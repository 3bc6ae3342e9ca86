"""What a snapshot tells of its processes."""

from __future__ import annotations

import struct
from operator import attrgetter
from pathlib import Path

import pytest

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.images import DumpedTask
from cw_snapshot.snapshot.images.metadata.describe import process_metadata_from_images

CORE_MAGIC = struct.pack("<II", 0x54564319, 0x55053847)
TASK = DumpedTask(7, 2, 2, 2, (7, 8, 9))


@pytest.mark.parametrize(
    ("name", "told"),
    [(b"loader", "loader"), ("Обучение".encode()[:15], "Обучени\ufffd")],  # the kernel cuts at 15 bytes
)
def test_a_process_that_began_in_the_take(tmp_path: Path, name: bytes, told: str) -> None:
    core = images.message("core", "core_entry")()
    core.tc.comm, core.thread_core.creds.uid = "n" * len(name), 1000
    core.mtype = 1
    for missing in core.FindInitializationErrors():
        owner, _, field = missing.rpartition(".")
        setattr(attrgetter(owner)(core), field, 0)
    path = tmp_path / "core-7.img"
    path.write_bytes(CORE_MAGIC)
    images.store(path, [core])
    path.write_bytes(path.read_bytes().replace(b"n" * len(name), name))
    (tmp_path / "mm-7.img").touch()
    assert process_metadata_from_images(tmp_path, TASK) == {"pid": 7, "comm": told, "uid": 1000, "threads": 3}


def test_a_zombie_has_a_pid_alone(tmp_path: Path) -> None:
    assert process_metadata_from_images(tmp_path, TASK) == {"pid": 7}
