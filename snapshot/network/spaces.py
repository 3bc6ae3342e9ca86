"""Network namespaces: working in that of another process, and the addresses of ours."""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError
from cw_snapshot.snapshot.native import tool

_CLONE_NEWNET = 0x40000000


@contextmanager
def network_of(pid: int) -> Iterator[None]:
    """Put the calling thread, and the programs that it starts, into the network namespace of a process.

    :raises ProcessGoneError: it has exited.
    """
    try:
        space = (PROC / str(pid) / "ns/net").open("rb")
    except (FileNotFoundError, ProcessLookupError) as error:
        raise ProcessGoneError(pid=pid) from error
    with space, network_at(PROC / f"self/fd/{space.fileno()}"):
        yield


@contextmanager
def network_at(path: Path) -> Iterator[None]:
    """Like :func:`network_of`, for a namespace's file."""
    with path.open("rb") as theirs, (PROC / "thread-self/ns/net").open("rb") as ours:
        if os.path.sameopenfile(theirs.fileno(), ours.fileno()):
            yield
            return
        try:
            _enter(theirs)
            yield
        finally:
            _enter(ours)


def _enter(space: BinaryIO) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(space.fileno(), _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "the network namespace can't be entered")


def addresses() -> dict[str, list[str]]:
    """Global addresses in text form, by interface; loopback and link-local ones are left out."""
    done = subprocess.run(
        [tool("ip"), "-json", "address", "show", "scope", "global"],
        capture_output=True,
        text=True,
        check=True,
    )
    return {
        interface["ifname"]: found
        for interface in json.loads(done.stdout or "[]")
        # ip filters addresses, and leaves an empty one where it left something out.
        if (found := [info["local"] for info in interface.get("addr_info", []) if "local" in info])
    }
