"""A node's log of whether each migration committed or aborted. The node that decides this also keeps the
migration's key, which signs the datagrams in which other nodes ask for the outcome.

moves/OPERATION/verdict      a symbolic link to `went` (committed) or `ended` (aborted); never changed
moves/OPERATION/key.json     only on the node that decides
"""

from __future__ import annotations

import os
import shutil
from datetime import timedelta
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.directory import make_private_dir, read_json, sync_folder, write_json
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.errors import CwError

_RETENTION = timedelta(days=90)
"""How long a node remembers whether a migration committed or aborted. A node that was unreachable may ask
long afterwards.
"""


class DecisionLog:
    """The outcomes of the migrations that this node took part in. Safe for any number of processes."""

    def __init__(self, state_dir: Path) -> None:
        self._migrations = state_dir / "moves"

    def _folder(self, operation: str) -> Path:
        return self._migrations / check_name("name of an operation", operation)

    def open(self, operation: str, key: str | None) -> None:
        """Create the folder for a migration's outcome, and delete those of old migrations.

        :param key: the key that signs the messages about the outcome, if this node decides it; else None.
        """
        for earlier_folder in make_private_dir(self._migrations).iterdir():
            with dropping(FileNotFoundError):
                if runtime.time() - earlier_folder.stat().st_mtime > _RETENTION.total_seconds():
                    shutil.rmtree(earlier_folder)
        folder = make_private_dir(self._folder(operation))
        if key is not None:
            write_json(folder / "key.json", key)
            sync_folder(self._migrations)

    def key(self, operation: str) -> str | None:
        """Return the key that signs the messages about a migration's outcome, or None unless this node
        decides that outcome.
        """
        with dropping(CwError):
            key: str | None = read_json(self._folder(operation) / "key.json")
            return key
        return None

    def outcome(self, operation: str) -> MigrationOutcome | None:
        try:
            return MigrationOutcome(os.readlink(self._folder(operation) / "verdict"))
        except FileNotFoundError:
            return None

    def write(self, operation: str, outcome: MigrationOutcome) -> MigrationOutcome:
        """Record that a migration has committed or aborted, unless an outcome is recorded already. Return the
        outcome that is now recorded.

        Only the node that decides the outcome syncs it to disk. On any other node, a crash that loses this
        record also kills the paused trees that were waiting for it.
        """
        folder = make_private_dir(self._folder(operation))
        # symlink(2) is atomic, and fails if the link exists. So the first writer wins.
        with dropping(FileExistsError):
            (folder / "verdict").symlink_to(outcome)
        if (folder / "key.json").exists():
            sync_folder(folder)
        return MigrationOutcome(os.readlink(folder / "verdict"))
