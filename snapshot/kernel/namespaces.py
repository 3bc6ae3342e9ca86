"""Working in another namespace for a moment."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Literal

from cw_snapshot._system.libc import setns

_FLAGS = {"net": 0x40000000, "ipc": 0x08000000, "cgroup": 0x02000000}
"""The CLONE_NEW* flag for setns(2) of each kind of namespace that one thread of a multithreaded process can
enter and leave (linux/sched.h).
"""


@contextmanager
def in_namespace(kind: Literal["net", "ipc", "cgroup"], path: Path) -> Iterator[None]:
    """Put the calling thread, and the programs that it starts, into the namespace at `path`.

    :raises OSError: it is gone, or we lack CAP_SYS_ADMIN.
    """
    with path.open("rb") as target, Path("/proc/thread-self/ns", kind).open("rb") as original:
        if os.path.sameopenfile(target.fileno(), original.fileno()):
            yield
            return
        try:
            _enter(kind, target)
            yield
        finally:
            _enter(kind, original)


def _enter(kind: str, namespace: BinaryIO) -> None:
    try:
        setns(namespace.fileno(), _FLAGS[kind])
    except OSError as error:
        raise OSError(error.errno, f"the {kind} namespace can't be entered") from None
