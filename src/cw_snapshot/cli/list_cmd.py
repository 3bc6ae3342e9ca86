"""`cw-snapshot list`: list snapshots, checkpoints and versions of weights.

An *entry* of a repository is any of the three. Checkpoints and weights hold only tensors, and have a table of
their own. An entry is `pinned` against deletion, or `marked` as bad. A *draft* is a snapshot that is
recoverable from the nodes' caches, and not yet in the repository.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, partial
from typing import TYPE_CHECKING, NamedTuple, TypedDict

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.job_names import named_job
from cw_snapshot.cli.base.shown_names import shown_name
from cw_snapshot.cli.base.tables import print_job_table, print_table, size_text, truncate
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of, tensor_summary
from cw_snapshot.storage.errors import IntegrityError, SnapshotNotFoundError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.names.resolver import NamedJob
    from cw_snapshot.storage.catalog.repository import Repository
    from cw_snapshot.storage.format.commit import Commit, SnapshotRef

_HEADS = ("SNAPSHOT", "JOB", "NAME", "MARKS", "INCARNATION", "NODES", "PROCESSES", "SIZE", "STORED", "PAUSE")
_TENSOR_HEADS = ("ID", "NAME", "KIND", "LABEL", "MARKS", "RANKS", "TENSORS", "SIZE", "STORED")
_LONGEST_LABEL = 40


class ListedEntryJson(TypedDict):
    job: str
    snapshot: str
    kind: str
    name: str | None
    pinned: bool
    marked: bool
    incarnation: int
    created: str
    nodes: list[str]
    summary: Mapping[str, object]


def describe(commit: Commit, *, pinned: bool, marked: bool) -> ListedEntryJson:
    """Return an entry as `list --json` and `show --json` report it."""
    kind = kind_of(commit)
    document: ListedEntryJson = {
        "job": commit.job,
        "snapshot": commit.snapshot,
        "kind": kind.value,
        "name": commit.name,
        "pinned": pinned,
        "marked": marked,
        "incarnation": commit.incarnation,
        "created": commit.created.isoformat(timespec="seconds"),
        "nodes": [tree.node for tree in commit.nodes],
        "summary": _shown_summary(commit) if kind is EntryKind.SNAPSHOT else tensor_summary(commit),
    }
    return document if kind is EntryKind.SNAPSHOT else {**document, "nodes": []}


def _shown_summary(commit: Commit) -> dict[str, object]:
    """Return a snapshot's summary, without the secrets in its commands."""
    from cw_snapshot.coordinator.host.redaction import without_secrets
    from cw_snapshot.coordinator.protocol.messages.summary import records_of, summary_of, summary_of_records

    hidden = cache(without_secrets)  # thousands of trees may have one command
    summary = summary_of(commit)
    shown = {key: value for key, value in commit.summary.items() if key not in ("job", "outlines")}
    records = records_of(summary)
    for record in filter(None, records):
        record["command"] = hidden(tuple(record.get("command", ())))
    if records:
        shown |= summary_of_records(records)
    job = summary.get("cluster_job")
    if job and "command" in job:
        shown["cluster_job"] = {**job, "command": hidden(tuple(job["command"]))}
    return shown


def _marks(**marks: bool) -> str:
    return ", ".join(word for word, is_set in marks.items() if is_set) or "-"


def _tensor_row(commit: Commit, *, pinned: bool, marked: bool) -> tuple[str, ...]:
    summary = tensor_summary(commit)
    return (
        commit.snapshot,
        commit.job,
        kind_of(commit).value,
        truncate(summary.get("label") or "-", _LONGEST_LABEL),
        _marks(pinned=pinned, bad=marked),
        str(summary.get("ranks", "?")),
        str(summary.get("tensors", "?")),
        size_text(summary.get("tensor_bytes", 0)),
        size_text(summary.get("stored_bytes", 0)),
    )


def _is_earlier(job: NamedJob | None, commit: Commit) -> bool:
    """Return whether a snapshot is of an earlier job, or from before a start from the top."""
    if job is None:
        return False
    from cw_snapshot.coordinator.records.names.selection import is_left_behind, is_of

    is_given_up = any(part.is_given_up for part in job.parts if part.id == commit.job)
    return is_given_up or is_left_behind(job, commit) or not is_of(job, commit)


def _taker(commit: Commit) -> str:
    from cw_snapshot.coordinator.records.names.advice import name_of_taker

    with suppress(AttributeError, KeyError, TypeError):  # as in `_take_cells`
        return name_of_taker(commit)
    return ""


def _row(commit: Commit, marks: str) -> tuple[str, ...]:
    return (
        commit.snapshot,
        shown_name(commit.job),
        commit.name or "-",
        marks,
        str(commit.incarnation),
        str(len(commit.nodes)),
        *_take_cells(commit),
    )


def _take_cells(commit: Commit) -> tuple[str, str, str, str]:
    from cw_snapshot.coordinator.protocol.messages.summary import summary_of

    summary = summary_of(commit)
    try:
        take = summary.get("take", {})
        pages = take.get("pages", {})
        pause = take.get("pause_seconds")
        return (
            str(summary.get("processes", "?")),
            size_text(pages.get("seen_bytes", 0)),
            size_text(pages.get("stored_bytes", 0)),
            "stopped" if pause is None else f"{pause * 1e3:.0f} ms",
        )
    except (AttributeError, TypeError, OverflowError):  # one handmade commit must not hide the other entries
        return "?", "?", "?", "?"


