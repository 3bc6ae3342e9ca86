"""Protecting the machine's files while its mounts change."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

REMOVED_MEANWHILE = """
import os, subprocess, sys
from pathlib import Path
from cw_snapshot.coordinator.admin.drill import isolation

folder, protect = Path(sys.argv[1]), isolation._protect
subprocess.run(["mount", "-t", "tmpfs", "none", folder / "gone"], check=True)

def remove_first(*arguments):
    isolation._protect = protect
    subprocess.run(["nsenter", "-m", "-t", str(os.getppid()), "rmdir", folder / "gone"], check=True)
    return protect(*arguments)

isolation._protect = remove_first
assert str(folder / "gone") not in isolation.isolate_files(folder / "memory", [])
(folder / "written").touch()
"""


@pytest.mark.root
def test_a_mount_that_is_removed_meanwhile_needs_no_protection(tmp_path: Path) -> None:
    for name in ("gone", "memory"):
        (tmp_path / name).mkdir()
    subprocess.run(["unshare", "--mount", sys.executable, "-c", REMOVED_MEANWHILE, tmp_path], check=True)
    assert [path.name for path in tmp_path.iterdir()] == ["memory"]
