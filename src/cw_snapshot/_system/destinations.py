"""Where restored bytes go, as plain data: `snapshot` describes it, and `storage` writes there."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

RunArray = NDArray[np.uint64]
"""Ranges of pages, one row for each: (start, bytes). They ascend and do not overlap."""

POLICY_WORDS = 16
"""The 64-bit words of a NUMA policy's mask of nodes."""


@dataclass(frozen=True, eq=False)
class Destination:
    """A process or a file, and which bytes of a stored stream go where in it.

    With neither `pid` nor `fd`, the targets are addresses in this process. Whoever made the destination keeps
    that memory, or the descriptor, until the last write.
    """

    spans: NDArray[np.uint64]
    """Rows of (start in the stream, bytes, target address or file offset). Their starts ascend, and they do
    not overlap in the stream. Bytes outside them are not written here.
    """
    pid: int = 0
    """The process to write to, with process_vm_writev(2)."""
    fd: int = -1
    """The file to write to. With `pid` it is that process's /proc/PID/mem, which is slower and gets only what
    the mapping's protection forbids.
    """
    policy: tuple[int, ...] = ()
    """The NUMA policy that the writing thread adopts, because the kernel places new pages by it: the mode,
    then `POLICY_WORDS` words of nodes. Empty for the thread's own.
    """
    failure: Callable[[int, OSError], Exception] | None = None
    """Makes the error to raise when a write fails, from its target and the system's error. Without it, the
    system's error is raised.
    """


def spans_of(starts: ArrayLike, sizes: ArrayLike, targets: ArrayLike) -> NDArray[np.uint64]:
    """Return the `spans` of a destination from their three columns, or from the numbers of a single span."""
    return np.array([starts, sizes, targets], np.uint64).reshape(3, -1).T.copy()
