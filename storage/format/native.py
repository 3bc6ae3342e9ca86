"""Loading libcwstorage.so (storage_c/), which does the per-chunk work that is too slow in Python."""

from __future__ import annotations

import ctypes
import sysconfig
from pathlib import Path

import numpy as np

from cw_snapshot.errors import NativePartsMissingError
from cw_snapshot.storage.pages import Bytes


def load() -> ctypes.CDLL:
    """Load libcwstorage.so, which also brings in libzstd."""
    folder = Path(sysconfig.get_path("platlib"), "cw_snapshot", "native")
    try:
        return ctypes.CDLL(str(folder / "libcwstorage.so"))
    except OSError as error:
        raise NativePartsMissingError(folder=folder) from error


LIBRARY = load()


def address(data: Bytes) -> int:
    """Return the memory address of `data`, even if it is read-only. Keep `data` alive while the address is
    used.
    """
    view = memoryview(data)
    if view.readonly or not view:
        return int(np.frombuffer(view, np.uint8).ctypes.data)
    return ctypes.addressof(ctypes.c_char.from_buffer(view))  # seven times as quick
