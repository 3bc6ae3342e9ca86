"""Asking the repository about many jobs, and asking anything within a time limit. Changes nothing."""

from __future__ import annotations

import multiprocessing
import signal
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import TypeVar

from cw_snapshot.coordinator.admin.status.risk import TimelineEvent
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of, tensor_summary
from cw_snapshot.storage.catalog.order import in_order, placeholder_commit
from cw_snapshot.storage.catalog.owners import owner_of_commit
from cw_snapshot.storage.errors import IntegrityError, SnapshotNotFoundError
from cw_snapshot.storage.format.commit import Commit, SnapshotRef

RECENT = 20
"""How many snapshots of each job to read. Each costs one request to the store."""
_REQUESTS = 4000
"""The status page's budget of requests to the store. With many jobs, it reads fewer snapshots of each."""
_FEWEST = 3
"""The fewest snapshots of each job that are read, even beyond that budget."""
_MANY_JOBS = 500
"""With more running jobs, a commit is not read if a policy runner has reported it. Of the other names in the
repository, only so many are read: those with the newest entries.
"""
_LONGEST_POLL_SECONDS = 3600
"""poll(2) counts milliseconds in an int, which a long limit would overflow."""
JOBS_AT_ONCE = 16

T = TypeVar("T")


def collect_with_timeout(limit: timedelta, items: Callable[[], Iterator[T]]) -> tuple[list[T], str]:
    """Collect what a generator yields until the time limit. Return those items, and why the rest did not
    arrive ("" if all did).

    It runs in a forked child, because a thread that hangs on a store or a mount can't be ended. The caller
    must have no threads.
    """
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)

    def send() -> None:
        """Send each answer in a list of one. A bare string ends the stream: the error, or "" for none."""
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        receiver.close()
        try:
            for answer in items():
                sender.send([answer])
            sender.send("")
        except Exception as error:
            log_unexpected(error, file_only=True)
            sender.send(describe_error(error))

    child = context.Process(target=send)
    answers = list[T]()
    deadline = runtime.monotonic() + limit.total_seconds()
    child.start()
    sender.close()
    try:
        while True:
            seconds_left = deadline - runtime.monotonic()
            if seconds_left <= 0:
                return answers, f"no complete answer within {limit.total_seconds():g} s"
            if receiver.poll(min(seconds_left, _LONGEST_POLL_SECONDS)):
                message = receiver.recv()
                if isinstance(message, str):
                    return answers, message
                answers += message
    except EOFError as error:
        log_dropped(error)
        return answers, "the reading process died"
    finally:
        child.kill()
        child.join()
        receiver.close()


def describe_error(error: Exception) -> str:
    """Format an error for the status page. A `CwError` includes its fix."""
    return str(error) if isinstance(error, CwError) else f"{type(error).__name__}: {error}"


def recent_snapshots(
    settings: Settings,
    running: Mapping[str, str],
    owners: Mapping[str, str],
    reported: Mapping[str, TimelineEvent] | None = None,
) -> Iterator[tuple[str, list[TimelineEvent], list[str]]]:
    """Yield each job's id, its recent snapshots in order, and the errors of those that can't be read. The
    same for each name of checkpoints or weights; an event's `kind` tells them apart.

    :param running: the jobs to read first, each with the snapshot it was restored from.
    :param owners: the owner of each job that has a record here. Other owners' snapshots are left out.
    :param reported: by running job, its newest snapshot as a policy runner knows it.
    """
    repository = open_repository(settings)
    refs = defaultdict[str, list[SnapshotRef]](list, {job: [] for job in running})
    for ref in repository.list_snapshots():
        refs[ref.job].append(ref)
    marked_bad = bad_snapshots(repository)
    others = sorted(refs.keys() - running.keys(), key=lambda name: refs[name][-1].snapshot)
    for name in others[:-_MANY_JOBS]:
        del refs[name]
    if reported and len(running) > _MANY_JOBS:
        for job, event in reported.items():
            ref = SnapshotRef(job, event.id)
            if refs[job][-1:] == [ref] and ref not in marked_bad:
                del refs[job]
                yield job, [event], []
    depth = min(RECENT, max(_FEWEST, _REQUESTS // max(1, len(refs))))

    def read(job: str, depth: int = depth) -> tuple[str, list[TimelineEvent], list[str]]:
        # Read the newest ones. Add, however old, the last good one and the one the job was restored from.
        good_refs = [ref for ref in refs[job] if ref not in marked_bad]
        refs_to_read = {*refs[job][-depth:], *good_refs[-1:]}
        refs_to_read.update(ref for ref in refs[job] if ref.snapshot == running.get(job))
        commits = []
        damaged = {}
        for ref in sorted(refs_to_read):
            try:
                commits.append(repository.read_commit(ref))
            except SnapshotNotFoundError as error:  # retention was faster
                log_dropped(error)
                continue
            except IntegrityError as error:
                damaged[ref] = error.message

        owners_commits = [
            commit for commit in commits if job not in owners or owner_of_commit(commit) == owners[job]
        ]
        # Another owner has used the same job id, so this owner's snapshots may lie further back.
        if len(owners_commits) < len(commits) and depth < len(refs[job]):
            return read(job, len(refs[job]))

        placeholders = [placeholder_commit(ref, commits) for ref in damaged]
        events = []
        for commit in in_order([*owners_commits, *placeholders], runtime.now()):
            if commit.ref in damaged:
                outcome = "damaged"
            elif commit.ref in marked_bad:
                outcome = "marked bad"
            else:
                outcome = "ok"
            events.append(_event(commit, outcome))
        return job, events, list(damaged.values())

    with runtime.thread_pool(JOBS_AT_ONCE) as pool:
        yield from pool.map(read, refs)


def _event(commit: Commit, outcome: str) -> TimelineEvent:
    kind = kind_of(commit)
    if kind is not EntryKind.SNAPSHOT:
        summary = tensor_summary(commit)
        event = TimelineEvent(commit.snapshot, kind.value, commit.created.timestamp(), outcome)
        event.text = str(summary.get("label") or "")
        event.seen = int(summary.get("tensor_bytes", 0))
        event.stored = int(summary.get("stored_bytes", 0))
        return event

    take = summary_of(commit).get("take") or {}
    pages = take.get("pages") or {}
    pause = take.get("pause_seconds")
    event = TimelineEvent(
        commit.snapshot, "snapshot", commit.created.timestamp(), outcome, text=commit.name or ""
    )
    event.incarnation = commit.incarnation
    event.pause = None if pause is None else float(pause)
    if pages:
        event.seen = int(pages.get("seen_bytes", 0))
        event.stored = int(pages.get("stored_bytes", 0))
    return event
