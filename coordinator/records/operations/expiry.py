"""Deletes old operation records from the state directory. Each job's newest record is exempt from the limit
on the number of records, so that the many operations of one job or user can't push out another job's.
"""

from __future__ import annotations

import re
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records import operation_records as records
from cw_snapshot.coordinator.records.directory import StateDamagedError, read_json, write_json

MAX_JOBS = 1000
"""For how many jobs the newest operation records are kept even if that exceeds the limit on the number of
records (the setting `keep_operations`).
"""
_INDEX = "operations-index.json"
_NAME = re.compile(r"\d{8}T\d{6}Z-[a-z]+-[0-9a-f]{8}(\.\d+)?")
_STARTUP_GRACE = timedelta(minutes=1)
"""How long an operation's folder may lack its record before it can be deleted. Until then the operation may
be just starting.
"""


class OperationSummary(NamedTuple):
    """The fields of a finished operation that decide whether its record is kept."""

    owner: str
    """The job's owner; empty in the record that a participant keeps of its side of an operation."""
    job: str
    made_snapshot: bool
    written: int
    """When the operation's record was written, in nanoseconds since 1970. It orders operations whose ids,
    which begin with the time, have the same second.
    """


def newest_of_jobs(entries: Mapping[str, OperationSummary], most_jobs: int = MAX_JOBS) -> set[str]:
    """Return the names of the operation records to keep for each job: its newest, and that of the take that
    made its newest snapshot, which `cw-snapshot recover` reads.

    At most `most_jobs` jobs are covered. If there are more, the owner with the most jobs loses out first,
    starting with the oldest job.
    """
    newest_first = sorted(entries, key=lambda name: (_time(name), entries[name].written), reverse=True)
    names_by_job: dict[tuple[str, str], list[str]] = {}
    for name in newest_first:
        entry = entries[name]
        kept_names = names_by_job.setdefault((entry.owner, entry.job), [name])
        keeps_a_snapshot = entries[kept_names[-1]].made_snapshot
        if entry.made_snapshot and not keeps_a_snapshot:
            kept_names.append(name)

    # Choose each owner's newest job, then each owner's second newest, and so on.
    job_counts = Counter[str]()
    positions = {}
    for owner, job in names_by_job:
        job_counts[owner] += 1
        positions[owner, job] = job_counts[owner]
    chosen_jobs = sorted(names_by_job, key=lambda job_key: positions[job_key])[:most_jobs]
    return {name for job_key in chosen_jobs for name in names_by_job[job_key]}


def expired_records(
    names: Sequence[str],
    now: datetime,
    most: int,
    longest: timedelta,
    keep: Callable[[str], bool],
    newest: Collection[str] = (),
) -> list[str]:
    """Return the names of the operation records to delete: all but the newest `most`, and those older than
    `longest`.

    :param names: the names of all records; names that are not operation ids are ignored.
    :param keep: says whether to keep a record that would otherwise be deleted.
    :param newest: records that are exempt from the limit `most`, and are deleted only for their age.
    """
    operation_ids = sorted(name for name in names if _NAME.fullmatch(name))
    cutoff_time = f"{now.astimezone(UTC) - longest:%Y%m%dT%H%M%SZ}"
    surplus = set(operation_ids[: max(0, len(operation_ids) - most)]).difference(newest)
    candidates = [name for name in operation_ids if name in surplus or _time(name) < cutoff_time]
    return [name for name in candidates if not keep(name)]


def delete_old_records(state_dir: Path, most: int, longest: timedelta) -> None:
    """Delete the operation records beyond the newest `most`, or older than `longest`, but never that of a
    running operation. File system errors are ignored.
    """
    folder = records.operations_dir(state_dir)

    def may_be_running(name: str) -> bool:
        record = records.read_record(folder / name)
        if record:
            return records.status_of(record) in (records.RUNNING, records.ELSEWHERE)
        try:
            return runtime.time() - (folder / name).stat().st_mtime < _STARTUP_GRACE.total_seconds()
        except OSError as error:
            log_dropped(error)
            return False

    with dropping(OSError):
        names = [path.name for path in folder.iterdir()]
        newest = newest_of_jobs(_entries(state_dir, names)) if len(names) > most else ()
        for name in expired_records(names, runtime.now(), most, longest, may_be_running, newest):
            shutil.rmtree(folder / name, ignore_errors=True)


def _time(name: str) -> str:
    """Return the time with which an operation's id begins. Such texts sort in the order of time."""
    return name.partition("-")[0]


def _entries(state_dir: Path, names: Sequence[str]) -> dict[str, OperationSummary]:
    """Return, by operation id, the fields of each finished operation that decide whether its record is kept.

    They are cached in one JSON file, so that each record is read only once. The cache needs no lock: these
    fields never change, and whatever it lacks is read from the record again.
    """
    cached_entries: dict[str, OperationSummary] = {}
    with dropping(StateDamagedError, AttributeError, TypeError, ValueError):
        rows = read_json(state_dir / _INDEX).items()
        cached_entries = {
            name: OperationSummary(str(owner), str(job), bool(made_snapshot), int(written))
            for name, (owner, job, made_snapshot, written) in rows
        }

    entries = {}
    for name in names:
        entry = cached_entries.get(name) or _entry(state_dir, name)
        if entry:
            entries[name] = entry
    if entries != cached_entries:
        with dropping(OSError):  # a full disk must not keep us from making room
            write_json(state_dir / _INDEX, entries, durable=False)
    return entries


def _entry(state_dir: Path, name: str) -> OperationSummary | None:
    folder = records.operations_dir(state_dir) / name
    with dropping(OSError, KeyError, TypeError, AttributeError):  # just starting, deleted or damaged
        record = records.read_record(folder)
        if records.status_of(record) not in (records.RUNNING, records.ELSEWHERE):
            made_snapshot = record["kind"] == "take" and bool(records.snapshot_of(folder, record))
            return OperationSummary(
                str(record.get("owner", "")), str(record["job"]), made_snapshot, folder.stat().st_mtime_ns
            )
    return None
