"""Finding fork families: groups of forked processes that still share pages, recognized by their page frames.

A page that parent and child have at the same address in the same frame has been the same since the fork. It
is read, hashed and stored once, and comes back shared: criu fills it in before it forks the child again.
Written to each process separately, such pages would multiply the job's memory (measured: a parent of 400 MiB
with four workers, 431 MiB before and 2074 MiB after).

The search runs after the pause, in the shadows. Only addresses at which both processes have pages are looked
at, so a rank's own memory adds nothing. The kernel may move pages meanwhile, so two reads must agree.

A *frame* is the number of a physical page, from /proc/PID/pagemap. A *run* is a range of (start, bytes).
The caller uses :func:`candidate_runs`, :func:`read_frames` and :func:`find_families`, in that order.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from cw_snapshot.snapshot.kernel.pagemap import Runs, addresses_of, runs_of
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.memory.ranges import Ranges

UInt64Array = npt.NDArray[np.uint64]

MIN_SHARED_PAGES = 64
"""The fewest pages that a parent and child must share after a fork for us to store them once and restore them
shared. Any two processes share a few by chance, and recording that costs three small image files.
"""
_WAITS = (0.0, 0.002, 0.008, 0.03, 0.1)
"""Seconds to wait before each new reading of /proc/PID/pagemap for pages that showed no page frame, as they
do while the kernel migrates them. The kernel thread that does so may have lost its CPU.
"""
_MOST_MOVING = 4096
"""The most pages that can lack a frame just because the kernel is moving them: it moves only a huge page's
worth at a time (mm/migrate.c, NR_MAX_BATCHED_MIGRATION). If as many lack one, and their number is not
falling, they are in swap, and we stop rereading.
"""


@dataclass(frozen=True, slots=True)
class TaskPages:
    """The addresses and page frames of one task's pages."""

    addresses: UInt64Array
    """The pages' addresses, ascending."""
    frames: UInt64Array
    """The physical page frame number of each of a process's pages, in address order. 0 means unknown, and
    such a page never counts as shared with another process.
    """


@dataclass(frozen=True, slots=True)
class ForkFamily:
    """A group of processes that still share pages after a fork, and those pages. Only one shared page is
    recorded for each address.
    """

    root: int
    """The pid of the member whose parent is no member."""
    addresses: UInt64Array
    """The addresses of the shared pages, ascending."""
    origins: npt.NDArray[np.int64]
    """For each of those pages, the pid of the member from which a take reads it."""
    members: Mapping[int, UInt64Array]
    """By pid, the addresses at which each member still has the shared page, and no copy of its own."""

    def pieces(self) -> list[tuple[int, int, int]]:
        """Return the pages that these forked processes share, as (pid to read from, start address, bytes),
        ascending.
        """
        breaks = np.flatnonzero(np.diff(self.origins)) + 1
        pieces = []
        for part in np.split(np.arange(len(self.addresses)), breaks):
            origin = int(self.origins[part[0]])
            pieces += [(origin, start, size) for start, size in runs_of(self.addresses[part])]
        return pieces

    def runs(self, member: int) -> Runs:
        return runs_of(self.members[member])


def candidate_runs(runs: Mapping[int, Runs], parents: Mapping[int, int]) -> dict[int, Runs]:
    """Return, by pid, the address ranges at which a process may share pages with its parent or a child: those
    at which both have pages. Looking at frames costs time and memory for each page, and most of a rank's
    memory, such as the copy of its GPU's, is in neither its launcher nor its data loaders.

    :param runs: by pid, the (start, bytes) ranges of each process's pages.
    """
    pages = {pid: Ranges.of(process_runs) for pid, process_runs in runs.items()}
    common: dict[int, list[Ranges]] = {pid: [] for pid in runs}
    for child, parent in parents.items():
        if child in pages and parent in pages:
            both = pages[child] & pages[parent]
            if both.bytes >= MIN_SHARED_PAGES * PAGE_SIZE:
                common[child].append(both)
                common[parent].append(both)
    return {pid: Ranges.union(overlaps).runs() for pid, overlaps in common.items() if overlaps}


def read_frames(runs: Mapping[int, Runs], read: Callable[[int, Runs], UInt64Array]) -> dict[int, TaskPages]:
    """Return, by pid, the physical page frames of stopped processes' pages, so that the caller can find the
    pages that they share. Returns nothing for a single process, which shares nothing.

    The kernel moves pages at any time, to compact memory (Documentation/mm/page_migration.rst), so a reused
    frame could pass for a shared one. We therefore read all processes twice, and trust a frame only if both
    readings agree. An address whose frame is unknown in one process is read again in all, so that the frames
    which are compared come from the same moment.

    :param runs: by pid, the (start, bytes) address ranges to look at.
    :param read: returns the frames of some address ranges of a process; 0 for a page that is in swap or being
        moved.
    """
    if len(runs) < 2:
        return {}
    pages = {
        pid: TaskPages(addresses_of(runs[pid]), frames) for pid, frames in _stable_frames(runs, read).items()
    }
    previous_count = math.inf
    for wait in _WAITS:
        unknown = np.unique(np.concatenate([task.addresses[task.frames == 0] for task in pages.values()]))
        if not len(unknown) or len(unknown) >= max(previous_count, _MOST_MOVING):
            break
        previous_count = len(unknown)
        time.sleep(wait)
        indices = {pid: _indices_of(task.addresses, unknown) for pid, task in pages.items()}
        runs_to_reread = {pid: runs_of(task.addresses[indices[pid]]) for pid, task in pages.items()}
        for pid, frames in _stable_frames(runs_to_reread, read).items():
            pages[pid].frames[indices[pid]] = frames
    return pages


