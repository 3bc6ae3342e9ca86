"""What a node has written down about moves: verdicts, and the keys of those that it decides.

moves/OPERATION/verdict      a symbolic link to `went` or `ended`; made once, never changed
moves/OPERATION/key.json     on the decider only
"""

from __future__ import annotations

import os
import shutil
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.coordinator.state import make_private_dir, read_json, sync_folder, write_json
from cw_snapshot.errors import CwError

PREPARED_FILE = "promise.json"
"""In the folder of a parked tree's job; see coordinator/node/migration/commit.py."""
FOOTPRINT_FILE = "footprint.json"
"""In the same folder until there is a promise: the files that were made for an arriving tree."""
_KEPT = timedelta(days=90)
"""A node that was cut off may ask long after the move."""


class DecisionLog:
    """Safe for any number of processes."""

    def __init__(self, state_dir: Path) -> None:
        self._moves = state_dir / "moves"

    def _folder(self, operation: str) -> Path:
        return self._moves / check_name("name of an operation", operation)

    def open(self, operation: str, key: str | None) -> None:
        """Prepare for a verdict, and forget old ones.

        :param key: given if this node decides.
        """
        for old in make_private_dir(self._moves).iterdir():
            with suppress(FileNotFoundError):
                if time.time() - old.stat().st_mtime > _KEPT.total_seconds():
                    shutil.rmtree(old)
        folder = make_private_dir(self._folder(operation))
        if key is not None:
            write_json(folder / "key.json", key)
            sync_folder(self._moves)

    def key(self, operation: str) -> str | None:
        """None unless this node decides that move."""
        with suppress(CwError):
            key: str | None = read_json(self._folder(operation) / "key.json")
            return key
        return None

    def outcome(self, operation: str) -> MigrationOutcome | None:
        try:
            return MigrationOutcome(os.readlink(self._folder(operation) / "verdict"))
        except FileNotFoundError:
            return None

    def write(self, operation: str, verdict: MigrationOutcome) -> MigrationOutcome:
        """Write a verdict unless there is one, and return the one that stands. On the decider it is then
        durable; elsewhere it need not outlast the parked trees."""
        folder = make_private_dir(self._folder(operation))
        with suppress(FileExistsError):
            (folder / "verdict").symlink_to(verdict)
        if (folder / "key.json").exists():
            sync_folder(folder)
        return MigrationOutcome(os.readlink(folder / "verdict"))
