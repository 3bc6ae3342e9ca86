"""Reading a tree's pages from its shadows after the pause. Shared pages are read only once."""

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
from cw_snapshot.snapshot.memory.families import ForkFamily, TaskPages, find_families, read_frames
from cw_snapshot.snapshot.memory.family_images import FamilyPages
from cw_snapshot.snapshot.memory.pages import ProcessPages
from cw_snapshot.snapshot.memory.shadows.keeper import ShadowDiedError, ShadowKeeper, find_shadows
from cw_snapshot.snapshot.memory.shadows.memory_watch import MemoryWatch
from cw_snapshot.snapshot.memory.shadows.sources import StreamSource
from cw_snapshot.snapshot.memory.shadows.task_memory import TaskMemory

_LEAST_FREED = 256 << 10
"""The smallest range that a shadow is asked to free early: each costs a call, and splits a mapping."""


@dataclass(frozen=True, slots=True)
class TakeStream:
    """One stream that a take stores: its name in the snapshot, its source, and the lane whose pack files it
    goes to.
    """

    name: str
    source: StreamSource
    lane: str
    size: int | None = None
    """The size in bytes of a file; None for memory."""


class ShadowPages:
    """Keeps a tree's shadows alive, and provides their pages as streams.

    :param space: inode of the job's pid namespace.
    :param made: pid of the shadow of each process, both inside that namespace.
    :param watch: drops the shadows when memory runs short.
    """

    def __init__(self, space: int, made: Mapping[int, int], ready: timedelta, watch: MemoryWatch) -> None:
        self._shadow = _host_pids(space, made)
        if lost := made.keys() - self._shadow.keys():
            raise ShadowDiedError(pid=min(lost))
        self._shadows = ShadowKeeper(list(self._shadow.values()), ready)
        leave_pids_groups(self._shadow.values())
        self._watch = watch
        if self._shadow:
            watch.start(self._drop_all)
        self._users = dict.fromkeys(self._shadow, 1)
        self._cost_before: dict[int, int] = {}
        self._lock = threading.Lock()
        self._unread: dict[int, tuple[int, int]] = {}
        """For each shrinking shadow, the size of its own stream and its resident bytes before
        reading began.
        """
        self.families: list[ForkFamily] = []
        self.extra_memory_bytes = 0
        """The shadows' memory when they were dropped, or before they began to shrink if that is more."""

    @property
    def pids(self) -> Mapping[int, int]:
        """Our pid of each process's shadow, by the pid that the process has in its own namespace."""
        return self._shadow

    def streams(
        self,
        memory: Mapping[int, TaskMemory],
        folder: Path,
        shrinking: Collection[int] = (),
        *,
        stopped: bool = False,
    ) -> list[TakeStream]:
        """Return a stream for each task's own pages, and one for the shared pages of each fork family. The
        families' images are written to `folder`.

        :param shrinking: our pids of processes whose shadows free each page once it is read. A family's pages
            are no part of a task's own stream, and stay.
        :param stopped: the job has not run since the shadows were made, so they cost nothing yet.
        """
        sources = {}
        for pid, task in memory.items():
            alive, drop = partial(self._alive, pid), partial(self._drop, pid)
            sources[pid] = task.source(self._shadow.get(pid, 0), alive, drop)
        self.families = find_families(
            self._read_frames(sources), {t.ns_pid: t.parent for t in images.tasks(folder)}
        )
        found = [self._family(family, sources, folder) for family in self.families]
        found += [TakeStream(f"pages/{pid}", source, f"pages-{pid}") for pid, source in sources.items()]
        for pid, source in sources.items():
            if (owner := memory[pid].member.pid) in shrinking and isinstance(source, ProcessPages):
                self._cost_before[pid] = 0 if stopped else procfs.private_bytes(self._shadow[pid])
                own = sum(size for _, size in source.read_from_process())
                self._unread[pid] = own, _resident(self._shadow[pid])
                source.was_read = partial(self._free, self._shadow[pid], owner)
        return found

    def held_bytes(self) -> int | None:
        """Return the most memory that the shadows can still cost, if all of them shrink; None when all are
        gone.

        We ask the kernel what they have freed, because cw-keeper may be behind, or unable to free it.
        """
        alive = set(filter(self._alive, self._shadow))
        held = sum(f.addresses.size * procfs.PAGE_SIZE for f in self.families if alive & f.members.keys())
        for pid in alive:
            own, before = self._unread[pid]
            # One that is exiting shows no memory before it has let go of it.
            held += max(0, own - (before - (_resident(self._shadow[pid]) or before)))
        return held if alive else None

    def _free(self, shadow: int, owner: int, start: int, end: int) -> None:
        # Once a job has ended, its cw-init kills shadows that it keeps finding awake
        # (criu_cow_c/init/kill_all.c).
        with suppress(procfs.ProcessGoneError):
            if end - start >= _LEAST_FREED and procfs.read_stat(owner).state not in "ZX":
                self._shadows.free(shadow, start, end)

    def _read_frames(self, sources: Mapping[int, StreamSource]) -> dict[int, TaskPages]:
        """Return the frames of all pages that shadows may share."""
        runs = {pid: one.read_from_process() for pid, one in sources.items() if isinstance(one, ProcessPages)}
        with ExitStack() as stack:
            pagemaps = {pid: stack.enter_context(Pagemap(self._shadow[pid])) for pid in runs}
            return read_frames(runs, lambda pid, some: pagemaps[pid].frames(some))

    def _family(self, family: ForkFamily, sources: Mapping[int, StreamSource], folder: Path) -> TakeStream:
        family_images.write(folder, family)
        for member, addresses in family.members.items():
            source = sources[member]
            assert isinstance(source, ProcessPages)
            source.leave_out(addresses)
        for origin in set(family.origins.tolist()):
            self._users[origin] += 1
        pages = FamilyPages(family, self._shadow, still_valid=self._alive, release=self._drop)
        name = family_images.pages_name(family)
        return TakeStream(f"{family_images.FOLDER}/{name}", pages, f"family-{family.root}", pages.size)

    def _alive(self, pid: int) -> bool:
        return self._shadows.alive(self._shadow[pid])

    def _drop(self, pid: int) -> None:
        """Count one stream as read. After the last one, record the shadow's memory cost and free it."""
        with self._lock:
            self._users[pid] -= 1
            if self._users[pid]:
                return
        cost = max(procfs.private_bytes(self._shadow[pid]), self._cost_before.get(pid, 0))
        self._shadows.drop(self._shadow[pid])
        with self._lock:
            self.extra_memory_bytes += cost

    def _drop_all(self) -> None:
        """Drop all shadows because the job needs the memory. Unread pages are lost."""
        for shadow in self._shadow.values():
            self._shadows.drop(shadow)

    def close(self) -> None:
        """Drop all shadows and wait until they are gone."""
        self._watch.close()
        self._shadows.close()


def _resident(pid: int) -> int:
    try:
        return procfs.status_bytes(procfs.status(pid), "RssAnon", "VmSwap")
    except procfs.ProcessGoneError:
        return 0


def _host_pids(space: int, made: Mapping[int, int]) -> dict[int, int]:
    """Return each shadow's pid in our namespace, by the pid of its process in the job's.

    Most are children of the job's cw-init. If the job has a subreaper of its own, or is pid 1, they may be
    anywhere below it.
    """
    of = {shadow: pid for pid, shadow in made.items()}
    found = {}
    for shadow in find_shadows():
        with suppress(procfs.ProcessGoneError):
            ns_pid = procfs.ns_pid(shadow)
            if ns_pid in of and procfs.namespace(shadow, "pid") == space:
                found[of[ns_pid]] = shadow
    return found
