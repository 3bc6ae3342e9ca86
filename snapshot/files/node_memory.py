"""A cache of facts about files that a node keeps from one operation to the next. Losing it is always safe.

It is kept in our private folder in /dev/shm, because a device's number lasts only until a reboot.
"""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from pathlib import Path

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel.work_folder import private_base_folder


class NodeFactCache:
    """Stores small values by name, one file each. Errors are ignored.

    :param kind: the name of the cache's folder.
    :param most_values: when the cache has this many values, the older half is evicted.
    """

    def __init__(self, kind: str, most_values: int) -> None:
        self._kind = kind
        self._most_values = most_values

    def _folder(self) -> Path:
        return private_base_folder() / self._kind

    def read(self, name: str) -> bytes:
        """Return a value; an empty one if there is none."""
        with suppress(OSError, CwError):
            return (self._folder() / name).read_bytes()
        return b""

    def write(self, name: str, value: bytes) -> None:
        with suppress(OSError, CwError):
            folder = self._folder()
            folder.mkdir(mode=0o700, exist_ok=True)
            if not (folder / name).exists() and len(os.listdir(folder)) >= self._most_values:
                for oldest in sorted(folder.iterdir(), key=os.path.getmtime)[: self._most_values // 2]:
                    oldest.unlink(missing_ok=True)
            draft = folder / secrets.token_hex(8)
            draft.write_bytes(value)
            draft.rename(folder / name)
