"""Locating our compiled programs and libraries, and the system tools that we run."""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path

from cw_snapshot._system.native_folder import installed_native_folder
from cw_snapshot.errors import NativePartsMissingError


def native_dir() -> Path:
    """Return the folder of our compiled programs and libraries. `CW_SNAPSHOT_NATIVE_DIR` overrides it, for
    sanitizer builds.
    """
    override = os.environ.get("CW_SNAPSHOT_NATIVE_DIR")
    folder = Path(override).expanduser() if override else installed_native_folder()
    if not (folder / "cw-init").is_file():
        raise NativePartsMissingError(folder=folder)
    return folder


def load_storage_library() -> ctypes.CDLL:
    """Load libcwstorage.so, which has a migration's inner loop too. It is always the installed one."""
    folder = installed_native_folder()
    try:
        return ctypes.CDLL(str(folder / "libcwstorage.so"))
    except OSError as error:
        raise NativePartsMissingError(folder=folder) from error


def program(name: str) -> str:
    """Return the path of one of our compiled programs."""
    return str(native_dir() / name)


def plugin_dir() -> Path:
    """Return the folder that holds our criu plugin, which makes the shadows, and nothing else."""
    return native_dir() / "criu-plugins"


def plugin_path() -> Path:
    """Return the path of our criu plugin, which makes the shadows. criu gets it both through LD_PRELOAD and
    as a plugin; using one path for both makes ld.so load it only once.
    """
    return plugin_dir() / "cw_cow.so"


def remap_library() -> Path:
    """Return the library that is preloaded into a restoring criu, so that the job's pages can be loaded into
    criu early and then moved into the restored tasks with mremap.
    """
    return native_dir() / "cw_adopt.so"


def orphans_library() -> Path:
    """Return the library that makes a restoring criu reparent to init those processes of a job whose parent
    had exited. It also resets the unix connections that the take has cut.
    """
    return native_dir() / "cw_orphans.so"


def as_user_library() -> Path:
    """Return the library that makes a restoring criu bind sockets and recreate deleted files as the job's
    owner.
    """
    return native_dir() / "cw_as_user.so"


def outside_library() -> Path:
    """Return the library that is preloaded into criu so that it can dump a container's tree while staying
    outside the container's mount namespace.
    """
    return native_dir() / "cw_outside.so"


def inside_library() -> Path:
    """Return the library that makes a restoring criu enter the target container. It is preloaded, and is also
    that criu's only plugin.
    """
    return native_dir() / "criu-inside" / "cw_inside.so"


def net_plugin() -> Path:
    """Return the path of our NCCL net plugin, which keeps a job's connections working when a network link
    fails.
    """
    return native_dir() / "libnccl-net-cwsnap.so"


def rccl_net_plugin() -> Path:
    """Return the path of a copy of :func:`net_plugin` that has the name which AMD's RCCL looks for."""
    return native_dir() / "librccl-net-cwsnap.so"


def profiler_plugin() -> Path:
    """Return the NCCL profiler plugin that measures how long each rank waits."""
    return native_dir() / "libnccl-profiler-cwsnap.so"


def nccl_library() -> Path:
    """Return the path of libcwnccl.so, our wrapper of NCCL, which is preloaded into GPU jobs. Our other
    libraries for such jobs, libcwnccl-named.so and libcwverbs.so, are in the same folder.
    """
    return native_dir().absolute() / "libcwnccl.so"


def bundle_dir() -> Path:
    """Return the folder of the criu build that ships with cw-snapshot. `CW_SNAPSHOT_CRIU_BUNDLE` names
    another one.
    """
    override = os.environ.get("CW_SNAPSHOT_CRIU_BUNDLE")
    return Path(override).expanduser() if override else Path(sys.prefix) / "lib" / "cw-snapshot" / "criu"


def loader_in(folder: Path) -> Path:
    """Return the dynamic loader (ld.so) in the folder of a criu build that we ship. criu's libraries are
    beside it.
    """
    machine = os.uname().machine
    name = "ld-linux-aarch64.so.1" if machine == "aarch64" else "ld-linux-x86-64.so.2"
    return folder / "usr/lib" / f"{machine}-linux-gnu" / name


def search_path() -> list[str]:
    """Return the folders in which we look for system tools: the absolute ones in PATH, then the standard bin
    and sbin folders, since cron and sudo may leave sbin out.
    """
    folders = [*os.get_exec_path(), "/usr/local/sbin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"]
    return [folder for folder in dict.fromkeys(folders) if folder.startswith("/")]


def tool(name: str, path: str | None = None) -> str:
    """Return the path of nft, ip, nsenter or unshare: this machine's, else the one that came with our criu,
    else just `name`. BusyBox's lack options that we need, so they come last.

    :param path: where to look instead of :func:`search_path`.
    """
    folders = [*(path.split(":") if path else search_path()), str(bundle_dir().absolute())]
    files = (Path(folder, name) for folder in folders)
    executables = (file for file in files if os.access(file, os.X_OK) and file.is_file())
    # False sorts first, and min() returns the first of equals: so this is the first that is not BusyBox.
    return str(min(executables, key=lambda file: file.resolve().name == "busybox", default=name))


def with_library(library: str, command: list[str]) -> list[str]:
    """Return `command`, changed to use the shared libraries that ship with our criu if this machine lacks
    `library`.
    """
    try:
        ctypes.CDLL(library)
    except OSError:
        loader = loader_in(bundle_dir().absolute())
        if loader.with_name(library).exists():
            return [str(loader), "--library-path", str(loader.parent), *command]
    return command
