"""Keeps an uploader process running for each entry of the agent's cache that awaits its upload."""

from __future__ import annotations

import os
import threading
from pathlib import Path

from cw_snapshot._system.launcher import INHERIT, NULL, HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import AWAITS_UPLOAD, CacheEntry, NodeCache
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping

_UPLOADER = "cw_snapshot.coordinator.node.saves.uploader"
_lock = threading.Lock()
_running: set[Path] = set()
"""The folders of the entries whose uploaders this agent has started, and that still run."""


def start_missing(node: str, settings: Settings) -> None:
    """Start the uploaders that don't run. The agent calls this at its start, after each save, and each
    minute, which also repeats an upload that has failed.
    """
    for entry in NodeCache.of(node, settings).entries():
        with _lock:
            if entry.pinned and AWAITS_UPLOAD in entry.flags and entry.folder not in _running:
                _running.add(entry.folder)
                runtime.start_thread(_run, node, settings, entry, name="uploader")


def _run(node: str, settings: Settings, entry: CacheEntry) -> None:
    command = python_module(_UPLOADER, node, entry.job, entry.name)
    environment = {**os.environ, **settings.to_environment()}
    try:
        with dropping(OSError):
            HelperProcess("uploader", command, stdio=(NULL, INHERIT, INHERIT), env=environment).finish()
    finally:
        _running.discard(entry.folder)
