"""The C part of the storage, storage_c/: what Python would do too slowly for every chunk."""

from __future__ import annotations

import ctypes
import sysconfig
from pathlib import Path

import numpy as np

from cw_snapshot.errors import NativePartsMissingError
from cw_snapshot.storage.pages import Bytes


def load() -> ctypes.CDLL:
    """The library, and libzstd with it."""
    folder = Path(sysconfig.get_path("platlib"), "cw_snapshot", "native")
    try:
        return ctypes.CDLL(str(folder / "libcwstorage.so"))
    except OSError as error:
        raise NativePartsMissingError(folder=folder) from error


LIBRARY = load()


def address(data: Bytes) -> int:
    """Where the bytes of `data` are, read-only ones included. They must outlive its use."""
    view = memoryview(data)
    if view.readonly or not view:
        return int(np.frombuffer(view, np.uint8).ctypes.data)
    return ctypes.addressof(ctypes.c_char.from_buffer(view))  # seven times as quick
