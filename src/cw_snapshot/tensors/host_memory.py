"""Checking that host memory is available before it is used: otherwise the kernel kills the training."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cw_snapshot.tensors.errors import HostMemoryError

# For each version of cgroups: the mount, the files of the limit and the usage, and the prefix in memory.stat.
_V1 = ("sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_")
_V2 = ("sys/fs/cgroup", "memory.max", "memory.current", "")


def require_memory(nbytes: int, purpose: str, root: Path = Path("/")) -> None:
    """Raise `HostMemoryError` unless the machine and each of this process's cgroups leave `nbytes` bytes.

    :param root: where /proc and /sys are.
    """
    free, limit = min(_free_bytes(root))
    if nbytes > free:
        needed = -(-nbytes >> 20)  # in MiB, rounded up
        raise HostMemoryError(needed_mib=needed, purpose=purpose, limit=limit, free_mib=max(free, 0) >> 20)


def free_memory() -> int:
    """Return the bytes that the machine and each of this process's cgroups leave."""
    return min(free for free, _ in _free_bytes(Path("/")))


def file_system_of(folder: Path) -> str:
    """Return the type of a folder's file system, or "" if it is not known. Files in a "tmpfs" take host
    memory.
    """
    device = folder.stat().st_dev
    device_number = f"{os.major(device)}:{os.minor(device)}"
    mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    # proc(5): the third field is the device, and the type is the first field after " - ".
    for line in mounts:
        if line.split()[2] == device_number:
            _, _, file_system_fields = line.partition(" - ")
            return file_system_fields.split()[0]
    return ""


def _free_bytes(root: Path) -> Iterator[tuple[int, str]]:
    """Yield the bytes that each limit leaves free, with that limit's name for messages."""
    yield _numbers(root / "proc/meminfo")["MemAvailable:"] << 10, "the machine"
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        # The line of cgroup v2 names no controllers.
        if controllers and "memory" not in controllers.split(","):
            continue
        mount, limit_file, usage_file, prefix = _V1 if controllers else _V2
        for group in (Path(path), *Path(path).parents):
            folder = root / mount / group.relative_to("/")
            # A container does not see its parents, and "max" is no limit.
            with suppress(OSError, ValueError, KeyError):
                stat = _numbers(folder / "memory.stat")
                reclaimable = stat[f"{prefix}active_file"] + stat[f"{prefix}inactive_file"]
                used = int((folder / usage_file).read_text()) - reclaimable
                yield int((folder / limit_file).read_text()) - used, f"the cgroup {group}"


def _numbers(file: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, file.read_text().splitlines())}
