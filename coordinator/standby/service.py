"""The folder that containers mount: cw-standby, the libraries for GPU jobs, and the agent's socket."""

from __future__ import annotations

import filecmp
import os
import shutil
from pathlib import Path

from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.coordinator.opening import repository_url
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.snapshot.native import native_dir

NODE = "CW_SNAPSHOT_AGENT_NODE"
"""Tells an attendant the name of its agent's node."""
_OFFERED = ("cw-standby", "libcwnccl.so", "libcwnccl-named.so", "libcwverbs.so")


def offer(folder: Path, settings: Settings, node: str | None) -> None:
    """Fill the folder, and serve its socket until this process exits.

    :raises CwError: no repository is named, or the folder can't be used.
    """
    repository_url(settings)
    environment = {**os.environ, **settings.to_environment(), NODE: node or ""}
    local_socket.serve(folder / "standby.sock", "cw_snapshot.coordinator.standby.attendant", environment)
    for name in _OFFERED:
        _install(native_dir() / name, folder / name)


def _install(source: Path, target: Path) -> None:
    """Running jobs have these files mapped: leave an equal one alone, and never write into one."""
    if target.is_file() and filecmp.cmp(source, target, shallow=False):
        return
    new = target.with_name(f".{target.name}.new")
    shutil.copy2(source, new)
    new.chmod(0o755)
    new.replace(target)
