"""Reading a tree's pages from its shadows after the pause.

Each process has one stream of its own pages. A *family*, a group of processes that still share pages after a
fork, has one more, so that those pages are read only once (memory/families.py).

Shadows cost memory, so each is killed as soon as the last stream that reads from it has finished. A
*shrinking* shadow gives memory back even earlier: it unmaps each range once that has been read.

In `ShadowPages`, `pid` and the keys of all dicts mean a job's process, by its pid in the job's pid namespace.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.cgroups import leave_pids_groups
from cw_snapshot.snapshot.kernel.pagemap import Pagemap
from cw_snapshot.snapshot.memory import family_images
from cw_snapshot.snapshot.memory.families import (
    ForkFamily,
    TaskPages,
    candidate_runs,
    find_families,
    read_frames,
)
from cw_snapshot.snapshot.memory.family_images import FamilyPages
from cw_snapshot.snapshot.memory.pages import ProcessPages
from cw_snapshot.snapshot.memory.shadows.keeper import ShadowDiedError, ShadowKeeper, find_shadows
from cw_snapshot.snapshot.memory.shadows.memory_watch import MemoryWatch
from cw_snapshot.snapshot.memory.shadows.sources import StreamSource
from cw_snapshot.snapshot.memory.shadows.task_memory import TaskMemory

_LEAST_FREED = 256 << 10
"""The smallest range, in bytes, that a shadow is asked to unmap as soon as it has been read, to save memory.
Each request costs a system call, and splits a mapping.
"""


@dataclass(frozen=True, slots=True)
class TakeStream:
    """One named piece of data that a take stores, such as a process's pages or an image file: its name in the
    snapshot, the object that reads it, and its `lane`, the group of pack files that it goes to.
    """

    name: str
    source: StreamSource
    lane: str
    size: int | None = None
    """The size in bytes if the stored data is a file; None if it is a process's memory."""


