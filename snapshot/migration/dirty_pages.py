"""Finding the pages that a migration pre-copies, and those that the job has changed since.

The pre-copy is read from shadows, which are kept alive afterwards. If a process and its shadow still have the
same physical page frame at an address, that page is unchanged, because a write would have copied it. This
holds even if the job has called mmap, mremap, exec or fork meanwhile. Every other page counts as changed.

A page that a child shares with its parent is sent once, also if the child was forked after the pre-copy. If
the kernel moves that page during the pause, the page is sent again, and is no longer shared. Changed pages of
code are read after the dump, because criu patches code for a moment.
"""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta

import numpy as np
import numpy.typing as npt

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap, Runs, addresses_of, runs_of
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess
from cw_snapshot.snapshot.kernel.vm_io import ProcessMemory
from cw_snapshot.snapshot.memory.families import MIN_SHARED_PAGES, UInt64Array, read_frames, shared_pages
from cw_snapshot.snapshot.memory.shadows.keeper import ShadowDiedError
from cw_snapshot.snapshot.migration.address_space import AddressSpace, PageSet, within
from cw_snapshot.snapshot.migration.batches import BatchKind, ControlMessage, pack_runs

_UNSHARED_FRAME = 0
"""What `Pagemap.shared_frames` gives for a page that no other process maps, not even the shadow."""
_IMPOSSIBLE_FRAME = np.iinfo(np.uint64).max
_SAMPLES = 2048
"""How many random pages of each process we read twice to estimate how fast a running job changes
its memory.
"""


@dataclass(slots=True)
class CopyRound:
    """The pages to send in one round of a migration: the pre-copy, or the pause."""

    pages: list[PageSet] = field(default_factory=list)
    code: list[PageSet] = field(default_factory=list)
    """The pages of executable mappings that a migration has to send. They must be read only after the dump,
    because criu briefly patches system calls into the job's code (compel/src/lib/infect.c,
    compel_execute_syscall).
    """
    shares: list[tuple[int, int, UInt64Array]] = field(default_factory=list)
    """The pages that a migration need not send, because a process shares them after a fork with an ancestor
    whose pages were pre-copied. Each item is (pid, ancestor's pid, page addresses); parents come before their
    children.
    """
    runs: dict[int, Runs] = field(default_factory=dict)
    """By pid, the (start, bytes) ranges of all private pages that each process has in the migration's pause,
    including the unchanged ones that are not sent again.
    """

    @property
    def bytes(self) -> int:
        return sum(pages.bytes for pages in (*self.pages, *self.code))

    def runs_message(self) -> ControlMessage:
        return ControlMessage(BatchKind.RUNS, [*self.runs], [pack_runs(runs) for runs in self.runs.values()])


