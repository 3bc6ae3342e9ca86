"""A node's log of migration outcomes, and the keys of the migrations that this node decides.

moves/OPERATION/verdict      a symbolic link to `went` (committed) or `ended` (aborted); never changed
moves/OPERATION/key.json     only on the node that decides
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
"""The file in a job's folder that says that a tree is prepared for a migration and awaits the outcome."""
FOOTPRINT_FILE = "footprint.json"
"""The file in a job's folder that lists what a migration's target has created, until the tree is prepared."""
_KEPT = timedelta(days=90)
"""How long outcomes are kept. A node that was unreachable may ask long after the migration."""


class DecisionLog:
    """The outcomes of the migrations that this node took part in. Safe for any number of processes."""

    def __init__(self, state_dir: Path) -> None:
        self._migrations = state_dir / "moves"

    def _folder(self, operation: str) -> Path:
        return self._migrations / check_name("name of an operation", operation)

    def open(self, operation: str, key: str | None) -> None:
        """Create the folder for a migration's outcome, and delete those of old migrations.

        :param key: the migration's key if this node decides the outcome, else None.
        """
        for old in make_private_dir(self._migrations).iterdir():
            with suppress(FileNotFoundError):
                if time.time() - old.stat().st_mtime > _KEPT.total_seconds():
                    shutil.rmtree(old)
        folder = make_private_dir(self._folder(operation))
        if key is not None:
            write_json(folder / "key.json", key)
            sync_folder(self._migrations)

    def key(self, operation: str) -> str | None:
        """Return a migration's key, or None unless this node decides its outcome."""
        with suppress(CwError):
            key: str | None = read_json(self._folder(operation) / "key.json")
            return key
        return None

    def outcome(self, operation: str) -> MigrationOutcome | None:
        try:
            return MigrationOutcome(os.readlink(self._folder(operation) / "verdict"))
        except FileNotFoundError:
            return None

    def write(self, operation: str, outcome: MigrationOutcome) -> MigrationOutcome:
        """Record an outcome unless there is one already, and return the one that holds.

        The deciding node syncs it to disk. Elsewhere it need not outlive the paused trees.
        """
        folder = make_private_dir(self._folder(operation))
        with suppress(FileExistsError):
            (folder / "verdict").symlink_to(outcome)
        if (folder / "key.json").exists():
            sync_folder(folder)
        return MigrationOutcome(os.readlink(folder / "verdict"))
