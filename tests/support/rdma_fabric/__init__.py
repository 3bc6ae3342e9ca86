"""A stand-in for libibverbs and the network behind it: hosts, rails and faults.

It carries reliable connections between processes, across namespaces and containers, in packets with sequence
numbers, acknowledgements and retransmission. `fabric.h` lists the faults, properties and counters. A process
with an open device runs its NICs in a thread, so unlike a real NIC, a stopped process acknowledges nothing.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import ipaddress
import json
import os
import re
import shutil
import socket
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any

from tests.support.build import compile_cc

HERE = Path(__file__).parent
_HEADER = (HERE / "fabric.h").read_text()
_KNOBS = re.findall(r"\bX\((\w+)\)", _HEADER)
_FAULTS = _KNOBS[: _KNOBS.index("rail")]
_SIZES = {name: int(size) for name, size in re.findall(r"#define FABRIC_(\w+) (\d+)", _HEADER)}
# Offsets in struct fabric_port, and of the first one in struct fabric_state.
_VALUES = _SIZES["NAME"]
_RAISED = _VALUES + 8 * len(_KNOBS)
_GIDS = _RAISED + 8 * len(_KNOBS)
_PORT_SIZE = _GIDS + 16 * _SIZES["GIDS"] + 4 * _SIZES["QPS"]
_PORTS = 16
_DEFAULTS = {"mtu": 4096, "speed": 128, "width": 2, "pkey0": 0xFFFF, "max_qp": _SIZES["QPS"]}

Gid = tuple[str, int] | None
"""An entry of a GID table: address and RoCE version."""


@cache
def library() -> Path:
    """Return the built library, from a cache that test processes share."""
    sources = [HERE / "nic.cc", HERE / "verbs.cc"]
    headers = (*sorted(HERE.glob("*.h")), HERE.with_name("fake_gpu") / "fake_dmabuf.h")
    inputs = (*sources, *headers, HERE / "verbs.map", Path(__file__))
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()[:16]
    folder = Path.home() / ".cache/cw-snapshot/rdma-fabric" / digest
    folder.mkdir(parents=True, exist_ok=True)
    built = folder / "libibverbs.so.1"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not built.exists():
            linking = f"-Wl,-soname,{built.name},-z,nodelete,--version-script={HERE / 'verbs.map'}"
            options = ("-O1", "-g1", "-shared", "-fPIC", "-pthread", linking)
            compile_cc(sources, folder / "new", *options).rename(built)
    return built


@dataclass(frozen=True)
class Nic:
    """One port. Those of one device follow each other, from port 1 on."""

    name: str
    rail: int = 0
    port: int = 1
    link: str = ""
    """`roce` or `ib`; by default the fabric's."""
    pci: str = ""
    """Its folder below /sys/devices; by default below a switch of its own."""
    numa: int = 0
    knobs: Mapping[str, int] = field(default_factory=dict)


