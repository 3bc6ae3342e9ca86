"""What a file of /proc or /sys becomes in a restore. Decisions only: :class:`Node` supplies the facts."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Protocol

from cw_snapshot.snapshot.kernel_files import cgroup_files
from cw_snapshot.snapshot.kernel_files.cgroup_files import Groups
from cw_snapshot.snapshot.kernel_files.open_files import OF_TASK, Held, Kind

PLAIN_OF_TASK = re.compile(r"stat|statm|status|schedstat|cgroup|mountinfo|mounts|limits|comm|net/.*")
_PLAIN = re.compile(
    r"/sys/(?!kernel/(debug|tracing|security)/|.*/config$).*"
    r"|/proc/(meminfo|cpuinfo|stat|loadavg|uptime|vmstat|diskstats|pressure/\w+)"
)
"""Both: reading them does not depend on who has opened them. Other files keep their opener's rights."""
_OF_CLASS = re.compile(r"/sys/devices/.*?/(net|infiniband|block|nvme|hwmon|drm)/([^/]+)(/.*|)")
"""Devices that programs know by their name in /sys/class. The path above differs between nodes."""
_NOT_DUMPABLE = "its process has stopped being dumpable, so the job could not open it again"


class Act(Enum):
    OPEN = auto()
    """criu opens it, as root."""
    REOPEN = auto()
    """The job's process opens it, before it runs."""
    CONSTANT = auto()
    """The process gets a file with a fixed text."""
    END = auto()
    """It becomes a file of a process that has exited."""
    CONSENT = auto()
    """Only root could give it to the job."""
    REFUSE = auto()


@dataclass(frozen=True, slots=True)
class Decision:
    held: Held
    act: Act
    path: str = ""
    text: str = ""
    """The constant, or the reason for no."""


class Node(Protocol):
    """/proc and /sys as the restored job will see them."""

    @property
    def groups(self) -> Groups: ...

    @property
    def privileged(self) -> bool:
        """Whether the job's owner is the node's root."""

    def why_missing(self, path: str) -> str:
        """Empty if it is there."""

    def why_denied(self, path: str, *, writes: bool) -> str:
        """Empty if the job's owner may open it."""

    def read(self, path: Path) -> str | None: ...

    def device(self, kind: str, name: str) -> str:
        """Where /sys/class/KIND/NAME leads, or empty."""


def decide(held: Held, node: Node, *, trust: bool = False) -> Decision:
    """:param trust: the job may keep what root had opened for it, at the same path."""
    if os.path.normpath(held.path) != held.path:
        return Decision(held, Act.REFUSE, text="it has no plain path")
    if held.kind is Kind.ENDED:
        return Decision(held, Act.END)
    task = OF_TASK.fullmatch(held.path)
    name = (task[3] or "") if task else ""
    path = held.path
    if not task or name.startswith("net/"):
        places = [f"/proc/thread-self/{name}"] if task else _places(held, node)
        if not (here := next((place for place in places if not node.why_missing(place)), "")):
            return _missing(held, node, places)
        path = path if task else here
        trust &= path == held.path
        if why := node.why_denied(here, writes=held.writes):
            if not (node.privileged or trust) and path == held.path:
                return Decision(held, Act.CONSENT, text=why)
            if not trust:
                return Decision(held, Act.REFUSE, text=f"it is {path} here, and {why}")
    plain = held.folder or PLAIN_OF_TASK.fullmatch(name) if task else held.folder or _PLAIN.fullmatch(path)
    denied = held.denied and (held.writes or not PLAIN_OF_TASK.fullmatch(name))
    if held.kind is Kind.THREAD:
        if denied:
            return Decision(held, Act.REFUSE, text=_NOT_DUMPABLE)
        if held.pinned:
            return Decision(held, Act.REFUSE, text="a thread's file can only come back as a plain descriptor")
        return Decision(held, Act.REOPEN, path)
    if node.privileged or trust or held.watch or (plain and not held.writes):
        return Decision(held, Act.OPEN, path)
    if denied:
        return Decision(held, Act.CONSENT, text=_NOT_DUMPABLE)
    if held.pinned:
        return Decision(
            held, Act.CONSENT, text="it is mapped or polled, and would be opened with root's rights"
        )
    return Decision(held, Act.REOPEN, path)


def _places(held: Held, node: Node) -> list[str]:
    if held.group:
        return [*map(str, cgroup_files.candidates(held.group, node.groups))]
    if (match := _OF_CLASS.fullmatch(held.path)) and (device := node.device(match[1], match[2])):
        return [held.path, device + match[3]]
    return [held.path]


def _missing(held: Held, node: Node, places: list[str]) -> Decision:
    if not held.group:
        return Decision(held, Act.REFUSE, text=node.why_missing(places[0]))
    if not (held.writes or held.pinned) and (
        text := cgroup_files.limit_text(held.group, node.groups, node.read)
    ):
        return Decision(held, Act.CONSTANT, held.group.name, text)
    where = f"there is no {places[0]}" if places else f"cgroup v{held.group.version} is not mounted for it"
    return Decision(held, Act.REFUSE, text=f"it is a file of the job's control group, and {where}")
