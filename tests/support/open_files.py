"""The files that a running process has open."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def open_files(pid: int) -> list[str]:
    """Return what each descriptor of the process names.

    The process goes on meanwhile, so a descriptor that it closes after the listing is left out.
    `Path.resolve` and `os.path.realpath` raise for such a descriptor before Python 3.13.
    """
    names = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            names.append(os.readlink(link))
    return names