class ShadowPages:
    """Keeps a tree's shadows alive, and provides readers of their pages for the take to store.

    :param space: inode of the job's pid namespace.
    :param shadow_ns_pids: maps the pid of each of the job's processes to the pid of its shadow, both in that
        namespace.
    :param ready: how long cw-keeper, our helper that keeps the shadows stopped, may take to start.
    :param watch: kills the shadows when memory runs short.
    """

    def __init__(
        self, space: int, shadow_ns_pids: Mapping[int, int], ready: timedelta, watch: MemoryWatch
    ) -> None:
        self._shadow_pids = shadow_host_pids(space, shadow_ns_pids)
        lost = shadow_ns_pids.keys() - self._shadow_pids.keys()
        if lost:
            raise ShadowDiedError(pid=min(lost))
        self._shadows = ShadowKeeper(list(self._shadow_pids.values()), ready)
        leave_pids_groups(self._shadow_pids.values())
        self._watch = watch
        if self._shadow_pids:
            watch.start(self._drop_all)
        self._reader_counts = dict.fromkeys(self._shadow_pids, 1)
        """How many unfinished streams read from each shadow."""
        self._cost_before: dict[int, int] = {}
        """The bytes that each shrinking shadow shared with no other process, before it began to shrink."""
        self._lock = threading.Lock()
        self._unread: dict[int, tuple[int, int]] = {}
        """For each shrinking shadow, two sizes in bytes from before reading began: the pages of its own
        stream, and its RssAnon plus VmSwap. :meth:`held_bytes` works out from them what is left.
        """
        self.families: list[ForkFamily] = []
        self.extra_memory_bytes = 0
        """The extra memory that the shadows have cost, summed over those killed so far. Each counts with the
        bytes that it shared with no other process, measured just before it was killed. A shadow that unmaps
        its pages as they are read is also measured before reading, and the larger figure counts.
        """

    @property
    def pids(self) -> Mapping[int, int]:
        """Maps the pid of each of the job's processes, in the job's pid namespace, to the pid of its shadow
        in our pid namespace.
        """
        return self._shadow_pids

    def streams(
        self,
        memory: Mapping[int, TaskMemory],
        folder: Path,
        shrinking: Collection[int] = (),
        *,
        stopped: bool = False,
    ) -> list[TakeStream]:
        """Return the readers of all memory that the take must store: one for each process's own pages, and
        one for each group of processes that share pages after a fork. criu's pagemap images of the shared
        pages are written to `folder`.

        :param shrinking: the processes, by pid in our pid namespace, whose shadows save memory by unmapping
            each page once it is read. Pages that several processes share stay mapped.
        :param stopped: the job has not run since the shadows were made, so they cost no memory yet.
        """
        sources = {}
        for pid, task in memory.items():
            intact = partial(self._intact, pid)
            drop = partial(self._drop, pid)
            sources[pid] = task.source(self._shadow_pids.get(pid, 0), intact, drop)
        parents = {task.ns_pid: task.parent for task in images.tasks(folder)}
        self.families = find_families(self._read_frames(sources, parents), parents)
        streams = [self._family(family, sources, folder) for family in self.families]
        streams += [TakeStream(f"pages/{pid}", source, f"pages-{pid}") for pid, source in sources.items()]
        for pid, source in sources.items():
            host_pid = memory[pid].member.pid
            if host_pid in shrinking and isinstance(source, ProcessPages):
                self._cost_before[pid] = 0 if stopped else procfs.private_bytes(self._shadow_pids[pid])
                own_bytes = sum(size for _, size in source.read_from_process())
                self._unread[pid] = own_bytes, _resident(self._shadow_pids[pid])
                source.was_read = partial(self._free, self._shadow_pids[pid], host_pid)
        return streams

    def held_bytes(self) -> int | None:
        """Return the bytes of pages that the shadows still map, which is the most extra memory that the job's
        writes can still cause; None when all shadows are gone. Use it only if every shadow unmaps its pages
        once they are read.

        We ask the kernel how much they have freed, because our helper cw-keeper, which makes them unmap, may
        lag or fail to do so.
        """
        alive = set(filter(self._alive, self._shadow_pids))
        held = sum(
            family.addresses.size * procfs.PAGE_SIZE
            for family in self.families
            if alive & family.members.keys()
        )
        for pid in alive:
            own_bytes, resident_before = self._unread[pid]
            resident_now = _resident(self._shadow_pids[pid])
            # An exiting shadow shows no memory before it has really freed it, so 0 counts as nothing freed.
            freed = resident_before - resident_now if resident_now else 0
            held += max(0, own_bytes - freed)
        return held if alive else None

    def _free(self, shadow: int, owner: int, start: int, end: int) -> None:
        """Let a shadow unmap a range that has been read, unless its process `owner` has exited."""
        # Unmapping wakes the shadow. Once a job has ended, its cw-init kills shadows that it keeps finding
        # awake (native/criu_cow/init/kill_all.c).
        with suppress(procfs.ProcessGoneError):
            if end - start >= _LEAST_FREED and procfs.read_stat(owner).state not in "ZX":
                self._shadows.free(shadow, start, end)

    def _read_frames(
        self, sources: Mapping[int, StreamSource], parents: Mapping[int, int]
    ) -> dict[int, TaskPages]:
        """Return the physical page frames of the shadows' pages, by pid, to find those that processes share
        after a fork.
        """
        runs = {
            pid: source.read_from_process()
            for pid, source in sources.items()
            if isinstance(source, ProcessPages)
        }
        runs = candidate_runs(runs, parents)
        with ExitStack() as stack:
            pagemaps = {pid: stack.enter_context(Pagemap(self._shadow_pids[pid])) for pid in runs}
            return read_frames(runs, lambda pid, process_runs: pagemaps[pid].frames(process_runs))

    def _family(self, family: ForkFamily, sources: Mapping[int, StreamSource], folder: Path) -> TakeStream:
        """Return the stream of a family's shared pages, and take those out of its members' `sources`."""
        family_images.write(folder, family)
        for member, addresses in family.members.items():
            source = sources[member]
            assert isinstance(source, ProcessPages)
            source.leave_out(addresses)
        for origin in set(family.origins.tolist()):
            self._reader_counts[origin] += 1
        pages = FamilyPages(family, self._shadow_pids, still_valid=self._intact, release=self._drop)
        name = family_images.pages_name(family)
        return TakeStream(f"{family_images.FOLDER}/{name}", pages, f"family-{family.root}", pages.size)

    def _alive(self, pid: int) -> bool:
        return self._shadows.alive(self._shadow_pids[pid])

    def _intact(self, pid: int) -> bool:
        return self._shadows.intact(self._shadow_pids[pid])

    def _drop(self, pid: int) -> None:
        """Note that one reader of a process's shadow has finished. After the last one, record the shadow's
        memory cost and kill it.
        """
        with self._lock:
            self._reader_counts[pid] -= 1
            if self._reader_counts[pid]:
                return
        cost = max(procfs.private_bytes(self._shadow_pids[pid]), self._cost_before.get(pid, 0))
        self._shadows.drop(self._shadow_pids[pid])
        with self._lock:
            self.extra_memory_bytes += cost

    def _drop_all(self) -> None:
        """Kill all shadows because the job needs their memory. Their unread pages are lost, and with them the
        snapshot.
        """
        for shadow in self._shadow_pids.values():
            self._shadows.drop(shadow)

    def close(self) -> None:
        """Stop watching the job's free memory, kill all shadows, and wait until they have exited."""
        self._watch.close()
        self._shadows.close()


def _resident(pid: int) -> int:
    try:
        return procfs.status_bytes(procfs.status(pid), "RssAnon", "VmSwap")
    except procfs.ProcessGoneError:
        return 0


def shadow_host_pids(space: int, shadow_ns_pids: Mapping[int, int]) -> dict[int, int]:
    """Return a map from the pid of each of the job's processes, in the job's pid namespace, to the pid of its
    shadow in ours.

    All of /proc is searched. Most shadows are children of the job's cw-init, but if the job has a subreaper
    of its own, or is pid 1, they may be anywhere in its tree.
    """
    process_of_shadow = {shadow: pid for pid, shadow in shadow_ns_pids.items()}
    host_pids = {}
    for shadow in find_shadows():
        with suppress(procfs.ProcessGoneError):
            ns_pid = procfs.ns_pid(shadow)
            if ns_pid in process_of_shadow and procfs.namespace(shadow, "pid") == space:
                host_pids[process_of_shadow[ns_pid]] = shadow
    return host_pids
