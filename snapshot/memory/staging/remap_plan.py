"""Planning how restored processes take over, by mremap(2), the pages that we wrote into criu's memory before
it forked them, and marking those mappings in criu's images.

Two kinds of mappings occur here. A `vma` is one of the job's, as criu's image `mm` lists it. A *staging
mapping* is one in criu that holds pages (mappings.py); a page lies there at its address in the job plus
`shift`. The *home* of a vma is the staging mapping out of which it is moved.

criu first creates a process's mappings at temporary addresses ("premap"), and then moves them into place. It
passes each image entry's file offset to mmap, and uses the address that comes back. So we put the index of an
instruction (remap_table.py) into that offset, and our library in criu answers the mmap with an mremap.

Huge pages survive both moves only if they stay aligned. So we add entries that merely pad the temporary area.
criu does not move those, because it skips an entry that is in place already (vma_remap).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.memory.pages import ProcessLayout
from cw_snapshot.snapshot.memory.ranges import Ranges
from cw_snapshot.snapshot.memory.staging.mappings import StagingMapping, advice_of, bounds, remappable
from cw_snapshot.snapshot.memory.staging.remap_table import RemapStep, RemapTable, huge_page_bytes

StagedPages = Mapping[StagingMapping, Ranges]
"""The addresses of one process's pages in each staging mapping. No page is listed twice."""

_SHARED_WEIGHT = 8
"""The weight of a page that processes share after a fork, relative to an unshared page, when a restore
chooses which pages to move with mremap(2) and which to copy. Copying an unshared page costs time once;
copying a shared one also costs memory for as long as the job runs.
"""
_KERNEL_SPACE = 1 << 63


def plan_remap(
    folder: Path,
    table: RemapTable,
    criu: int,
    layouts: Mapping[int, ProcessLayout],
    sources: Mapping[int, StagedPages],
) -> dict[int, Ranges]:
    """Write into `table` the instructions by which our library in criu moves pages from criu's memory into
    each restored process with mremap(2), and mark those mappings in the mm images. Only criu may read these
    images afterwards.

    :param criu: the pid of the restoring criu.
    :param sources: by pid, the pages that are held in criu's memory.
    :returns: by pid, the address ranges that are restored this way. They will hold exactly the pages of
        `sources`.
    """
    parents = direct_fork_parents(images.tasks(folder))
    areas = _premap_areas(criu, layouts)
    remapped = {}
    to_inherit: dict[int, set[StagingMapping]] = defaultdict(set)
    move_counts: Counter[int] = Counter()
    # First, for each process: choose the homes, correct their content, and have them moved.
    for pid, mm in images.memory_maps(folder).items():
        can_remap = pid in parents and pid in areas
        if not can_remap or not sources[pid]:
            continue
        chosen = _choose_homes(pid, remappable(folder, pid, mm), sources[pid])
        if chosen:
            _, preserved = layouts[pid]
            rseq = Ranges.of([(area.start, area.size) for area in preserved])
            remapped[pid] = _add_fixup_steps(table, pid, chosen, sources[pid], rseq)
            _mark_for_remap(table, pid, mm, {vma.start: mapping for vma, mapping in chosen})
            images.store(folder / f"mm-{pid}.img", [mm])
            to_inherit[pid] = set(sources[pid])
            move_counts[pid] = len(chosen)

    child_counts = Counter(parents.values())
    # Then say which staging mappings each process inherits at its fork. Children come first: a parent must
    # also inherit every mapping that its descendants need.
    for pid, parent in reversed(parents.items()):
        to_inherit[parent] |= to_inherit[pid]
        start, size = areas[pid] if move_counts[pid] else (0, 0)
        # Our library counts these forks and moves, to know when the process is done.
        events = 1 + move_counts[pid] + child_counts[pid]  # 1: its own fork
        table.add(RemapStep.TASK, pid, source=parent, target=start, size=size, detail=events)
        for mapping in to_inherit[pid]:
            table.add(RemapStep.PASS, pid, mapping.start + mapping.shift, 0, mapping.end - mapping.start)
    table.publish()
    return remapped


def direct_fork_parents(tasks: Sequence[images.DumpedTask]) -> dict[int, int]:
    """Return the parent of each process that criu restores by forking it straight from that parent, parents
    first. Only these inherit the pages that we wrote into criu's memory.

    Children of the root that are in another process's session are left out, with their descendants: a
    temporary process of criu's forks them (criu/pstree.c, prepare_pstree_ids).
    """
    root, *others = tasks
    parents = {root.ns_pid: 0}
    for task in others:
        forked_by_helper = task.parent == root.ns_pid and task.sid not in (root.sid, task.ns_pid)
        if task.parent in parents and not forked_by_helper:
            parents[task.ns_pid] = task.parent
    return parents


