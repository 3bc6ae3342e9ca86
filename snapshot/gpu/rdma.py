"""Finding the RDMA devices that a job has open, and those that a node or container offers.

NCCL's own transport keeps a device's name, so a restored job needs the same names (docs/internals/verbs.md).
With our net plugin it needs only as many ports (docs/internals/nccl.md). All is read through the job's own
/dev and /sys: with SR-IOV each pod has other devices, which the agent may not see.

A *rail* is an RDMA port that our net plugin for NCCL uses.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, open_path, resolve
from cw_snapshot.snapshot.tree_metadata import RailRequirement

FILES = "/dev/infiniband"
CLASS = "/sys/class/infiniband_verbs"
OPEN_FILES = (f"{FILES}/", "anon_inode:[infinibandevent]")
"""How /proc names what an open RDMA device consists of: its device file, and its queue of events."""
DMABUF = "/dmabuf:"
"""How /proc names a descriptor of GPU memory that was exported for registration with an RDMA device."""
_MAX_PORTS = 255
_FILE = re.compile(r"uverbs[0-9]{1,5}")
_NAME = re.compile(rb"[!-~]{1,63}")
"""The pattern of a valid RDMA device name: up to 63 printable bytes, which is IB_DEVICE_NAME_MAX less the
final zero.
"""


@dataclass(frozen=True, slots=True)
class RdmaPort:
    """One port of an RDMA device."""

    device: str
    number: int
    link: str
    """Its link layer: `InfiniBand` or `Ethernet`."""
    active: bool

    @property
    def name(self) -> str:
        """The name that our net plugin gives it as a rail."""
        return self.device if self.number == 1 else f"{self.device}:{self.number}"

    def __str__(self) -> str:
        return f"{self.name} ({self.link}{'' if self.active else ', down'})"

    def is_chosen_by(self, hca: str) -> bool:
        """Return whether a value of NCCL_IB_HCA selects this port. That is a list of NAME or NAME:PORT, in
        which a name is a prefix. A leading `^` inverts the list, and a leading `=` asks for whole names.
        """
        inverted = hca.startswith("^")
        exact = hca.removeprefix("^").startswith("=")
        entries = [entry.split(":") for entry in hca.lstrip("^=").split(",") if entry]
        if not entries:
            return True
        for name, *port in entries:
            device_matches = self.device == name if exact else self.device.startswith(name)
            # No port, an empty one and -1 all mean any port.
            port_matches = not port or port[0] in ("", "-1", str(self.number))
            if device_matches and port_matches:
                return not inverted
        return inverted


def _read(path: str, root: Root) -> bytes:
    """Return the short text in a file of sysfs; empty if it can't be read."""
    with suppress(OSError), open_path(resolve(path, root), root) as handle:
        if stat.S_ISREG(handle.stat.st_mode):  # a sandbox's user can put anything there
            with handle.path.open("rb") as text:
                return text.read(65).strip()
    return b""


def _word(path: str, root: Root) -> str:
    match = _NAME.fullmatch(_read(path, root))
    return match[0].decode() if match else ""


def _name(file: str, root: Root) -> str:
    """Return the name of the RDMA device, such as `mlx5_0`, behind a file /dev/infiniband/uverbsN; empty if
    unknown (Linux's Documentation/ABI/stable/sysfs-class-infiniband).
    """
    return _word(f"{CLASS}/{file}/ibdev", root)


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


def ports(root: Root) -> list[RdmaPort] | None:
    """Return the ports of the RDMA devices that a job with this root folder can open; None if some are
    unknown.
    """
    devices = available(root)
    if devices is None:
        return None
    all_ports = []
    for device in devices:
        if "/" in device:  # the name comes from the job's /sys, and becomes part of a path
            return None
        for number in range(1, _MAX_PORTS + 1):
            folder = f"/sys/class/infiniband/{device}/ports/{number}"
            state = _read(f"{folder}/state", root)
            if not state:
                if number == 1:  # not even the first port can be read
                    return None
                break
            all_ports.append(
                RdmaPort(device, number, _word(f"{folder}/link_layer", root), state == b"4: ACTIVE")
            )
    return all_ports


def port_models() -> list[str]:
    """Return the PCI id and the link layer of each RDMA port of this node.

    An agent in a pod may lack their device files, so only sysfs counts. Virtual functions come and go.
    """
    models = []
    for port in Path("/sys/class/infiniband").glob("*/ports/*"):
        device = port.parents[1] / "device"
        if not (device / "physfn").exists():
            pci_id = ":".join(
                filter(None, (_word(f"{device}/{name}", ROOT) for name in ("vendor", "device")))
            )
            models.append(f"{pci_id} {_word(f'{port}/link_layer', ROOT)}".strip())
    return models


def rail_requirement(rails: Collection[str], hca: str, here: Iterable[RdmaPort]) -> RailRequirement:
    """Return what a process needs of other nodes, given the names of its rails and this node's ports."""
    used = [port for port in here if port.name in rails and port.is_chosen_by(hca)]  # others are only backups
    links = sorted({port.link for port in used})
    return {"hca": hca, "ports": len(used), "active": sum(port.active for port in used), "links": links}
