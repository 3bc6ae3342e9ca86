"""Find the jobs, snapshots, operations and nodes that shell completion offers.

Only files are read: no object store or node is asked, nothing prompts, and nothing is written.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from enum import Flag, auto
from pathlib import Path
from threading import Thread

from cw_snapshot._system.given_path import given_path
from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.records.jobs.index.entries import JobIndex
from cw_snapshot.coordinator.records.operation_records import is_node_part, operations_by_age, read_record

_TIMEOUT = timedelta(seconds=2)
_NEWEST = 200
"""How many of the newest operation records are read."""
_SAFE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:-]*")
"""The pattern of the names that are safe to offer for completion. Other users may have written names into a
repository, and bash puts a candidate on root's command line unquoted.
"""


class NameKind(Flag):
    JOB = auto()
    SNAPSHOT = auto()
    OPERATION = auto()
    NODE = auto()


def known_names(kind: NameKind, given: Mapping[str, str], patience: timedelta = _TIMEOUT) -> list[str]:
    """Return the names of jobs, snapshots, operations or nodes, as `kind` says, for shell completion. The
    search ends after `patience`, since a mount may hang. Never raises.

    :param given: the options on the command line, by the name of the parameter.
    """
    names: list[str] = []

    def search() -> None:
        with suppress(Exception):  # the command itself will say what is wrong
            config = given_path(given["config"]) if "config" in given else None
            settings = load_settings(
                os.environ,
                {setting: given.get(setting) for setting in ("state_dir", "repository", "cluster")},
                config,
            )
            names.extend(filter(_SAFE_NAME.fullmatch, _names(kind, settings)))

    thread = Thread(target=search, daemon=True)
    thread.start()
    thread.join(patience.total_seconds())
    return sorted(set(names))


def _names(kind: NameKind, settings: Settings) -> Iterator[str]:
    if NameKind.OPERATION in kind:
        yield "latest"
        yield from (folder.name for folder in _operations(settings))
    if NameKind.JOB in kind:
        yield from _jobs(settings.state_dir, "jobs", "/job.json")
        yield from _jobs(settings.state_dir, "cluster-jobs", ".json")
        yield from (path.stem for path in settings.state_dir.glob("last-read/*.json"))  # of a shared store
        yield from (job for job, _ in _stored(settings) or ())
    if NameKind.SNAPSHOT in kind:
        yield from _snapshots(settings)
    if NameKind.NODE in kind and settings.cluster:
        yield from ClusterFile.read(settings.cluster).nodes


def _jobs(state_dir: Path, kind: str, suffix: str) -> Iterator[str]:
    folder = state_dir / kind
    names = JobIndex(state_dir, kind).recent()
    return (name for name in names if (folder / f"{name}{suffix}").exists())


def _operations(settings: Settings) -> list[Path]:
    folders = [folder for folder in operations_by_age(settings.state_dir) if not is_node_part(folder.name)]
    return folders[-_NEWEST:]


def _stored(settings: Settings) -> set[tuple[str, str]] | None:
    """Return the job and id of each snapshot in a directory repository, or None for other stores."""
    if not settings.repository or "://" in settings.repository:
        return None
    # This repeats a pattern of storage/backends/layout.py, because importing that would load numpy.
    commits = Path(settings.repository).glob("snapshots/*/[0-9]*")
    return {(path.parent.name, path.name) for path in commits}


def _snapshots(settings: Settings) -> Iterator[str]:
    stored = _stored(settings)
    for job, snapshot in stored or ():
        yield from (snapshot, f"latest:{job}")
    # Names are in the commits, which may be encrypted or far away. Records of our own takes have them too.
    repository = (settings.repository or "").partition("?")[0]
    for record in map(read_record, _operations(settings)):
        if (record.get("kind"), record.get("outcome")) != ("take", "ok"):
            continue
        job = record["job"]
        snapshot = record["result"].get("snapshot") or ""
        if stored is None:  # the store is not asked, so the snapshot may have been deleted since
            is_in_repository = record.get("repository") == repository
        else:
            is_in_repository = (job, snapshot) in stored
        if is_in_repository:
            yield from (snapshot, f"latest:{job}", record.get("options", {}).get("name") or "")
