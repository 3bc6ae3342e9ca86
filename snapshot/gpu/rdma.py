"""Finding the RDMA devices that a job has open, and those that a node or container offers.

NCCL keeps a device's name, so a restored job needs the same names (docs/internals/verbs.md). Both are read
through the job's own /dev and /sys: with SR-IOV each pod has other devices, which the agent may not see.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Iterable
from contextlib import suppress

from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path, resolve

FILES, CLASS = "/dev/infiniband", "/sys/class/infiniband_verbs"
_FILE = re.compile(r"uverbs[0-9]{1,5}")
_NAME = re.compile(rb"[!-~]{1,63}")
"""The pattern of a valid RDMA device name: up to 63 printable bytes, which is IB_DEVICE_NAME_MAX less the
final zero.
"""


def _name(file: str, root: Root) -> str:
    """Return the name of the RDMA device, such as `mlx5_0`, behind a file /dev/infiniband/uverbsN; empty if
    unknown (Linux's Documentation/ABI/stable/sysfs-class-infiniband).
    """
    with suppress(OSError), open_path(resolve(f"{CLASS}/{file}/ibdev", root), root) as held:
        if stat.S_ISREG(held.stat.st_mode):  # a sandbox's user can put anything there
            with held.path.open("rb") as text:
                if name := _NAME.fullmatch(text.read(65).strip()):
                    return name[0].decode()
    return ""


def in_use(paths: Iterable[str], root: Root) -> list[str]:
    """Return the names of the RDMA devices whose device files are among the paths of a job's open files."""
    files = {path.removeprefix(f"{FILES}/") for path in paths}
    return sorted({_name(file, root) for file in files if _FILE.fullmatch(file)} - {""})


def available(root: Root) -> list[str] | None:
    """Return the names of the RDMA devices that a job with this root folder can open; None if some are
    unknown.
    """
    try:
        with open_path(FILES, root) as folder:
            files = [file.name for file in folder.path.iterdir() if _FILE.fullmatch(file.name)]
    except FileNotFoundError:
        return []
    except OSError:
        return None
    names = sorted(_name(file, root) for file in files)
    return None if "" in names else names