class PreCopyBaseline:
    """Finds the pages that a migrating tree has changed since the pre-copy, by comparing its processes with
    the shadows from which the pre-copy was read. Methods raise ShadowDiedError if a shadow that they need is
    gone.

    :param shadows: maps each process's pid in the job's pid namespace to its shadow's pid in ours.
    """

    def __init__(self, shadows: Mapping[int, int]) -> None:
        self._shadows = shadows
        self._zeros: dict[int, list[UInt64Array]] = defaultdict(list)
        """By pid, the addresses of the pages that the pre-copy has left out because they hold only zeros.
        Each list is handed to a `PageSet`, which fills it while its pages are sent.
        """
        self._pagemaps: dict[int, Pagemap] = {}
        """The open /proc/PID/pagemap of each shadow, by the pid of the job's process that it copies. They are
        kept open so that we never read another process that has reused a dead shadow's pid.
        """

    def close(self) -> None:
        while self._pagemaps:
            _, pagemap = self._pagemaps.popitem()
            pagemap.close()

    def pre_copy_round(self, parents: Mapping[int, int]) -> CopyRound:
        """Return all pages of the shadows, which the pre-copy sends.

        :param parents: the parent of each process, parents first.
        """
        copy_round = CopyRound()
        layouts = {}
        runs = {}
        for ns_pid in (pid for pid in parents if pid in self._shadows):
            with _needing_shadow(ns_pid):
                pagemap = self._pagemaps[ns_pid] = Pagemap(self._shadows[ns_pid])
                layouts[ns_pid] = AddressSpace.read(self._shadows[ns_pid])
                runs[ns_pid] = layouts[ns_pid].private_pages(pagemap, hugetlb=False)
        task_pages = read_frames(runs, self._frames)
        for ns_pid, layout in layouts.items():
            shadow = self._shadows[ns_pid]
            parent = parents[ns_pid]
            addresses = addresses_of(runs[ns_pid])
            if parent in task_pages:
                same, _ = shared_pages(task_pages[ns_pid], task_pages[parent])
                inherited = _record_share(copy_round, ns_pid, parent, addresses, same)
                addresses = addresses[~inherited]
            # Pages of zeros can be left out only in anonymous memory. Elsewhere the file would show instead.
            anonymous = within(addresses, layout.anonymous)
            copy_round.pages.append(PageSet(shadow, ns_pid, addresses[anonymous], zeros=self._zeros[ns_pid]))
            copy_round.pages.append(PageSet(shadow, ns_pid, addresses[~anonymous]))
        return copy_round

    def covers(self, tree: Tree) -> bool:
        """Return whether every process of the tree was part of the pre-copy."""
        return all(member.ns_pid in self._pagemaps for member in tree.living)

    def add_changes(
        self, copy_round: CopyRound, tree: Tree, member: TreeProcess, layout: AddressSpace
    ) -> None:
        """Add to `copy_round` the pages of one process that the migration's target lacks: those new or
        changed since the pre-copy.

        :raises ProcessGoneError: the process has exited.
        """
        pid = member.pid
        ns_pid = member.ns_pid
        with Pagemap(pid) as pagemap:
            runs = copy_round.runs[ns_pid] = layout.private_pages(pagemap)
            addresses = addresses_of(runs)
            frames = pagemap.shared_frames(addresses)
        # A write may take a page of hugetlbfs away from the shadow, so none was pre-copied. An impossible
        # frame number makes them all count as changed.
        huge = [(start, end - start) for (start, end), text in layout.flags.items() if "ht" in text]
        if huge:
            frames[within(addresses, huge)] = _IMPOSSIBLE_FRAME
        if ns_pid in self._pagemaps:
            changed = ~self._unchanged(ns_pid, addresses, frames)
        else:  # forked since the pre-copy, such as a data loader's worker in a new epoch
            ancestor = self._pre_copied_ancestor(tree, pid)
            changed = np.ones(len(addresses), bool)
            if ancestor:
                same = self._unchanged(ancestor, addresses, frames)
                changed = ~_record_share(copy_round, ns_pid, ancestor, addresses, same)

        # Group the changed pages by how they are read: code after the dump, and unshared pages by a faster
        # call.
        addresses = addresses[changed]
        exclusive = frames[changed] == _UNSHARED_FRAME
        code = within(addresses, layout.executable)
        copy_round.code.append(PageSet(pid, ns_pid, addresses[code]))
        copy_round.pages.append(PageSet(pid, ns_pid, addresses[~code & exclusive], exclusive=True))
        copy_round.pages.append(PageSet(pid, ns_pid, addresses[~code & ~exclusive]))

    def _pre_copied_ancestor(self, tree: Tree, pid: int) -> int:
        """Return the `ns_pid` of a process's nearest ancestor that was pre-copied; 0 if none was."""
        pre_copied = {member.pid: member.ns_pid for member in tree.living if member.ns_pid in self._pagemaps}
        return next((pre_copied[above] for above in procfs.ancestors(pid) if above in pre_copied), 0)

    def shares_message(self, copy_round: CopyRound, kind: BatchKind) -> ControlMessage:
        """Return the message that tells a migration's target which pages each process shares with an ancestor
        after a fork. The target takes those from the ancestor's pre-copied memory.

        Call it only after the pre-copy's pages are sent. Sending reveals which pages hold only zeros; those
        are never sent, so the message must leave them out. This also records them as the process's own
        zeros, because its children may share them in turn.
        """
        parts = []
        for ns_pid, ancestor, addresses in copy_round.shares:
            # The empty slice is there because np.concatenate needs at least one array.
            ancestor_zeros = np.sort(np.concatenate([addresses[:0], *self._zeros[ancestor]]))
            zero = within(addresses, runs_of(ancestor_zeros))
            self._zeros[ns_pid].append(addresses[zero])
            parts.append(pack_runs(runs_of(addresses[~zero])))
        return ControlMessage(kind, [(ns_pid, ancestor) for ns_pid, ancestor, _ in copy_round.shares], parts)

    def _frames(self, ns_pid: int, runs: Runs) -> UInt64Array:
        with _needing_shadow(ns_pid):
            return self._pagemaps[ns_pid].frames(runs)

    def _unchanged(self, ns_pid: int, addresses: UInt64Array, frames: UInt64Array) -> npt.NDArray[np.bool_]:
        """Return a mask of a process's pages that are unchanged since the pre-copy: they are still in the
        same physical page frames as its shadow's.

        To keep the pause short, frames are read only once. A page that the kernel is just moving therefore
        counts as changed, and is sent again.
        """
        with _needing_shadow(ns_pid):
            shadow_frames = self._pagemaps[ns_pid].shared_frames(addresses)
        same: npt.NDArray[np.bool_] = (frames == shadow_frames) & (frames != _UNSHARED_FRAME)
        return same


