"""A view of this machine in which everything is readable and no write persists.

Inside a mount namespace of its own (the caller makes it) every file system gets an overlay whose upper layer
is in memory. File systems that can't have one can only be read.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from enum import Enum
from pathlib import Path

from cw_snapshot._system.libc import LIBC
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.mounts import Mount, visible_to
from cw_snapshot.snapshot.native import tool

_VIRTUAL_FILE_SYSTEMS = frozenset(
    [
        "autofs",
        "binfmt_misc",
        "bpf",
        "cgroup",
        "cgroup2",
        "configfs",
        "debugfs",
        "devpts",
        "devtmpfs",
        "efivarfs",
        "fusectl",
        "hugetlbfs",
        "mqueue",
        "nsfs",
        "proc",
        "pstore",
        "rpc_pipefs",
        "securityfs",
        "selinuxfs",
        "sysfs",
        "tracefs",
    ]
)
"""File system types that hold no user files."""
_LEFT_ALONE = ("/dev", "/proc", "/sys")
_SHARED_MEMORY = Path("/dev/shm")
_MS_RDONLY = 1
_MS_REMOUNT = 32
_MS_BIND = 4096
_MNT_DETACH = 2


class NotIsolatedError(CwError):
    """A drill must not change this machine's files, and its isolation could not be set up: {why}.

    Fix: run the drill with CAP_SYS_ADMIN, on a kernel with overlayfs (`modprobe overlay`).
    """

    code = "not-isolated"
    exit_code = ExitCode.REFUSED


class MountProtection(Enum):
    """How a path is protected from the drill's writes."""

    OVERLAY = "overlay"
    READ_ONLY = "read-only"


def paths_to_protect(mounts: Iterable[Mount], roots: Iterable[str]) -> list[str]:
    """Return the mount points and top-level folders that must be protected from a drill's writes, parents
    first. Pure.

    :param roots: the folders in `/`. Each needs its own overlay, since one over `/` itself would not be seen.
    """
    mount_points = {mount.point for mount in mounts}
    paths = {
        mount.point for mount in mounts if mount.kind not in _VIRTUAL_FILE_SYSTEMS and mount.point != "/"
    }
    paths |= {root for root in roots if root not in mount_points}
    return sorted(path for path in paths if not _is_left_alone(path))


def _is_left_alone(path: str) -> bool:
    return any(path == folder or path.startswith(f"{folder}/") for folder in _LEFT_ALONE)


def isolate_files(memory: Path, shared: Sequence[Path]) -> dict[str, MountProtection]:
    """Keep this process and its children from changing this machine's files: their writes go to overlays in
    memory, and a file system that can't have an overlay becomes read-only.

    :param memory: an empty folder, on which the tmpfs that receives the writes is mounted.
    :param shared: folders that are left as they are: what is written there stays.
    :returns: for each protected path, whether it got an overlay or is read-only.
    :raises NotIsolatedError: a path can't be protected.
    """
    roots = [entry.path for entry in os.scandir("/") if entry.is_dir(follow_symlinks=False)]
    paths = paths_to_protect(visible_to(os.getpid()).values(), roots)
    protections: dict[str, MountProtection] = {}
    with ExitStack() as stack:

        def pin_path(path: str | Path) -> str:
            """Return a /proc path that keeps referring to `path`, whatever is mounted over it later."""
            fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
            stack.callback(os.close, fd)
            return f"/proc/self/fd/{fd}"

        _mount("tmpfs", str(memory), "tmpfs", 0, "mode=700")
        # Open every path first: an overlay on a folder hides the mounts below that folder.
        upper = pin_path(memory)
        lower_layers = {}
        for place in paths:
            with suppress(OSError):  # what root can't reach, such as another user's FUSE, nobody reaches
                lower_layers[place] = pin_path(place)
        shared_sources = {path: pin_path(path) for path in shared}

        for number, (place, source) in enumerate(lower_layers.items()):
            try:
                protections[place] = _protect(place, source, f"{upper}/{number}")
            except (NotIsolatedError, FileNotFoundError):
                if os.path.lexists(place):  # else it was removed meanwhile, as when a container ends
                    raise

        for path, source in shared_sources.items():
            _mount(source, str(path), None, _MS_BIND)
        _mount("tmpfs", str(_SHARED_MEMORY), "tmpfs", 0, "mode=1777")
        # The overlays keep the tmpfs alive. Its mount point would block the removal of the folder `memory`.
        LIBC.umount2(os.fsencode(upper), _MNT_DETACH)
    return protections


def empty_folders(folders: Iterable[Path]) -> None:
    """Make folders exist and appear empty to this process and its children."""
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)
        _mount("tmpfs", str(folder), "tmpfs", 0, "mode=755")


def _protect(place: str, source: str, layer: str) -> MountProtection:
    """Mount an overlay on `place`, or make it read-only if that fails.

    :param source: a path to what `place` showed before any overlay was mounted.
    :param layer: a new folder in memory, for the overlay's writes.
    """
    if Path(source).is_dir():
        for part in ("upper", "work"):
            Path(layer, part).mkdir(parents=True)
        # The root of an overlay has the owner and mode of its upper folder.
        source_stat = Path(source).stat()
        os.chown(f"{layer}/upper", source_stat.st_uid, source_stat.st_gid)
        Path(layer, "upper").chmod(source_stat.st_mode & 0o7777)
        with suppress(NotIsolatedError):
            options = f"lowerdir={source},upperdir={layer}/upper,workdir={layer}/work"
            _mount("overlay", place, "overlay", 0, options)
            return MountProtection.OVERLAY

    # The kernel ignores MS_RDONLY when it makes a bind mount, so a remount must follow.
    _mount(source, place, None, _MS_BIND)
    _mount(None, place, None, _MS_BIND | _MS_REMOUNT | _MS_RDONLY)
    return MountProtection.READ_ONLY


def _mount(source: str | None, target: str, kind: str | None, flags: int, options: str = "") -> None:
    c_strings = [None if word is None else os.fsencode(word) for word in (source, target, kind)]
    if LIBC.mount(*c_strings, ctypes.c_ulong(flags), os.fsencode(options)) != 0:
        raise NotIsolatedError(why=f"{target}: {os.strerror(ctypes.get_errno())}")


def set_up_loopback(addresses: Iterable[str]) -> None:
    """Bring up the loopback interface of an empty network namespace, with the addresses that a job had.

    :raises NotIsolatedError: `ip` failed.
    """
    lines = ["link set lo up"]
    for address in sorted(set(addresses)):
        prefix_length = 128 if ":" in address else 32
        lines.append(f"address add {address}/{prefix_length} dev lo")
    process = subprocess.run(
        [tool("ip"), "-batch", "-"],
        input="\n".join(lines) + "\n",
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if process.returncode:
        raise NotIsolatedError(why=process.stderr.strip())