def _stable_frames(
    runs: Mapping[int, Runs], read: Callable[[int, Runs], UInt64Array]
) -> dict[int, UInt64Array]:
    """Read all frames twice, and return them with 0 wherever the two readings differ."""
    frames = {pid: read(pid, runs[pid]) for pid in runs}
    for pid, first in frames.items():
        first[first != read(pid, runs[pid])] = 0
    return frames


def _indices_of(addresses: UInt64Array, wanted: UInt64Array) -> npt.NDArray[np.intp]:
    """Return the indices of those `wanted` that are among the ascending `addresses`."""
    positions = np.searchsorted(addresses, wanted)
    indices: npt.NDArray[np.intp] = positions[positions < np.searchsorted(addresses, wanted, side="right")]
    return indices


def find_families(pages: Mapping[int, TaskPages], parents: Mapping[int, int]) -> list[ForkFamily]:
    """Find the groups of a tree's processes that still share pages after a fork.

    :param pages: by pid, the pages of every process whose pages can be shared, parents before children.
    :param parents: the parent of each process.
    """
    # A child that shares enough pages with its parent joins the parent's family. Each process collects one
    # mask of shared pages for each such relative.
    shared_masks: dict[int, list[npt.NDArray[np.bool_]]] = {pid: [] for pid in pages}
    root_of = {pid: pid for pid in pages}
    for child in pages:
        parent = parents.get(child, 0)
        if parent not in pages:
            continue
        in_child, in_parent = shared_pages(pages[child], pages[parent])
        if np.count_nonzero(in_child) >= MIN_SHARED_PAGES:
            shared_masks[child].append(in_child)
            shared_masks[parent].append(in_parent)
            root_of[child] = root_of[parent]
    families = []
    for root in dict.fromkeys(root_of.values()):
        members = [pid for pid in pages if root_of[pid] == root and shared_masks[pid]]
        if members:
            families.append(
                _family(root, [(pid, _pages_in_any(pages[pid], shared_masks[pid])) for pid in members])
            )
    return families


def shared_pages(child: TaskPages, parent: TaskPages) -> tuple[npt.NDArray[np.bool_], npt.NDArray[np.bool_]]:
    """Return a mask for each of two tasks that marks the pages which it shares with the other."""
    _, child_indices, parent_indices = np.intersect1d(
        child.addresses, parent.addresses, assume_unique=True, return_indices=True
    )
    same = (child.frames[child_indices] == parent.frames[parent_indices]) & (child.frames[child_indices] != 0)
    in_child = np.zeros(len(child.addresses), bool)
    in_parent = np.zeros(len(parent.addresses), bool)
    in_child[child_indices[same]] = True
    in_parent[parent_indices[same]] = True
    return in_child, in_parent


def _pages_in_any(pages: TaskPages, masks: Sequence[npt.NDArray[np.bool_]]) -> TaskPages:
    mask = np.logical_or.reduce(masks)
    return TaskPages(pages.addresses[mask], pages.frames[mask])


def _family(root: int, candidates: Sequence[tuple[int, TaskPages]]) -> ForkFamily:
    """Build the record of a group of forked processes and the pages that they share. If different subgroups
    share different pages at one address, keep the page that most processes have.
    """
    # Build a table with a row for each page of each process, sorted by address, frame and process.
    address = np.concatenate([pages.addresses for _, pages in candidates])
    frame = np.concatenate([pages.frames for _, pages in candidates])
    pids = np.array([pid for pid, _ in candidates], np.int64)
    member = np.repeat(np.arange(len(candidates)), [len(pages.addresses) for _, pages in candidates])
    order = np.lexsort((member, frame, address))
    address = address[order]
    frame = frame[order]
    member = member[order]

    # Rows with the same address and frame are one physical page. Its first row is that of its eldest process.
    starts_page = np.ones(len(address), bool)
    starts_page[1:] = (address[1:] != address[:-1]) | (frame[1:] != frame[:-1])
    page_of_row = np.cumsum(starts_page) - 1
    sharers = np.bincount(page_of_row)
    first_rows = np.flatnonzero(starts_page)

    # At each address, the page with the most sharers wins. In a tie, that of the eldest process does.
    ranking = np.lexsort((member[first_rows], -sharers, address[first_rows]))
    _, best_ranks = np.unique(address[first_rows][ranking], return_index=True)
    winners = ranking[best_ranks]
    page_wins = np.zeros(len(first_rows), bool)
    page_wins[winners] = True
    row_wins = page_wins[page_of_row]

    members = {}
    for index, pid in enumerate(pids.tolist()):
        shared_addresses = address[row_wins & (member == index)]
        if len(shared_addresses):
            members[pid] = shared_addresses
    winning_rows = first_rows[winners]
    return ForkFamily(root, address[winning_rows], pids[member[winning_rows]], members)
