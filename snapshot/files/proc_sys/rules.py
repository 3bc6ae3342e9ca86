"""Decides how each file of /proc or /sys is restored. No I/O: a :class:`KernelView` answers the questions.

There are two questions, in this order:

1. Which file of this node corresponds to the job's, and may the job's owner open it (:func:`decide`)?
2. Who opens it (:func:`_decide_opener`)? criu does so as root, and some of these files keep their opener's
   rights. The restored process must open those itself.

`held` is the file as the job held it at the snapshot (:class:`.open_files.KernelFile`). It is `pinned` if
more than a plain descriptor refers to it, such as a mapping, so that only criu can open it. It is `denied` if
its process may not open it again. It has a `group` if it is a file of the job's cgroup or of an ancestor.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Protocol

from cw_snapshot.snapshot.files.proc_sys import cgroup_files
from cw_snapshot.snapshot.files.proc_sys.cgroup_files import CgroupView
from cw_snapshot.snapshot.files.proc_sys.open_files import TASK_PATH, KernelFile, KernelFileKind

UNPRIVILEGED_TASK_FILE = re.compile(r"stat|statm|status|schedstat|cgroup|mountinfo|mounts|limits|comm|net/.*")
_UNPRIVILEGED_FILE = re.compile(
    r"/sys/(?!kernel/(debug|tracing|security)/|.*/config$).*"
    r"|/proc/(meminfo|cpuinfo|stat|loadavg|uptime|vmstat|diskstats|pressure/\w+)"
)
"""Matches the node-wide files of /proc and /sys that read the same whoever opened them, so that criu may open
them as root for any job. With other files, the job would gain root's rights through the descriptor.
"""
_CLASS_DEVICE = re.compile(r"/sys/devices/.*?/(net|infiniband|block|nvme|hwmon|drm)/([^/]+)(/.*|)")
"""Matches the devices that programs know by their name in /sys/class. Their path below /sys/devices differs
between nodes.
"""
_NOT_DUMPABLE = (
    "the process that the file describes has stopped being dumpable, so the job could not open the file again"
)


class KernelFileAction(Enum):
    OPEN = auto()
    """criu opens the file for the job, as root."""
    REOPEN = auto()
    """The restored process is made to open the file itself, with its own rights, before it resumes."""
    CONSTANT = auto()
    """The job had a cgroup limit file such as `cpu.max` open, which this node lacks. It gets a substitute
    file whose fixed text states the limit that applies here.
    """
    END = auto()
    """The file belonged to a task that has exited or is outside the job; it is restored as a /proc file of an
    exited process.
    """
    CONSENT = auto()
    """The job's owner could not open this file of /proc or /sys, so the restore is refused unless root passes
    `--trust`.
    """
    REFUSE = auto()


@dataclass(frozen=True, slots=True)
class KernelFileDecision:
    """What a restore does (`act`) about a file that the job holds, and the file's `path` on this node."""

    held: KernelFile
    act: KernelFileAction
    path: str = ""
    text: str = ""
    """The contents of the substitute that the job gets for a missing cgroup file (CONSTANT), or why the file
    needs `--trust` (CONSENT) or is refused (REFUSE).
    """


class KernelView(Protocol):
    """Answers questions about /proc and /sys as the restored job will see them."""

    @property
    def groups(self) -> CgroupView: ...

    @property
    def privileged(self) -> bool:
        """Whether the job's owner is root on the node, outside any container, so that criu may open any file
        of /proc or /sys for the job.
        """

    def why_missing(self, path: str) -> str:
        """Return why a path can't be found, or "" if it exists."""

    def why_denied(self, path: str, *, writes: bool) -> str:
        """Return why the job's owner may not open a path, or "" if they may."""

    def read(self, path: Path) -> str | None: ...

    def device(self, kind: str, name: str) -> str:
        """Return the target of the link /sys/class/KIND/NAME, or ""."""


def decide(held: KernelFile, node: KernelView, *, trust: bool = False) -> KernelFileDecision:
    """Decide how to restore one file of /proc or /sys that the job had open.

    :param trust: root has passed `restore --trust`: criu may open the file even if the job's owner may not,
        provided that its path is the same as at the snapshot.
    """
    # With ".." in it, a path could match the patterns above and lead anywhere.
    if os.path.normpath(held.path) != held.path:
        return KernelFileDecision(held, KernelFileAction.REFUSE, text="the file's path is not normalized")
    if held.kind is KernelFileKind.ENDED:
        return KernelFileDecision(held, KernelFileAction.END)
    task_match = TASK_PATH.fullmatch(held.path)
    if task_match:
        return _decide_task_file(held, task_match[3] or "", node, trust=trust)

    candidates = _candidate_paths(held, node)
    path = next((candidate for candidate in candidates if not node.why_missing(candidate)), "")
    if not path:
        return _decide_missing(held, node, candidates)
    # `--trust` covers only the path that the job had, not a counterpart that we have chosen.
    is_trusted = trust and path == held.path
    why = node.why_denied(path, writes=held.writes)
    if why and not is_trusted:
        return _decide_denied(held, path, why, node)
    return _decide_opener(held, path, None, as_root=node.privileged or is_trusted)


