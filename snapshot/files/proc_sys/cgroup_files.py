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
        return min(
            self._matches(Path(path)), key=lambda f: (f.name.count("/"), f.up == TOP, f.up), default=None
        )

    def _matches(self, path: Path) -> Iterator[CgroupFile]:
        prefix = path.name.partition(".")[0]
        for hierarchy in (h for h in self.mounted if path.is_relative_to(h.mount)):
            for membership in self.memberships:
                named = [name for line in membership.splitlines() for name in line.split(":")[1].split(",")]
                controllers = [name for name in named if name in hierarchy.controllers]
                controller = controllers[0] if controllers and prefix not in controllers else prefix
                folders = cgroups.group_folders(controller, [hierarchy], membership)
                for up, folder in enumerate(folders):
                    # Below the top, only its own files are the job's: the rest are other jobs'.
                    if folder in (path, path.parent) or (not up and folders[1:] and folder in path.parents):
                        name = "" if folder == path else str(path.relative_to(folder))
                        level = TOP if up and folder == folders[-1] else up
                        yield CgroupFile(hierarchy.version, controller, level, name)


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
    yield from (folder / file.name for folder in folders[: None if file.name in _LIMITS else 1])
    if file.name in _NAME_IN_OTHER_VERSION:
        controller = file.controller if "." in file.name and file.controller != "cgroup" else "memory"
        for folder in _from_level(file, groups.folders(controller, 3 - file.version))[:1]:
            yield folder / _NAME_IN_OTHER_VERSION[file.name]


def limit_text(file: CgroupFile, groups: CgroupView, read: ReadText) -> str | None:
    """Return the text that a CPU or memory limit file, such as `cpu.max`, would have in the restored job's
    cgroups (`groups`), which lack that file; None for other files.
    """
    format_limit = _LIMITS.get(file.name)
    if format_limit is None:
        return None

    def words(version: int, name: str) -> list[str]:
        folders = _from_level(file, groups.folders(name.partition(".")[0], version))
        return next(filter(None, (read(folder / name) for folder in folders)), "").split()

    cpu = words(2, "cpu.max") or words(1, "cpu.cfs_quota_us") + words(1, "cpu.cfs_period_us")
    quota, period = cpu if len(cpu) == 2 else ("max", _DEFAULT_PERIOD_US)
    memory = [*words(2, "memory.max"), *words(1, "memory.limit_in_bytes"), "max"][0]
    unlimited = ("max", "-1", str(_V1_UNLIMITED))
    return (
        format_limit(None if quota in unlimited else quota, period, None if memory in unlimited else memory)
        + "\n"
    )


_LIMITS: dict[str, Callable[[str | None, str, str | None], str]] = {
    "cpu.max": lambda quota, period, _: f"{quota or 'max'} {period}",
    "cpu.cfs_quota_us": lambda quota, *_: quota or "-1",
    "cpu.cfs_period_us": lambda _quota, period, _: period,
    "memory.max": lambda _quota, _period, memory: memory or "max",
    "memory.limit_in_bytes": lambda _quota, _period, memory: memory or str(_V1_UNLIMITED),
}


def _from_level(file: CgroupFile, folders: list[Path]) -> list[Path]:
    return folders[-1:] if file.up == TOP else folders[file.up :] or folders[-1:]