@contextmanager
def _needing_shadow(ns_pid: int) -> Iterator[None]:
    try:
        yield
    except ProcessGoneError as error:
        raise ShadowDiedError(pid=ns_pid) from error


def _record_share(
    copy_round: CopyRound, ns_pid: int, ancestor: int, addresses: UInt64Array, same: npt.NDArray[np.bool_]
) -> npt.NDArray[np.bool_]:
    """Record that the target can give a process the pages marked in `same` from its ancestor's pre-copy, so
    that they need not be sent; nothing is recorded if they are few. Return the mask of those recorded.
    """
    if np.count_nonzero(same) < MIN_SHARED_PAGES:
        return np.zeros_like(same)
    copy_round.shares.append((ns_pid, ancestor, addresses[same]))
    return same


def estimate_dirty_bytes(tree: Tree, window: timedelta) -> int:
    """Estimate how many bytes of a running tree change within `window`, from the content of random pages.
    Pages that are rewritten with the same bytes go unnoticed.
    """
    samples = []
    for member in tree.living:
        with suppress(ProcessGoneError, OSError), Pagemap(member.pid) as pagemap:
            pages = addresses_of(AddressSpace.read(member.pid).private_pages(pagemap))
            sampled = pages[random.sample(range(len(pages)), min(len(pages), _SAMPLES))].tolist()
            if sampled:
                weight = len(pages) / len(sampled)
                samples.append((member.pid, weight, sampled, list(_hashes(member.pid, sampled))))
    time.sleep(window.total_seconds())
    changed = 0.0
    for pid, weight, sampled, hashes in samples:
        with suppress(OSError):
            changed += weight * sum(
                old != new for old, new in zip(hashes, _hashes(pid, sampled), strict=True)
            )
    return round(changed) * PAGE_SIZE


def _hashes(pid: int, addresses: Sequence[int]) -> Iterator[int | None]:
    page = memoryview(bytearray(PAGE_SIZE))
    with closing(ProcessMemory(pid)) as memory:
        for address in addresses:
            try:
                memory.read_into(address, page)
                yield hash(bytes(page))
            except OSError:  # unmapped meanwhile
                yield None