def _decide_task_file(held: KernelFile, name: str, node: KernelView, *, trust: bool) -> KernelFileDecision:
    """Decide about the file `name` below /proc/PID or /proc/PID/task/TID."""
    # The job's tasks don't exist yet, so their files can't be looked up. Those below net/ can, since they are
    # the same for all tasks of a network namespace.
    if name.startswith("net/"):
        our_path = f"/proc/thread-self/{name}"
        if node.why_missing(our_path):
            return _decide_missing(held, node, [our_path])
        why = node.why_denied(our_path, writes=held.writes)
        if why and not trust:
            return _decide_denied(held, held.path, why, node)
    return _decide_opener(held, held.path, name, as_root=node.privileged or trust)


def _decide_denied(held: KernelFile, path: str, why: str, node: KernelView) -> KernelFileDecision:
    trust_would_help = path == held.path and not node.privileged
    if trust_would_help:
        return KernelFileDecision(held, KernelFileAction.CONSENT, text=why)
    return KernelFileDecision(
        held, KernelFileAction.REFUSE, text=f"the file is {path} on this node, and {why}"
    )


def _decide_opener(
    held: KernelFile, path: str, task_file: str | None, *, as_root: bool
) -> KernelFileDecision:
    """Decide whether criu opens a file that exists here, as root, or the restored process itself.

    :param task_file: the file's name below /proc/PID; None if it is not there.
    :param as_root: whether the job may have what root opens for it.
    """
    unprivileged_task_file = task_file is not None and UNPRIVILEGED_TASK_FILE.fullmatch(task_file)
    unprivileged = _UNPRIVILEGED_FILE.fullmatch(path) if task_file is None else unprivileged_task_file
    is_harmless = (held.folder or unprivileged) and not held.writes
    denied = held.denied and (held.writes or not unprivileged_task_file)

    # A thread's file does not exist yet when criu opens files, so only the process itself can open it.
    if held.kind is KernelFileKind.THREAD:
        if denied:
            return KernelFileDecision(held, KernelFileAction.REFUSE, text=_NOT_DUMPABLE)
        if held.pinned:
            return KernelFileDecision(
                held,
                KernelFileAction.REFUSE,
                text="a thread's file in /proc can only be restored as a plain descriptor",
            )
        return KernelFileDecision(held, KernelFileAction.REOPEN, path)

    if as_root:
        return KernelFileDecision(held, KernelFileAction.OPEN, path)
    # A watch gives the job no descriptor of the file, and a harmless file reads the same whoever opened it.
    if held.watch or is_harmless:
        return KernelFileDecision(held, KernelFileAction.OPEN, path)

    # Any other descriptor would carry root's rights. If the process can't open the file, root must consent.
    if denied:
        return KernelFileDecision(held, KernelFileAction.CONSENT, text=_NOT_DUMPABLE)
    if held.pinned:
        return KernelFileDecision(
            held,
            KernelFileAction.CONSENT,
            text="the file is mapped or polled, and would be opened with root's rights",
        )
    return KernelFileDecision(held, KernelFileAction.REOPEN, path)


def _candidate_paths(held: KernelFile, node: KernelView) -> list[str]:
    if held.group:
        return [*map(str, cgroup_files.candidates(held.group, node.groups))]
    match = _CLASS_DEVICE.fullmatch(held.path)
    if match:
        device_class, device_name, rest = match.groups()
        device_path = node.device(device_class, device_name)
        if device_path:
            return [held.path, device_path + rest]
    return [held.path]


def _decide_missing(held: KernelFile, node: KernelView, candidates: list[str]) -> KernelFileDecision:
    if not held.group:
        return KernelFileDecision(held, KernelFileAction.REFUSE, text=node.why_missing(candidates[0]))
    # A fixed text can stand in only for a file that the job just reads through a descriptor.
    if not held.writes and not held.pinned:
        text = cgroup_files.limit_text(held.group, node.groups, node.read)
        if text:
            return KernelFileDecision(held, KernelFileAction.CONSTANT, held.group.name, text)
    where = (
        f"there is no {candidates[0]}"
        if candidates
        else f"cgroup v{held.group.version} is not mounted for the job"
    )
    return KernelFileDecision(
        held, KernelFileAction.REFUSE, text=f"the file belongs to the job's control group, and {where}"
    )
