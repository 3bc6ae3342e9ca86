"""Keeps one tree's nftables tables for address translation equal to the record in its folder in /run.

Call :func:`store` and :func:`maintain` within :func:`locked`. The `holder` is cw-routes, the process that
owns the tables.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network import stale_flows
from cw_snapshot.snapshot.network.translation import route_records
from cw_snapshot.snapshot.network.translation.route_holder import RouteHolder
from cw_snapshot.snapshot.network.translation.route_records import RouteRecord


def store(folder: Path, record: RouteRecord) -> None:
    """Write a tree's record, and make its nftables tables match. An empty record removes all of that."""
    holder = RouteHolder(folder)
    route_records.write(folder, record)  # first, so that whoever comes after our death can finish
    if record.empty:
        holder.remove()
    else:
        holder.start()
        holder.install(record)


@contextmanager
def locked(folder: Path, how: int) -> Iterator[None]:
    """Create a tree's folder, and flock it with the flags `how`."""
    route_records.RECORDS_FOLDER.mkdir(mode=0o700, exist_ok=True)
    while True:
        folder.mkdir(mode=0o700, exist_ok=True)
        try:
            fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError:
            continue
        try:
            fcntl.flock(fd, how)
            if os.fstat(fd).st_nlink:  # else whoever had the lock removed it
                with _remove_if_tree_ends(folder):
                    yield
                return
        finally:
            os.close(fd)


@contextmanager
def _remove_if_tree_ends(folder: Path) -> Iterator[None]:
    """Remove the tree's nftables tables after the block if the tree has ended meanwhile. cw-routes, which
    normally removes them, does not take our lock, so a table that we made just afterwards would stay for
    ever.
    """
    was_alive = route_records.tree_is_alive(folder)
    try:
        yield
    finally:
        if was_alive and not route_records.tree_is_alive(folder):
            RouteHolder(folder).remove()


def maintain(folder: Path) -> None:
    """Remove one tree's tables if they are not needed. Otherwise repair them and, unless the tree is paused,
    drop closed connections and leftover fences.
    """
    holder = RouteHolder(folder)
    record = route_records.read(folder)
    if record.empty or not route_records.tree_is_alive(folder):
        if not holder.is_running():
            holder.remove()
            return
        # A holder without a record file has been started ahead of a migration, and must stay.
        if record.empty and (folder / "record").exists():
            holder.remove()
        return
    if _paused(route_records.top_of(folder)):
        if not holder.is_running() or record.fenced:  # otherwise keep out of the pause's way
            holder.repair(record)
        return
    holder.repair(record)
    closed = stale_flows.closed_flows(flow for flow, _ in record.flows)
    open_flows = tuple((flow, wire) for flow, wire in record.flows if flow not in closed)
    # A tree that runs has no migration to wait for: its guard resumed it. So any fence can go.
    needed = replace(record, flows=open_flows, fenced=())
    if needed != record:
        store(folder, needed)


def _paused(top: int) -> bool:
    with suppress(procfs.ProcessGoneError):
        return any(procfs.read_stat(pid).state in "TtD" for pid in (top, *procfs.children(top)))
    return True
