"""The names under which /proc shows a job's deleted files.

The kernel appends ` (deleted)`. A restore adds a suffix before that, to keep apart the restores
that recreate the same file (snapshot/files/special/ghosts.py).
"""

from __future__ import annotations

import re

_SUFFIXES = re.compile(r"(\.cw-[0-9a-f]{8})?( \(deleted\))?\Z")


def restore_suffix(number: int) -> str:
    """Return the suffix that a restore adds to a deleted file's name, made of a number's low 32 bits."""
    return f".cw-{number % 2**32:08x}"


def original_path(shown: str) -> str:
    """Return a path without these suffixes, so that a library is still recognized after its update. For
    example, `/opt/libm.so.cw-4f2a91c0 (deleted)` gives `/opt/libm.so`.
    """
    return _SUFFIXES.sub("", shown, count=1)
