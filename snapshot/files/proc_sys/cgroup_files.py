"""Describes each cgroup file that a job has open by its position relative to the job's cgroup, such as
"`memory.max` of the parent". A restore into another cgroup can then find the corresponding file.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.cgroups import Hierarchy

TOP = -1
"""The value of :attr:`CgroupFile.up` (levels above the job's cgroup) that means the root of the hierarchy,
however deep the job's cgroup is.
"""

_NAME_IN_OTHER_VERSION = {
    "memory.current": "memory.usage_in_bytes",
    "memory.peak": "memory.max_usage_in_bytes",
    "cpuset.cpus.effective": "cpuset.effective_cpus",
    "cpuset.mems.effective": "cpuset.effective_mems",
    "cgroup.threads": "tasks",
}
_NAME_IN_OTHER_VERSION |= {old: new for new, old in _NAME_IN_OTHER_VERSION.items()}
_NAME_IN_OTHER_VERSION |= {
    name: name for name in ("", "cgroup.procs", "pids.max", "pids.current", "cpuset.cpus")
}
"""Files with the same format and meaning in both versions; the empty name is the folder."""

_V1_UNLIMITED = (1 << 63) - procfs.PAGE_SIZE
_DEFAULT_PERIOD_US = "100000"

ReadText = Callable[[Path], str | None]
"""A callback that returns a file's text, or None if there is no such file."""


@dataclass(frozen=True, slots=True)
class CgroupFile:
    """The position of a cgroup file relative to the job's own group."""

    version: int
    controller: str
    up: int
    """How many levels above the job's cgroup the file's cgroup is: 0 for the job's own, 1 for its parent, and
    so on; :data:`TOP` for the root of the hierarchy.
    """
    name: str
    """The file's path relative to the folder of its cgroup, such as `memory.max`; empty for that folder
    itself.
    """


@dataclass(frozen=True, slots=True)
class CgroupView:
    """The cgroups of some processes, with the mounts through which they see them."""

    mounted: tuple[Hierarchy, ...] = ()
    memberships: tuple[str, ...] = ()
    """The contents of /proc/PID/cgroup of each process."""

    def folders(self, controller: str, version: int) -> list[Path]:
        """Return the folders in the cgroup file system of one process's cgroup and of its ancestors, for one
        controller and cgroup version. The process is the first of those that this view was made for.
        """
        mounted = [hierarchy for hierarchy in self.mounted if hierarchy.version == version]
        return cgroups.group_folders(controller, mounted, "".join(self.memberships[:1]))

    def locate(self, path: str) -> CgroupFile | None:
        """Return the position of the cgroup file at `path` relative to the job's cgroup; None if it is in an
        unrelated cgroup, or is no cgroup file.
        """
        # Prefer the cgroup that is closest to the file, and then the one that is closest to the job.
        return min(
            self._matches(Path(path)),
            key=lambda file: (file.name.count("/"), file.up == TOP, file.up),
            default=None,
        )

    def _matches(self, path: Path) -> Iterator[CgroupFile]:
        for hierarchy in self.mounted:
            if not path.is_relative_to(hierarchy.mount):
                continue
            for membership in self.memberships:
                controller = _controller_of(path, hierarchy, membership)
                # The job's cgroup comes first, and the root of the hierarchy last.
                folders = cgroups.group_folders(controller, [hierarchy], membership)
                for up, folder in enumerate(folders):
                    is_in_group = folder in (path, path.parent)
                    # Subgroups of the job's cgroup are the job's too. Those of the root are other jobs'.
                    is_in_subgroup = up == 0 and len(folders) > 1 and folder in path.parents
                    if is_in_group or is_in_subgroup:
                        name = "" if folder == path else str(path.relative_to(folder))
                        level = TOP if up and folder == folders[-1] else up
                        yield CgroupFile(hierarchy.version, controller, level, name)


def _controller_of(path: Path, hierarchy: Hierarchy, membership: str) -> str:
    """Return the controller of a cgroup file: usually its name's prefix, as in `memory.max`. A file such as
    `tasks` gets the first controller of its hierarchy.

    :param membership: the text of /proc/PID/cgroup, whose lines are ID:CONTROLLERS:PATH.
    """
    prefix = path.name.partition(".")[0]
    controllers = []
    for line in membership.splitlines():
        names = line.split(":")[1].split(",")
        controllers += [name for name in names if name in hierarchy.controllers]
    return controllers[0] if controllers and prefix not in controllers else prefix


def of_processes(pids: Iterable[int]) -> CgroupView:
    """Read the cgroups of these processes, and the first one's mounts. Processes that have exited are left
    out.
    """
    mounted: list[Hierarchy] = []
    memberships = []
    with cgroups.node_cgroup_view():  # the kernel writes both files for the reader's cgroup namespace
        for pid in pids:
            with suppress(OSError):
                proc_folder = procfs.PROC / str(pid)
                mounted = mounted or cgroups.hierarchies(
                    os.fsdecode((proc_folder / "mountinfo").read_bytes())
                )
                memberships.append(os.fsdecode((proc_folder / "cgroup").read_bytes()))
    return CgroupView(tuple(mounted), tuple(dict.fromkeys(memberships)))


def candidates(file: CgroupFile, groups: CgroupView) -> Iterator[Path]:
    """Yield the paths at which the restored job's cgroups (`groups`) may have the counterpart of a cgroup
    file that the job had open, the best first.
    """
    folders = _from_level(file, groups.folders(file.controller, file.version))
    # Version 2 has a controller's files only where it is enabled. The next group above then sets the limit.
    if file.name not in _LIMITS:
        folders = folders[:1]
    yield from (folder / file.name for folder in folders)

    if file.name in _NAME_IN_OTHER_VERSION:
        other_version = 3 - file.version  # 1 for 2, and 2 for 1
        has_controller = "." in file.name and file.controller != "cgroup"
        controller = file.controller if has_controller else "memory"
        for folder in _from_level(file, groups.folders(controller, other_version))[:1]:
            yield folder / _NAME_IN_OTHER_VERSION[file.name]


def limit_text(file: CgroupFile, groups: CgroupView, read: ReadText) -> str | None:
    """Return the text that a CPU or memory limit file, such as `cpu.max`, would have in the restored job's
    cgroups (`groups`), which lack that file; None for other files.
    """
    format_limit = _LIMITS.get(file.name)
    if format_limit is None:
        return None

    def words(version: int, name: str) -> list[str]:
        """Return the words of the nearest file of this name, going up the cgroups."""
        controller = name.partition(".")[0]
        for folder in _from_level(file, groups.folders(controller, version)):
            text = read(folder / name)
            if text:
                return text.split()
        return []

    cpu = words(2, "cpu.max") or words(1, "cpu.cfs_quota_us") + words(1, "cpu.cfs_period_us")
    quota, period = cpu if len(cpu) == 2 else ("max", _DEFAULT_PERIOD_US)
    memory_words = words(2, "memory.max") + words(1, "memory.limit_in_bytes")
    memory = memory_words[0] if memory_words else "max"

    unlimited = ("max", "-1", str(_V1_UNLIMITED))
    cpu_limit = None if quota in unlimited else quota
    memory_limit = None if memory in unlimited else memory
    return format_limit(cpu_limit, period, memory_limit) + "\n"


_LIMITS: dict[str, Callable[[str | None, str, str | None], str]] = {
    "cpu.max": lambda quota, period, _: f"{quota or 'max'} {period}",
    "cpu.cfs_quota_us": lambda quota, *_: quota or "-1",
    "cpu.cfs_period_us": lambda _quota, period, _: period,
    "memory.max": lambda _quota, _period, memory: memory or "max",
    "memory.limit_in_bytes": lambda _quota, _period, memory: memory or str(_V1_UNLIMITED),
}
"""For each limit file, its text given the CPU quota, CPU period and memory limit. None means unlimited."""


def _from_level(file: CgroupFile, folders: list[Path]) -> list[Path]:
    """Of a cgroup's folder and its ancestors, return those from the file's level up; at least the root."""
    if file.up == TOP:
        return folders[-1:]
    return folders[file.up :] or folders[-1:]
