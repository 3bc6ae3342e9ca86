"""Telling whether prunes keep up with the takes, and what to do if they don't."""

from __future__ import annotations

import threading
from collections.abc import Callable

from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.maintenance.prune_scan import RepositoryScan

HOUR_SECONDS = 3600
_SAMPLE = 500
"""How many packs must have been deleted before the measured rate is trusted."""


def falling_behind(seconds_for_an_hour: float, *, large: bool, on_agents: bool = False) -> str:
    """Return a warning if pruning what takes store in an hour needs more than an hour, and else "".

    :param on_agents: whether agents have pruned the folders.
    """
    if seconds_for_an_hour <= HOUR_SECONDS:
        return ""
    if not large:
        fix = "make the repository large, with `cw-snapshot repo upgrade`"
    elif not on_agents:
        fix = "prune with --on-agents"
    else:
        fix = "take less often, or spread the jobs over several buckets or file systems"
    return (
        f"prunes fall behind: pruning what was stored in the last hour needs "
        f"{seconds_for_an_hour / HOUR_SECONDS:.1f} hours, so the repository will keep growing. Fix: {fix}"
    )


class DeletionRateMeter:
    """Measures the speed of one prune. Create it when the deleting begins. Thread-safe.

    :param warn: called as soon as an ordinary repository's prune is seen to fall behind, because such a
        prune may never end. The folders of a large repository are judged together, at the end.
    """

    def __init__(self, scan: RepositoryScan, *, large: bool, warn: Callable[[str], None]) -> None:
        self._deleting_since = trash.boot_clock()
        self._scan_seconds = self._deleting_since - scan.began
        self._packs_of_last_hour = sum(
            scan.now - modified < HOUR_SECONDS for modified in scan.modified.values()
        )
        self._warn = None if large else warn
        self._lock = threading.Lock()
        self._deleted = 0

    def count_deletion(self) -> None:
        with self._lock:
            self._deleted += 1
            judge_now = self._deleted == _SAMPLE
        if judge_now and self._warn:
            warning = falling_behind(self.seconds_for_an_hour(), large=False)
            if warning:
                self._warn(f"warning: {warning}")

    def seconds_for_an_hour(self) -> float:
        """See `PruneResult.seconds_for_an_hour`."""
        if self._deleted < _SAMPLE:
            return self._scan_seconds
        deleting_seconds = trash.boot_clock() - self._deleting_since
        return self._scan_seconds + self._packs_of_last_hour * deleting_seconds / self._deleted
