"""Disks that somebody else has filled to the last byte: of the repository, and of the state directory."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root


def fill(folder: Path) -> None:
    """Take every byte that is left."""
    for size in (1 << 20, 4096, 1):
        with suppress(OSError), (folder / f"others-{size}").open("wb", buffering=0) as file:
            while file.write(bytes(size)):
                pass


@pytest.fixture
def small(engine: Engine) -> Iterator[Engine]:
    """An installation whose state and repository lie on disks of their own."""
    mounted = []
    try:
        for folder, size in ((engine.state, "4M"), (engine.repository, "40M")):
            held = shutil.copytree(folder, f"{folder}-held") if folder.is_dir() else None
            folder.mkdir(exist_ok=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", folder], check=True)
            mounted.append(folder)
            if held:
                shutil.copytree(held, folder, dirs_exist_ok=True)
        yield engine
    finally:
        engine.clean_up()
        for folder in mounted:
            subprocess.run(["umount", "-l", folder], check=True)


def test_what_frees_them_needs_no_room(small: Engine) -> None:
    small.counter()
    small.take("counter")
    fill(small.state)
    fill(small.repository)
    refused = small.run("take", "counter")
    assert refused.code == 2
    assert "No space left" in refused.err
    assert "free space" in refused.err
    assert small.ok("list", "counter", "--json").json["snapshots"]
    assert "counter" in small.ok("ps").out
    small.ok("status")
    small.ok("rm", "latest:counter")
    done = small.ok("repo", "prune", "--alone", "--free-after", "0", "--json").json
    assert done["freed_packs"] > 0
    assert not [path for path in (small.repository / "packs").rglob("*") if path.is_file()]
    small.ok("stop", "counter")
