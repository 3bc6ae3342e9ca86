"""Named network namespaces, as `ip netns` keeps them, and the processes that run in them."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel.namespaces import in_namespace
from cw_snapshot.snapshot.kernel.net import tcp_diag
from cw_snapshot.snapshot.native import tool

FOLDER = Path("/run/netns")
"""Where `ip netns` binds named namespaces (ip-netns(8))."""


inherited: set[int] = set()
"""The descriptors that every `ip` command we run inherits. A file lock on one of them is thus held until the
last command has exited, even if we are killed first.
"""


class IpFailedError(CwError):
    """`{command}` failed: {why}

    Fix: the lab needs root, iproute2, and a kernel with network namespaces, veth and bridges.
    """

    code = "ip-failed"


class NamespaceBusyError(CwError):
    """Processes in the lab's namespaces do not exit.

    Fix: find the processes in uninterruptible sleep (state D in `ps`), and read /proc/PID/stack to see what
    they wait for.
    """

    code = "namespace-busy"


def ip(*words: str) -> str:
    """Run `ip` once; returns its output."""
    return run([tool("ip"), *words])


def batch(commands: Iterable[str], *, namespace: str | None = None) -> None:
    """Run many `ip` commands in one process, in the named network namespace or else in the caller's own.

    :raises IpFailedError: at the first failure; earlier commands took effect.
    """
    where = ["-n", namespace] if namespace else []
    run([tool("ip"), *where, "-batch", "-"], "\n".join(commands) + "\n")


def run(command: Sequence[str], given: str = "") -> str:
    """Run a command of iproute2 with `given` as its stdin, and return its output.

    :raises IpFailedError: with its error output.
    """
    try:
        process = subprocess.run(
            command,
            input=given,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            pass_fds=[*inherited],
        )
    except OSError as error:
        raise IpFailedError(command=command[0], why=error.strerror) from error
    if process.returncode:
        raise IpFailedError(
            command=" ".join(command), why=process.stderr.strip(), evidence=given.splitlines()
        )
    return process.stdout


def names() -> list[str]:
    """Return the names of all network namespaces, including half-created ones."""
    return sorted(entry.name for entry in FOLDER.iterdir()) if FOLDER.is_dir() else []


def exists(name: str) -> bool:
    """Return whether the namespace exists. A killed `ip netns add` leaves only a plain file, which does not
    count.
    """
    with suppress(OSError):
        return (FOLDER / name).stat().st_dev != FOLDER.stat().st_dev
    return False


def command_prefix(name: str) -> list[str]:
    """Return the argv prefix that runs a command in a namespace. It avoids `ip netns exec`, whose extra mount
    namespace breaks criu's dumps.
    """
    return [tool("nsenter"), f"--net={FOLDER / name}", "--"]


def delete(names: Iterable[str]) -> None:
    """Delete namespaces, including half-made ones. Missing ones are ignored."""
    for name in names:
        if exists(name):
            ip("netns", "delete", name)
        with suppress(FileNotFoundError):
            (FOLDER / name).unlink()


def processes(names: Iterable[str], unnamed: Iterable[int] = ()) -> dict[int, str]:
    """Return the command name of every process in these network namespaces, by pid.

    :param unnamed: the inodes of further network namespaces, whose names were deleted.
    """
    inodes = set(unnamed)
    for name in filter(exists, names):
        with suppress(FileNotFoundError):  # others may delete theirs meanwhile
            inodes.add((FOLDER / name).stat().st_ino)
    command_names = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):
                if (entry / "ns/net").stat().st_ino in inodes:
                    command_names[int(entry.name)] = (entry / "comm").read_text().strip()
    return command_names


def stop_processes(name: str) -> None:
    """Send SIGSTOP to every process in a network namespace, before all are killed to simulate a power loss.
    Otherwise one of them could see another die and record that, which a real power loss never allows.
    """
    stopped: set[int] = set()
    while True:  # repeat for processes forked meanwhile
        new_pids = processes([name]).keys() - stopped
        if not new_pids:
            return
        for pid in sorted(new_pids):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        stopped |= new_pids


def destroy_closed_sockets(name: str) -> None:
    """Destroy the TCP sockets of a network namespace that no process holds, as a power loss does."""
    with in_namespace("net", FOLDER / name):
        tcp_diag.destroy_closed(sock[:4] for sock in tcp_diag.sockets(*tcp_diag.TcpState) if not sock.inode)


def kill_processes(names: Sequence[str], patience: timedelta, unnamed: Collection[int] = ()) -> None:
    """Kill every process in these network namespaces, and wait until all are gone.

    :param patience: how long killed processes may take to exit.
    :param unnamed: the inodes of further network namespaces, whose names were deleted.
    :raises NamespaceBusyError: some processes did not exit.
    """
    deadline = time.monotonic() + patience.total_seconds()
    while True:  # repeat for processes forked meanwhile
        survivors = processes(names, unnamed)
        if not survivors:
            return
        if time.monotonic() > deadline:
            raise NamespaceBusyError(evidence=[f"pid {pid} ({comm})" for pid, comm in survivors.items()])
        for pid in survivors:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.02)
