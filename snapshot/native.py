"""Locating the C parts."""

from __future__ import annotations

import os
import sysconfig
from pathlib import Path

from cw_snapshot.errors import NativePartsMissingError


def native_dir() -> Path:
    """Folder of cw-init, cw-keeper, cw-ranks and criu-plugins/. `CW_SNAPSHOT_NATIVE_DIR`
    names another one (tests with sanitizer builds)."""
    override = os.environ.get("CW_SNAPSHOT_NATIVE_DIR")
    installed = Path(sysconfig.get_path("platlib"), "cw_snapshot", "native")
    folder = Path(override).expanduser() if override else installed
    if not (folder / "cw-init").is_file():
        raise NativePartsMissingError(folder=folder)
    return folder


def program(name: str) -> str:
    """Path of one of our programs."""
    return str(native_dir() / name)


def plugin_dir() -> Path:
    """Folder that holds the CRIU plugin and nothing else."""
    return native_dir() / "criu-plugins"


def plugin_path() -> Path:
    """The library that is both preloaded into criu and loaded by it as a plugin: one path, so
    that both are one instance."""
    return plugin_dir() / "cw_cow.so"


def adoption_library() -> Path:
    """The library that is preloaded into a criu which gets pages ahead of its request."""
    return native_dir() / "cw_adopt.so"


def net_plugin() -> Path:
    """The NCCL net plugin that survives dead links."""
    return native_dir() / "libnccl-net-cwsnap.so"