def _premap_areas(criu: int, layouts: Mapping[int, ProcessLayout]) -> dict[int, tuple[int, int]]:
    """Return, by pid, (start, bytes) of a free address range far from all mappings, where criu can assemble
    that process's memory before it moves it to its final addresses (criu's "premap"). Processes that find no
    room are left out.
    """
    spans = [(vma.start, vma.end) for vmas, _ in layouts.values() for vma in vmas]
    spans += [(mapping.start, mapping.end) for mapping in procfs.mappings(criu)]
    used = Ranges.of([(0, 1), *((start, end - start) for start, end in spans if end < _KERNEL_SPACE)])
    # Use the middle half of the widest gap between mappings.
    widest = int(np.argmax(used.starts[1:] - used.ends[:-1]))
    low = int(used.ends[widest])
    high = int(used.starts[widest + 1])
    area_start = (low + (high - low) // 4) & -huge_page_bytes()
    limit = high - (high - low) // 4
    areas = {}
    for pid, (vmas, _) in layouts.items():
        size = 2 * sum(vma.end - vma.start for vma in vmas)  # no pad is larger than its mapping
        if area_start + size <= limit:
            areas[pid] = area_start, size
            area_start += size
    return areas


def _choose_homes(pid: int, vmas: list[Any], sources: StagedPages) -> list[tuple[Any, StagingMapping]]:
    """Return each vma with its home: of the staging mappings whose range and flags fit, the one that leaves
    the least to copy. A vma for which none fits is left out.
    """
    starts, ends = bounds(vmas)
    flags = np.array([vma.flags for vma in vmas])
    advice = np.array([advice_of(vma) for vma in vmas])
    candidates = list(sources)
    # A row for each candidate and a column for each vma: the weighted bytes that need no copy with that home.
    worth = np.zeros((len(candidates), len(vmas)), np.int64)
    for row, home in zip(worth, candidates, strict=True):
        fits = (home.start <= starts) & (ends <= home.end) & (flags == home.flags)
        if home.advice:  # criu can add advice, but nobody can take it back
            fits &= advice == home.advice
        weight = 1 if home.owner == pid else _SHARED_WEIGHT
        row[:] = fits * sources[home].bytes_in(starts, ends) * weight
    best = worth.argmax(axis=0)
    return [(vmas[index], candidates[best[index]]) for index in np.flatnonzero(worth.any(axis=0))]


def _add_fixup_steps(
    table: RemapTable, pid: int, chosen: list[tuple[Any, StagingMapping]], sources: StagedPages, rseq: Ranges
) -> Ranges:
    """Add the steps that correct the homes' content before they move, and return the ranges that move.

    :param chosen: each vma with its home.
    """
    remapped = []
    for home, own_pages in sources.items():
        mapped = Ranges.between(*bounds([vma for vma, its_home in chosen if its_home is home]))
        foreign_pages = (home.written.all() & mapped) - own_pages
        table.add_each(RemapStep.DROP, pid, foreign_pages, 0, home.shift)
        for other, pages in sources.items():
            if other is not home:
                table.add_each(RemapStep.COPY, pid, pages & mapped, other.shift, home.shift)
        # The kernel would follow an outdated rseq_cs pointer as soon as criu registers the area.
        table.add_each(RemapStep.ZERO, pid, rseq & mapped, 0, home.shift)
        remapped.append(mapped)
    return Ranges.union(remapped)


def _mark_for_remap(table: RemapTable, pid: int, mm: Any, homes: Mapping[int, StagingMapping]) -> None:
    """Add a MOVE step for each vma that has a home, and make its entry in `mm` point at that step.

    :param homes: by the vma's start address.
    """
    entries = []
    for vma in mm.vmas:
        home = homes.get(vma.start)
        if home is None:
            entries.append(vma)
            continue
        size = vma.end - vma.start
        pad = huge_page_bytes() if size >= huge_page_bytes() else 0
        if pad:
            pad_step = table.add(RemapStep.PAD, pid, vma.start, 0, pad)
            entries += _marked_entries(vma, pad, 0, pad_step)
        move_step = table.add(RemapStep.MOVE, pid, vma.start + home.shift, 0, size, pad)
        entries += _marked_entries(vma, size, vma.madv, move_step)
    # Append first: `entries` refers to the old messages.
    old_count = len(mm.vmas)
    mm.vmas.extend(entries)
    del mm.vmas[:old_count]


def _marked_entries(vma: Any, size: int, madv: int, step: int) -> list[Any]:
    """Return two entries for the mm image, which make criu pass `step` to an mmap call.

    The first entry is empty, and the second has MAP_GROWSDOWN. criu creates such a mapping early, at a
    temporary address, if it touches the entry before it (criu/mem.c, vma_force_premap). The second also lacks
    MAP_ANONYMOUS and has a unique id. So criu does not inherit it from the parent process (check_cow_vmas),
    and the mmap call fails unless our library answers it.
    """
    entry_type = type(vma)
    flags = images.MAP_PRIVATE | images.MAP_GROWSDOWN
    common_fields = {"start": vma.start, "pgoff": step, "shmid": step, "prot": vma.prot, "fd": -1}
    return [
        entry_type(end=vma.start, flags=0, status=0, **common_fields),
        entry_type(end=vma.start + size, flags=flags, status=vma.status, madv=madv, **common_fields),
    ]