class Fabric:
    """Hosts and their ports, in a folder. Ports are named HOST/DEVICE, or HOST/DEVICE:2, and chosen by shell
    patterns. Only ports of one rail reach each other, unless the fabric is `routed`.
    """

    def __init__(
        self,
        folder: Path,
        hosts: Sequence[str] | Mapping[str, Sequence[Nic]] = ("a", "b"),
        *,
        rails: int = 3,
        link: str = "roce",
        routed: bool = False,
    ) -> None:
        if not isinstance(hosts, Mapping):
            hosts = {host: [Nic(f"mlx5_{rail}", rail) for rail in range(rails)] for host in hosts}
        self.folder = folder
        self.ports = {
            f"{host}/{nic.name}" + (f":{nic.port}" if nic.port > 1 else ""): nic
            for host, nics in hosts.items()
            for nic in nics
        }
        self._gids: dict[str, list[Gid]] = {}
        for name in ("lib", "sockets", "namespaces", "dev/infiniband"):
            (folder / name).mkdir(parents=True)
        (folder / "sockets").chmod(0o777)
        shutil.copy(library(), folder / "lib")
        (folder / "lib/libibverbs.so").symlink_to("libibverbs.so.1")
        _create(folder / "log")
        _create(folder / "state")
        (folder / "state").write_bytes(struct.pack("qq", len(self.ports), 0))
        os.truncate(folder / "state", _PORTS + len(self.ports) * _PORT_SIZE)
        for index, (port, nic) in enumerate(self.ports.items()):
            roce = (nic.link or link) == "roce"
            self._write(port, 0, port.encode())
            if nic.port == 1:
                self._add_device(port.split("/")[0], nic)
            layer = "Ethernet" if roce else "InfiniBand"
            _write_files(self._port_folder(port), {"link_layer": layer, "rate": "400 Gb/sec (4X NDR)"})
            place = {"rail": nic.rail, "port_number": nic.port, "first_port": index - nic.port + 1}
            kind = {"roce": roce, "routed": routed, "lid": index + 1, "down": 0}
            self.set(port, **{**_DEFAULTS, **place, **kind, **nic.knobs})
            local, ipv4 = f"fe80::c0de:{index + 1:x}", f"::ffff:10.{nic.rail}.0.{index + 1}"
            self.set_gids(port, [(local, 1), (local, 2), (ipv4, 1), (ipv4, 2)] if roce else [(local, 1)])

    def env(self, host: str) -> dict[str, str]:
        """Return the variables that put a process on `host`; if that is empty, on the one of its hostname."""
        paths = filter(None, (str(self.folder / "lib"), os.environ.get("LD_LIBRARY_PATH")))
        return {"RDMA_FABRIC": str(self.folder), "RDMA_FABRIC_HOST": host, "LD_LIBRARY_PATH": ":".join(paths)}

    def bind(self, host: str, namespace: str | Path) -> None:
        """Put all processes of a network namespace on `host`, whatever their variables say."""
        (self.folder / "namespaces" / str(Path(namespace).stat().st_ino)).symlink_to(host)

    def sysfs(self, host: str) -> Path:
        return self.folder / "hosts" / host / "sys"

    def set(self, ports: str, **knobs: int) -> None:
        for port in self._matching(ports):
            for name, value in knobs.items():
                at = 8 * _KNOBS.index(name)
                self._write(port, _VALUES + at, struct.pack("q", value))
                if value:
                    self._write(port, _RAISED + at, struct.pack("q", self._read(port, _RAISED + at) + 1))
            if "down" in knobs:
                states = ("1: DOWN", "3: Disabled") if knobs["down"] else ("4: ACTIVE", "5: LinkUp")
                _write_files(self._port_folder(port), {"state": states[0], "phys_state": states[1]})
        self._wake()

    def mend(self, ports: str = "*") -> None:
        self.set(ports, **dict.fromkeys(_FAULTS, 0))

    def get(self, ports: str, knob: str) -> int:
        """Return a knob or counter, summed over the ports."""
        return sum(self._read(port, _VALUES + 8 * _KNOBS.index(knob)) for port in self._matching(ports))

    def set_gids(self, port: str, gids: Sequence[Gid]) -> None:
        table = self._gids[port] = [*gids, *[None] * (_SIZES["GIDS"] - len(gids))]
        addresses = [ipaddress.IPv6Address(gid[0] if gid else "::").packed for gid in table]
        files = {f"gids/{index}": address.hex(":", 2) for index, address in enumerate(addresses)}
        for index, gid in enumerate(table):
            # Empty entries have a type too, so that fabric_move_gid of fabric.h need not write files.
            version = gid[1] if gid else index % 2 + 1
            files[f"gid_attrs/types/{index}"] = "RoCE v2" if version == 2 else "IB/RoCE v1"
        _write_files(self._port_folder(port), files)
        self._write(port, _GIDS, b"".join(addresses))
        self.set(port, gid_changes=1)

    def move_gid(self, ports: str) -> None:
        """Exchange entries 2 and 3 with 4 and 5, as when a link flaps while its old entries are in use."""
        for port in self._matching(ports):
            gids = self._gids[port]
            self.set_gids(port, [*gids[:2], *gids[4:6], *gids[2:4], *gids[6:]])

    def calls(self, call: str = "*", ports: str = "*") -> list[dict[str, Any]]:
        """Return the logged calls, without `ibv_` in their names. Posts and polls are only counted."""
        lines = map(json.loads, (self.folder / "log").read_text().split("\n")[:-1])
        return [x for x in lines if fnmatchcase(x["call"], call) and fnmatchcase(x["port"], ports)]

    def violations(self) -> list[str]:
        """Return the misuses of verbs so far."""
        return [f"{call.pop('what')}: {call}" for call in self.calls("violation")]

    def _add_device(self, host: str, nic: Nic) -> None:
        classes = self.sysfs(host) / "class"
        number = len(list(classes.glob("infiniband/*")))
        bus = 0x10 + 4 * number
        switch = f"pci0000:00/0000:00:{number + 1:02x}.0/0000:{bus:02x}:00.0/0000:{bus + 1:02x}:00.0"
        pci = self.sysfs(host) / "devices" / (nic.pci or f"{switch}/0000:{bus + 2:02x}:00.0")
        _write_files(pci, {"numa_node": str(nic.numa), "vendor": "0x15b3", "class": "0x020700"})
        _write_files(classes / f"infiniband_verbs/uverbs{number}", {"ibdev": nic.name})
        (classes / "infiniband" / nic.name).mkdir(parents=True)
        (classes / "infiniband" / nic.name / "device").symlink_to(pci)
        _create(self.folder / f"dev/infiniband/uverbs{number}")

    def _port_folder(self, port: str) -> Path:
        nic = self.ports[port]
        return self.sysfs(port.split("/")[0]) / f"class/infiniband/{nic.name}/ports/{nic.port}"

    def _matching(self, pattern: str) -> list[str]:
        ports = [port for port in self.ports if fnmatchcase(port, pattern)]
        assert ports, f"no port is named {pattern}"
        return ports

    def _offset(self, port: str) -> int:
        return _PORTS + list(self.ports).index(port) * _PORT_SIZE

    def _read(self, port: str, at: int) -> int:
        with (self.folder / "state").open("rb", buffering=0) as state:
            return int(struct.unpack("q", os.pread(state.fileno(), 8, self._offset(port) + at))[0])

    def _write(self, port: str, at: int, data: bytes) -> None:
        with (self.folder / "state").open("r+b", buffering=0) as state:
            os.pwrite(state.fileno(), data, self._offset(port) + at)

    def _wake(self) -> None:
        """Make every process with an open device look at its ports."""
        folder = os.open(self.folder / "sockets", os.O_PATH)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
            for path in (self.folder / "sockets").iterdir():
                with contextlib.suppress(OSError):  # it has ended, or has datagrams to wake it
                    sender.sendto(b"\0", f"/proc/self/fd/{folder}/{path.name}")
        os.close(folder)


def _create(path: Path) -> None:
    path.touch()
    path.chmod(0o666)


def _write_files(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_name(".new").write_text(text + "\n")
        path.with_name(".new").replace(path)