class _Entries(NamedTuple):
    commits: list[Commit]
    drafts: list[Commit]
    damaged: list[IntegrityError]
    pinned: set[SnapshotRef]
    bad: set[SnapshotRef]
    cache_notes: list[str]


def _read(
    context: CommandContext, repository: Repository, job: str | None, named: NamedJob | None
) -> _Entries:
    """Read the entries of all jobs, of one id, or of all steps of the jobs that have had a name."""
    from concurrent.futures import ThreadPoolExecutor

    from cw_snapshot.coordinator.cluster.caches.snapshots import CachedSnapshots
    from cw_snapshot.storage.backends.backend import REQUEST_THREADS
    from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
    from cw_snapshot.storage.catalog.pins import list_pins

    of_name = [*reversed(named.earlier), named] if named else []
    ids: list[str | None] = list({part.id: None for known in of_name for part in known.parts}) or [job]
    refs = [ref for job_id in ids for ref in repository.list_snapshots(job_id)]
    caches = CachedSnapshots(context.settings, ids[-1])  # each id would cost a question to every node
    drafts = caches.recoverable(repository, refs)
    commits, damaged = repository.read_commits(refs)
    if named:
        from cw_snapshot.coordinator.records.names.selection import is_of

        commits = [commit for commit in commits if any(is_of(known, commit) for known in of_name)]
    if caller_context.ordinary_uid() is not None:  # other owners' pins and marks must cost them nothing
        ids = list({ref.job for ref in refs})
    with ThreadPoolExecutor(REQUEST_THREADS) as pool:
        pinned = {ref for pins in pool.map(partial(list_pins, repository), ids) for ref in pins}
        bad = {ref for marks in pool.map(partial(bad_snapshots, repository), ids) for ref in marks}
    return _Entries(commits, drafts, damaged, pinned, bad, caches.notes)


@command("list", ExitCode.NOT_FOUND, ExitCode.INTEGRITY, ExitCode.UNREACHABLE)
@settings_options("repository", "cluster")
@click.argument("job", required=False)
def list_command(context: CommandContext, job: str | None) -> int:
    """List all snapshots in the repository, or only those of JOB, oldest first.

    A snapshot marked as bad is damaged or failed to restore; `latest:JOB` skips it. A snapshot marked as
    recoverable is not durable: it is in the node caches, and can be used only for a recovery or when the
    scheduler restarts the job. One marked as earlier is from before a start from the top, or of an older job
    that had the same name or the same work.

    Checkpoints and versions of weights follow in a separate table. Their name serves as JOB and their id as
    SNAP, here and in `show`, `verify`, `rm`, `pin`, `repo prune` and `repo copy`.

    \b
    cw-snapshot list 370007
    cw-snapshot list job/train -n team
    cw-snapshot list llama
    """
    from cw_snapshot.coordinator.cluster.caches.snapshots import in_order_with_cached
    from cw_snapshot.storage.catalog.order import clock_notes, timeline

    repository = context.repository()
    named = named_job(context, job, repository) if job else None
    commits, drafts, damaged, pinned, bad, cache_notes = _read(context, repository, job, named)
    if job is not None and not (commits or damaged or drafts):
        from cw_snapshot.coordinator.records.names.selection import no_snapshot

        raise no_snapshot(named, repository) if named else SnapshotNotFoundError(token=f"latest:{job}")
    now = datetime.now(UTC)
    ordered = in_order_with_cached(commits, drafts)
    commits = timeline(ordered)
    notes = clock_notes(ordered, now) + cache_notes

    def text() -> None:
        is_root = caller_context.ordinary_uid() is None
        rows = []
        takers = []
        tensor_rows = []
        for commit in commits:
            if kind_of(commit) is EntryKind.SNAPSHOT:
                marks = _marks(
                    pinned=commit.ref in pinned,
                    bad=commit.ref in bad,
                    recoverable=commit in drafts,
                    earlier=_is_earlier(named, commit),
                )
                rows.append(_row(commit, marks))
                takers.append("" if is_root and named else _taker(commit))  # root keeps the steps' numbers
            else:
                tensor_rows.append(_tensor_row(commit, pinned=commit.ref in pinned, marked=commit.ref in bad))
        if rows or not tensor_rows:
            print_job_table(_HEADS, rows, takers, with_ids=is_root)
        if rows and tensor_rows:
            click.echo()
        if tensor_rows:
            print_table(_TENSOR_HEADS, tensor_rows)

    described = commits if context.wants_document else []  # hiding secrets is slow
    document = {
        "snapshots": [
            describe(commit, pinned=commit.ref in pinned, marked=commit.ref in bad)
            for commit in described
            if commit not in drafts
        ],
        "recoverable": [
            describe(commit, pinned=False, marked=False) for commit in described if commit in drafts
        ],
        "damaged": [error.message for error in damaged],
        "notes": notes,
    }
    context.answer("list", document, text)
    for remark in notes:
        note(f"note: {remark}")
    for problem in damaged:
        note(f"cw-snapshot: {problem}")
    return int(ExitCode.INTEGRITY) if damaged else 0
