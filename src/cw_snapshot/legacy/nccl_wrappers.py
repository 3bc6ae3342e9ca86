"""Finds out what an older libcwnccl.so does not report: a job keeps the one that it was started with.

The oldest reports no `address`, `settings`, `release` or `connects`. A later one lacks some of the
`settings`.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import PurePosixPath
from typing import BinaryIO

from cw_snapshot.snapshot.gpu.nccl.control import initial_environment
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network import socket_peers

_RELEASE = re.compile(rb"NCCL version (\d)\.(\d\d?)\.(\d\d?)[^\0 ]{0,20}\+cuda")
"""Matches the version text in an NCCL library (VERSION_STRING in its init.cc)."""
_BLOCK = 4 << 20
_OVERLAP = 64
_MAX_BLOCKS = 256


def guess_bootstrap_address(pid: int) -> str:
    """Return the address at which a rank has the most listening sockets, or "" if it has none. NCCL keeps
    several there for each communicator.
    """
    listeners = Counter(socket_peers.listening_addresses(pid))
    for address, _count in listeners.most_common():
        if not ip_address(address).is_unspecified:
            return address
    return ""


def checked_variables(pid: int, settings: Mapping[str, str]) -> Mapping[str, str]:
    """Return the variables behind the finding `nccl-environment`. Today's library reports even unset ones."""
    return settings if "NCCL_NVLS_ENABLE" in settings else initial_environment(pid)


def may_lack_plugin_choice(status: NcclStatus, settings: Mapping[str, str]) -> bool:
    """Return whether `settings` is only the rank's initial environment, and names no net plugin."""
    return "settings" not in status and "NCCL_NET_PLUGIN" not in settings


def mapped_version(
    pid: int, files: Mapping[PurePosixPath, procfs.Mapping], cache: dict[tuple[str, int], int]
) -> int:
    """Return the version of the NCCL among a process's mapped files; 0 if it is unknown."""
    for path, mapping in files.items():
        if path.name.startswith("libnccl.so"):
            file_id = mapping.device, mapping.inode
            if file_id not in cache:
                cache[file_id] = _nccl_version_of(pid, mapping)
            if cache[file_id]:
                return cache[file_id]
    return 0


def plugin_named_later(pid: int, files: Collection[PurePosixPath], settings: Mapping[str, str]) -> str:
    """Return the path of an NCCL net plugin that a process has loaded although its initial environment names
    none, and that NCCL would not find as libnccl-net.so; else "". The job's code or nccl.conf must have
    selected it after the process started.
    """
    other_plugins = [settings.get(f"NCCL_{kind}_PLUGIN", "") for kind in ("PROFILER", "TUNER")]
    for path in files:
        if not path.name.startswith("libnccl-net") or any(
            other.endswith(path.name) for other in other_plugins
        ):
            continue
        if not os.path.lexists(f"{procfs.PROC}/{pid}/root{path.with_name('libnccl-net.so')}"):
            return str(path)
    return ""


def _nccl_version_of(pid: int, mapping: procfs.Mapping) -> int:
    """Return the version of the NCCL library that a process has mapped; 0 if it can't be read."""
    path = procfs.PROC / str(pid) / "map_files" / f"{mapping.start:x}-{mapping.end:x}"
    with suppress(OSError):
        # The library is opened through map_files, since its name may be another file's by now. It must be a
        # regular file, since a job can map a device too.
        if path.is_file():
            with path.open("rb") as file:
                return release_in(file)
    return 0


def release_in(library: BinaryIO) -> int:
    """Search an NCCL library file for its version, and return it numbered as by ncclGetVersion; 0 if the file
    does not say.
    """
    tail = b""
    for _ in range(_MAX_BLOCKS):
        block = library.read(_BLOCK)
        if not block:
            break
        match = _RELEASE.search(tail + block)
        if match:
            major, minor, patch = map(int, match.groups())
            return major * 10000 + minor * 100 + patch
        tail = block[-_OVERLAP:]  # the text may span two blocks
    return 0
