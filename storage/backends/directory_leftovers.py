"""Removing what crashed writers have left in a repository's directory.

Nothing is listed just for that. A listing removes the old staged files that it comes across, and the old
empty folders below `hints/`; a prune lists all folders. Age is judged by the file system's clock, which we
learn only by writing, so a backend that has not written removes nothing.
"""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from cw_snapshot.storage.backends.directory_root import DirectoryRoot
from cw_snapshot.storage.errors import StoreError

TRIAL_FOLDER = ".tmp/"
"""The folder for trial writes. Older releases stage all their objects there."""
STAGED_SUFFIX = ".cw-staged"
"""The suffix of a *staged* file: the temporary file that holds an object's data until it gets its name."""


class LeftoverRemover:
    """Removes leftovers that are older than `stale_after`. A failure is ignored: it must fail no request."""

    def __init__(self, root: DirectoryRoot, stale_after: timedelta) -> None:
        self._root = root
        self._stale_after = stale_after
        self._written_at: float | None = None
        """When we last wrote, by the file system's clock. None before the first write."""
        self._seen_staged: deque[str] = deque(maxlen=1024)
        """Staged files that listings came across before the first write."""

    def note_write(self, now: float) -> None:
        """Note the file system's time. The first time, do the cleanup that had to wait for it."""
        is_first_write = self._written_at is None
        self._written_at = now
        if is_first_write:
            for name in self._seen_staged.copy():
                self.remove_file_if_stale(name)
            with suppress(OSError, StoreError):
                for entry in self._root.entries(TRIAL_FOLDER):
                    self.remove_file_if_stale(TRIAL_FOLDER + entry)

    def remove_file_if_stale(self, name: str) -> None:
        if self._written_at is None:
            self._seen_staged.append(name)
            return
        with suppress(OSError, StoreError), self._root.safe_path(name) as path:
            if self._is_stale(path.lstat()):
                path.unlink()

    def remove_folder_if_stale(self, name: str, status: os.stat_result) -> None:
        """Remove an empty folder, if it is old. A folder in use is also empty, while an older release stages
        a file for it elsewhere.
        """
        if self._is_stale(status):
            with suppress(OSError, StoreError):
                self._root.if_present(name, Path.rmdir)

    def _is_stale(self, status: os.stat_result) -> bool:
        now = self._written_at
        return now is not None and status.st_mtime < now - self._stale_after.total_seconds()
