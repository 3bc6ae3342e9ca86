"""Decides how much of a job's memory must be stored during the pause, in cgroups where the shadows could
otherwise harm the running job.

A shadow costs memory for each page that the running job overwrites. It unmaps the pages that are stored,
so its worst cost falls as the take goes on. Two limits can keep the job stopped meanwhile:

- Memory, of a cgroup or of the machine. The job stays stopped until the pages that are not yet stored fit
  into the limit's :func:`room`, unless it is expected to rewrite so few that they fit anyway. With
  memory.oom.group we rely on no expectation: at that limit the kernel kills the whole job, and we can't be
  sure to kill the shadows first. Pages that forked processes share are freed only with their last shadow,
  which can make the pause longer than predicted.
- Tasks, in cgroup v2. A shadow must stay in the job's memory cgroup, and so counts in its pids.max too. If
  the shadows don't fit beside the most tasks that the job has had (pids.peak), its next fork could fail. So
  it stays stopped until all pages are stored. Shadows always count in RLIMIT_NPROC, which is not checked.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup, PidsGroup
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.memory.shadows.memory_watch import margin, reserve
from cw_snapshot.snapshot.preflight.job import headroom
from cw_snapshot.snapshot.preflight.prediction import rewrites
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.preflight.prediction.tree_size import HUGE_BYTES

_MIB = 1 << 20
_LEAST_GROWTH = 1.1
"""Less than this factor may be an error of the sampled size."""
GROWN = Finding(
    "memory-limit",
    Severity.WARNING,
    "the pause is longer than predicted: the job's memory has grown, so the job stays paused until a copy "
    "of the pages that are not yet stored fits into its memory limit",
    fix="`take --plan` says by how much to raise the memory limit for a short pause",
)


@dataclass(frozen=True, slots=True)
class MemoryDemand:
    """The memory that a take needs in one memory cgroup, in bytes."""

    rewritable: int
    """The bytes of the job's private memory that it may overwrite while the shadows live, which those then
    cost. The host copy of GPU memory that a take makes is not included.
    """
    coming: int
    """The bytes that the take will still add to the cgroup's present usage: the shadows' kernel memory, and
    the host's copy of GPU memory.
    """
    ours: int
    """The bytes of cw-snapshot's own buffers and copies, if it runs inside the job's memory cgroup."""


def room(group: MemoryGroup, ours: int) -> int:
    """Return the bytes that shadows may cost in a memory cgroup: what is free below its limit, less
    cw-snapshot's own buffers (`ours`) and two safety margins. One is the margin at which we kill the shadows
    to protect the job; the other is for a job that grows meanwhile.
    """
    return group.headroom - ours - margin(group) - max(reserve(group), margin(group) // 2)


def excess(group: MemoryGroup, demand: MemoryDemand) -> int:
    """Return how many bytes of the job's memory have to be stored during the pause, so that the rest of the
    shadows fits into the cgroup's limit whatever the job then rewrites.
    """
    stopped = replace(group, usage=group.usage + demand.coming)
    return max(0, demand.rewritable - room(stopped, demand.ours))


def limit_to_add(group: MemoryGroup, demand: MemoryDemand) -> int:
    """Return by how many bytes a cgroup's memory limit must rise for the shadows to fit, so that no pages
    have to be stored during the pause. The safety margins grow with the limit.
    """
    increase = 0
    while True:
        shortfall = excess(replace(group, limit=group.limit + increase), demand)
        if not shortfall:
            return increase
        increase += shortfall + -shortfall % _MIB  # rounded up to whole MiB


def tasks_to_add(group: PidsGroup, processes: int) -> int:
    """Return by how much a cgroup's pids.max must rise so that the shadows of this many processes can be
    forked, and can exist beside the most tasks that the job has ever had. It is 0 if the limit is high
    enough, or shadows don't stay in that cgroup.
    """
    needed = max(group.tasks + headroom.CLONES * processes, group.peak + processes)
    return max(0, needed - group.limit) if group.keeps_shadows else 0


def _task_limits(pids: Sequence[int]) -> list[PidsGroup]:
    """Return the task limit and task counts of each pids cgroup that contains these processes. The peak count
    is set to 0 for cgroups above the job's own and its pod's: there it includes other jobs, and never falls.
    """
    # The folders come innermost first: the job's cgroup, its pod's, and then those shared with other jobs.
    shared = set(map(str, cgroups.folders(pids[:1], "pids")[2:]))
    return [replace(group, peak=0) if group.place in shared else group for group in cgroups.pids_of(pids)]


class ShadowBudget:
    """Decides, in one take of one tree, how many pages must be stored before the job may resume, so that the
    shadows can't make it exceed its cgroup limits. Create it before the pause.

    :param facts: the tree's measured sizes, including its GPU memory.
    :param buffers: the most bytes of memory that this process uses for buffers while it stores pages.
    """

    def __init__(self, tree: Tree, facts: TreeSize, buffers: int) -> None:
        # GPU memory is copied either into the job's processes, or into in-memory files of ours (arenas).
        # Those count in our cgroups and not in the shadows, so their bytes are kept apart from the job's.
        self._arena_bytes = facts.gpu_bytes if facts.arena_gpus else 0
        pids = [member.pid for member in tree.living]
        self._size = replace(facts, gpu_bytes=facts.gpu_bytes - self._arena_bytes)
        self._overhead = headroom.overhead(facts)
        self._folders = cgroups.folders(pids, "memory")
        self._tree = tree
        groups = cgroups.memory_groups(self._folders)
        self._oom_groups_at_start = [group for group in groups if group.kills_all]
        # The cgroups that this process is in, and the bytes that it needs there.
        self._our_places = {group.place for group in cgroups.memory_of([os.getpid()])}
        to_store = facts.private_bytes + facts.gpu_bytes + facts.shared_bytes + facts.carried_bytes
        self._our_bytes = min(buffers, 2 * to_store) + self._overhead.images + facts.carried_bytes
        self._crowded_pids_groups = [
            group for group in _task_limits(pids) if tasks_to_add(group, facts.processes)
        ]
        self._tight_groups = list(filter(self._is_tight, groups))
        self._gpu_copy = 0
        """The bytes of the shadows that are the host's copy of GPU memory. Set by :meth:`fits_whole`."""

    @cached_property
    def _expected_rewrites(self) -> int:
        return rewrites.expected_bytes(self._tree, self._overhead.rewritable)

    def _is_tight(self, group: MemoryGroup) -> bool:
        """Return whether a limit could matter. No time of the pause is spent on reading the others."""
        demand = self._demand(group)
        return group.kills_all or bool(excess(group, replace(demand, rewritable=2 * demand.rewritable)))

    def _expected_demand(self, group: MemoryGroup) -> MemoryDemand:
        """As :meth:`_demand`, but the job rewrites only what it is expected to, if all would not fit."""
        demand = self._demand(group)
        if group.kills_all or not excess(group, demand):
            return demand
        expected = replace(demand, rewritable=self._expected_rewrites)
        return demand if excess(group, expected) else expected

    def _own_bytes_in(self, group: MemoryGroup) -> int:
        return self._our_bytes if group.place in self._our_places else 0

    def _demand(self, group: MemoryGroup) -> MemoryDemand:
        gpu_copy = self._size.gpu_bytes + (self._arena_bytes if group.place in self._our_places else 0)
        return MemoryDemand(
            self._overhead.rewritable, self._overhead.clone + gpu_copy, self._own_bytes_in(group)
        )

    # -- before the pause ---------------------------------------------------------------

    @property
    def read_in_pause_bytes(self) -> int:
        """The predicted bytes of the job's memory that must be stored during the pause, because its cgroup
        limits leave no room to keep them in shadows while it runs.
        """
        everything = self._size.private_bytes + self._size.gpu_bytes
        largest_excess = max(
            (excess(group, self._expected_demand(group)) for group in self._tight_groups), default=0
        )
        return everything if self._crowded_pids_groups else min(largest_excess, everything)

    @property
    def spare_bytes(self) -> int:
        """The bytes that our buffers may use beyond `buffers` without costing the shadows anything: half of
        what our cgroups and the machine have left if the job rewrites all of its memory.
        """
        job_places = {group.place for group in cgroups.memory_groups(self._folders)}
        demand_without_job = MemoryDemand(rewritable=0, coming=self._arena_bytes, ours=self._our_bytes)
        spare_by_group = []
        for group in cgroups.memory_of([os.getpid()]):
            demand = self._demand(group) if group.place in job_places else demand_without_job
            spare_by_group.append(room(group, demand.ours) - demand.coming - demand.rewritable)
        return max(0, min(spare_by_group)) // 2

    def findings(self, *, goes_on: bool) -> Iterator[Finding]:
        """Yield a warning for each cgroup limit on memory or tasks that lengthens the pause because the
        shadows don't fit. Yield a refusal if the take itself could exceed a memory limit and get the job
        killed.
        """
        for group in self._tight_groups:
            needed = self._own_bytes_in(group) + headroom.CLONE_BYTES * self._size.processes
            if group.kills_all and group.headroom < needed:
                yield Finding(
                    "oom-group",
                    Severity.REFUSAL,
                    "the take itself does not fit into the job's memory limit, and memory.oom.group would "
                    "have the kernel kill the whole job",
                    f"{group}; the take needs {-(-needed // _MIB)} MiB there",
                    "raise the limit; a take from outside of that control group, or with a lower "
                    "`--limit-memory`, needs less memory",
                )
                continue
            increase = limit_to_add(group, self._expected_demand(group)) if goes_on else 0
            if increase:
                why = (
                    "With memory.oom.group, running out of memory would kill the whole job"
                    if group.kills_all
                    else "The job rewrites much of its memory"
                )
                yield Finding(
                    "oom-group" if group.kills_all else "memory-limit",
                    Severity.WARNING,
                    "the pause is longer: the job stays paused until a copy of the pages that are not yet "
                    f"stored fits into its memory limit. {why}",
                    f"{group}; private memory {self._overhead.rewritable // _MIB} MiB",
                    f"for a short pause, raise that limit by at least {increase // _MIB} MiB",
                )

        if not goes_on:
            return
        for crowded in self._crowded_pids_groups:
            yield Finding(
                "pids-max",
                Severity.WARNING,
                "the pause is longer: the job stays paused until all pages are stored. The take's forks of "
                "the job (shadows) count in pids.max, so a running job might fail to start a thread or a "
                "process",
                f"{crowded}, at most {max(crowded.peak, crowded.tasks)} so far",
                "for a short pause, raise pids.max by at least "
                f"{tasks_to_add(crowded, self._size.processes)}",
            )

    def migration_findings(self) -> Iterator[Finding]:
        """Yield a refusal for each memory limit that is too low for a migration, whose shadows live while the
        job runs.
        """
        for group in self._oom_groups_at_start:
            increase = limit_to_add(group, self._demand(group))
            if increase:
                yield Finding(
                    "oom-group",
                    Severity.REFUSAL,
                    "memory.oom.group is set: if memory ran out, the kernel would kill the job together with "
                    "its shadows",
                    f"{group}; private memory {self._overhead.rewritable // _MIB} MiB",
                    f"raise that limit by at least {increase // _MIB} MiB, "
                    "or use `take --stop` and `restore`",
                )

    # -- in the pause -------------------------------------------------------------------

    def fits_whole(self, stopped: Tree) -> bool:
        """Return whether the job's cgroup limits leave room for the complete shadows, so that it may resume
        before any page is stored. Call it in the pause, once the shadows exist.

        It also measures the host's copy of GPU memory, for later calls of :meth:`fits`.
        """
        if not self._tight_groups:
            return not self._crowded_pids_groups
        measured_bytes = self._size.small_pages * procfs.PAGE_SIZE + self._size.huge_pages * HUGE_BYTES
        present_bytes = 0
        for member in stopped.living:
            with suppress(procfs.ProcessGoneError):
                present_bytes += procfs.status_bytes(procfs.status(member.pid), "RssAnon", "VmSwap")
        # `private_bytes` was measured before the pause, and counts a page that forked processes share once.
        # What the processes have gained since then is added in full. It includes the copy of GPU memory.
        growth = present_bytes - measured_bytes
        self._gpu_copy = min(max(0, growth), self._size.gpu_bytes)
        return self.fits(self._size.private_bytes + max(0, growth))

    def fits(self, held: int) -> bool:
        """Return whether the job may resume, without risk of exceeding its cgroup limits, while the shadows
        still hold `held` bytes that are not stored yet. The host copy of GPU memory is not counted: the
        cgroup's usage includes it already, and the job frees it before it computes again.
        """
        if self._crowded_pids_groups:
            return False
        at_start = {group.place: group for group in self._tight_groups}
        for group in cgroups.memory_groups(self._folders):
            if group.place not in at_start:
                continue
            cost = held - self._gpu_copy
            demand = self._expected_demand(at_start[group.place])
            rewrites_little = demand.rewritable < self._overhead.rewritable
            if (min(cost, demand.rewritable) if rewrites_little else cost) > room(group, demand.ours):
                return False
        return True

    # -- after the pause ----------------------------------------------------------------

    def note_shadow_cost(self, nbytes: int | None) -> None:
        """Tell the tree's next takes what its shadows have cost while it ran; None if they did not fit."""
        if self._tight_groups:
            rewritten = self._overhead.rewritable if nbytes is None else max(0, nbytes - self._gpu_copy)
            rewrites.remember(self._tree, rewritten)

    def restore_findings(self, page_bytes: int) -> Iterator[Finding]:
        """Yield a finding if the restored job would exceed the memory limit that it has now.

        criu shares pages only between a process and its parent. So each worker gets a copy of its own of what
        the workers still share, and their parent has since overwritten.

        :param page_bytes: the size of the stored pages that are not all zeros.
        """
        needed = page_bytes - self._arena_bytes + self._size.shared_bytes
        # A job that does not grow fits as it does now, even if swap or hugetlb put it beyond its limit.
        present_bytes = self._size.private_bytes + self._size.carried_bytes + self._size.gpu_bytes
        grows = page_bytes - self._arena_bytes > _LEAST_GROWTH * present_bytes
        groups = cgroups.memory_groups(self._folders) if grows else []
        for group in groups:
            if needed > group.limit + cgroups.swap_left(self._folders):
                yield Finding(
                    NOT_RESTORABLE,
                    Severity.WARNING,
                    "a restore under the job's memory limit would run out of memory: its forked processes "
                    "would no longer share the pages that their parent has overwritten",
                    f"{group}; the restored job needs {needed // _MIB} MiB",
                    "raise the limit, or start the workers with `spawn` or `forkserver`",
                )
                return
