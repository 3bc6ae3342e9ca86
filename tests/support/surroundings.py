"""What can happen to a node between a take and a restore, for each kind of tests/support/jobs/descriptors.py.

A change is a context manager that undoes itself. It gives the words by which a refusal must name it.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path

from cw_snapshot.snapshot.native import tool
from tests.support.groups import control_group
from tests.support.jobs.descriptors import ADDRESS, INDEX, INTERFACE, byte_range, own_group, port

Change = Callable[[Path], AbstractContextManager[tuple[str, ...]]]
Words = Iterator[tuple[str, ...]]


def ip(words: str) -> None:
    subprocess.run([tool("ip"), *words.split()], check=True)


def add_interface() -> None:
    ip(f"link add {INTERFACE} index {INDEX} up type veth")


def _us() -> str:
    return f"by pid {os.getpid()} ("


@contextmanager
def gone(path: Path) -> Words:
    aside = path.rename(path.with_name(f"{path.name}.aside"))
    try:
        yield (str(path),)
    finally:
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
        aside.rename(path)


@contextmanager
def replaced(path: Path) -> Words:
    with gone(path) as words:
        path.write_text("something else")
        yield words


@contextmanager
def replaced_input(path: Path) -> Words:
    """A small file that the job only reads. The job gets a private copy, and the new file stays."""
    with replaced(path):
        contents = path.read_bytes()
        yield ()
        assert path.read_bytes() == contents


@contextmanager
def deleted(path: Path) -> Words:
    """For good."""
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    yield ()


@contextmanager
def copied(path: Path) -> Words:
    """The same file with another inode, as on another node."""
    Path(shutil.copy2(path, path.with_name("copy"))).rename(path)
    yield ()


@contextmanager
def _held(flags: int, act: Callable[[int], object], path: Path, *, harmless: bool = False) -> Words:
    fd = os.open(path, flags)
    try:
        act(fd)
        yield () if harmless else (str(path), _us())
    finally:
        os.close(fd)


def flocked(how: int, *, harmless: bool = False) -> Change:
    return partial(_held, os.O_RDONLY, lambda fd: fcntl.flock(fd, how), harmless=harmless)


def locked(command: int, kind: int, start: int, *, harmless: bool = False) -> Change:
    asked = byte_range(kind, start, 5)
    return partial(_held, os.O_RDWR, lambda fd: fcntl.fcntl(fd, command, asked), harmless=harmless)


def leased(kind: int, *, harmless: bool = False) -> Change:
    def lease(fd: int) -> None:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, kind)

    return partial(_held, os.O_RDONLY, lease, harmless=harmless)


opened: Change = partial(_held, os.O_RDWR, lambda _: None)


@contextmanager
def port_taken(path: Path) -> Words:
    with socket.socket(type=socket.SOCK_DGRAM if path.name == "udp" else socket.SOCK_STREAM) as sock:
        sock.bind(("0.0.0.0", port(path)))
        if sock.type == socket.SOCK_STREAM:
            sock.listen()
        yield f":{port(path)}", _us()


@contextmanager
def name_taken(path: Path) -> Words:
    with socket.create_server(f"\0{path.name}", family=socket.AF_UNIX):
        yield f"@{path.name}", _us()


@contextmanager
def address_gone(_: Path) -> Words:
    ip(f"address del {ADDRESS}/32 dev lo")
    try:
        yield ADDRESS, "does not have"
    finally:
        ip(f"address add {ADDRESS}/32 dev lo")


@contextmanager
def interface_gone(path: Path) -> Words:
    ip(f"link del {INTERFACE}")
    try:
        yield (f"#{INDEX}" if path.name == "packet" else INTERFACE,)
    finally:
        add_interface()


@contextmanager
def other_group(_: Path) -> Words:
    before = own_group()
    with control_group("pids") as group:
        (group / "cgroup.procs").write_text("0")
        try:
            yield ()
        finally:
            (before / "cgroup.procs").write_text("0")


@contextmanager
def collector(path: Path) -> Words:
    """A daemon at this path, in place of any earlier one."""
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(path))
        yield ()


_RANGES = [
    locked(fcntl.F_SETLK, fcntl.F_RDLCK, 105),
    locked(fcntl.F_OFD_SETLK, fcntl.F_WRLCK, 96),
    locked(fcntl.F_SETLK, fcntl.F_WRLCK, 110, harmless=True),
    flocked(fcntl.LOCK_EX, harmless=True),
]
CHANGES: dict[str, list[Change]] = {
    "read_file": [
        deleted,
        replaced_input,
        copied,
        leased(fcntl.F_WRLCK),
        leased(fcntl.F_RDLCK, harmless=True),
    ],
    "written_file": [deleted, replaced, copied, leased(fcntl.F_RDLCK)],
    "mapped_file": [deleted, replaced],
    "privately_mapped_file": [deleted, replaced, copied],
    "deleted_file": [deleted, replaced],
    "nameless_file": [deleted, replaced],
    "folder": [gone, replaced],
    "deleted_folder": [deleted, replaced],
    "path_only": [deleted, copied],
    "link": [gone, replaced],
    "device": [gone, replaced],
    "cgroup_file": [other_group],
    "to_collector": [collector, deleted],
    "flock": [flocked(fcntl.LOCK_SH), deleted],
    "shared_flock": [flocked(fcntl.LOCK_EX), flocked(fcntl.LOCK_SH, harmless=True)],
    "folder_flock": [flocked(fcntl.LOCK_EX)],
    "posix_lock": [*_RANGES, locked(fcntl.F_SETLK, fcntl.F_RDLCK, 2000, harmless=True)],
    "inherited_lock": _RANGES,
    "mapped_lock": _RANGES,
    "ofd_lock": _RANGES,
    "read_lease": [opened, copied],
    "fifo": [gone, replaced, opened],
    "tcp_listener": [port_taken, address_gone],
    "dual_stack_listener": [port_taken],
    "bound_tcp": [port_taken],
    "tcp_connection": [address_gone],
    "udp": [port_taken, address_gone],
    "on_interface": [interface_gone],
    "packet": [interface_gone],
    "unix_pair": [deleted],
    "unix_listener": [gone, replaced],
    "abstract_listener": [name_taken],
}
OF_THE_NODE = (address_gone, interface_gone)
"""Only one kind can make each of these changes at a time."""
