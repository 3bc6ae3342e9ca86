"""Reads the settings that a child inherits from a process, besides ids, environment and descriptors.

A job that an agent starts is the agent's descendant, but must get these from whoever asked for it. cw-init
sets them (criu_cow_c/init/init_identity.c).
"""

from __future__ import annotations

import json
import os
import resource
import signal
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.tuning import numa_policies

_NO_LOGIN = 0xFFFFFFFF
_WORD = 64
_LIMIT_COLUMN = 26
"""Where the numbers begin in /proc/PID/limits (fs/proc/base.c, proc_pid_limits)."""
_SIGNALS_SET_BY_US = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)
"""The signals that a job does not inherit as ignored from the `cw-snapshot` command that asked for its start.
That command ignores or handles them itself, so their disposition says nothing about its user's wishes.
"""


@dataclass(frozen=True, slots=True)
class InheritedSettings:
    """The process settings that a job inherits from whoever asked for its start. The defaults are those of a
    process that nobody has changed. None and () keep the value of the process that starts the job.
    """

    oom_score_adj: int = 0
    coredump_filter: int = 0x33
    io_priority: int = 0
    timer_slack: int = 50_000
    loginuid: int = _NO_LOGIN
    personality: int = 0
    ignored_signals: int = 0
    """The ignored signals as a mask, like SigIgn in /proc/PID/status."""
    limits: tuple[int, ...] = ()
    """The soft and hard value of each resource limit in turn, by resource number; -1 is unlimited."""
    scheduler: tuple[int, ...] = ()
    """The scheduling policy and priority."""
    nice: int | None = None
    umask: int | None = None
    thp_disabled: int | None = None
    bounding_set: int | None = None
    cpus: tuple[int, ...] = ()
    """The CPU affinity, as a mask in words of 64 bits."""
    numa: tuple[int, ...] = ()
    """The NUMA policy's mode, followed by the mask of its nodes in words of 64 bits."""

    def options(self) -> list[str]:
        """Return the options that make cw-init apply these settings."""
        return [
            f"--inherit={name}={value if isinstance(value, int) else ','.join(map(str, value))}"
            for name, value in asdict(self).items()
            if value not in (None, ())
        ]

    def for_restore(self) -> InheritedSettings:
        """Return only the settings that a restored job inherits, because criu does not set them.

        criu skips an OOM score of 0 and an unset login uid (criu/cr-restore.c, prepare_proc_misc), and may be
        unable to replace a login uid that is set. It runs as root, so it does not get the caller's
        personality.
        """
        return InheritedSettings(
            self.oom_score_adj, self.coredump_filter, self.io_priority, self.timer_slack, numa=self.numa
        )

    def with_network_limits(self) -> InheritedSettings:
        """Return the settings with the limits on locked memory and open files raised to at least our own. An
        agent's systemd unit sets these two for its jobs: under a login shell's limits, RDMA fails and rank 0
        runs out of sockets.
        """
        limits = list(self.limits)
        for kind in (resource.RLIMIT_MEMLOCK, resource.RLIMIT_NOFILE) if limits else ():
            for at, ours in enumerate(resource.getrlimit(kind), 2 * kind):
                limits[at] = -1 if -1 in (limits[at], ours) else max(limits[at], ours)
        return replace(self, limits=tuple(limits))

    def to_wire(self) -> str:
        """Encode the settings for another machine. CPUs and NUMA nodes are left out, since it has different
        ones.
        """
        return json.dumps(asdict(replace(self, cpus=(), numa=())))

    @classmethod
    def from_wire(cls, text: str) -> InheritedSettings:
        """Decode the result of :meth:`to_wire`. An empty text gives the defaults, and fields of later
        releases are ignored.
        """
        document, known = json.loads(text or "{}"), {field.name for field in fields(cls)}
        values: dict[str, Any] = {k: tuple(v) if isinstance(v, list) else v for k, v in document.items()}
        return cls(**{name: values[name] for name in known & values.keys()})


DEFAULT_SETTINGS = InheritedSettings()


def of_process(pid: int) -> InheritedSettings:
    """Read the settings that a child of this process would inherit.

    :raises ProcessGoneError, OSError: it has exited.
    """
    status, base = procfs.status(pid), procfs.PROC / str(pid)

    def number(name: str, radix: int, otherwise: int) -> int:
        with suppress(FileNotFoundError, PermissionError, ValueError):  # the kernel or our rights lack it
            return int((base / name).read_text(), radix)
        return otherwise

    # prlimit(2) would need CAP_SYS_RESOURCE.
    rows = [line[_LIMIT_COLUMN:].split()[:2] for line in (base / "limits").read_text().splitlines()[1:]]
    cpus = sum(1 << cpu for cpu in os.sched_getaffinity(pid))
    numa: tuple[int, ...] = ()
    with suppress(OSError):  # the kernel has no NUMA
        if policy := numa_policies.of_first_mapping(pid):
            numa = (policy.mode, *numa_policies.mask(policy))
    return InheritedSettings(
        oom_score_adj=number("oom_score_adj", 10, DEFAULT_SETTINGS.oom_score_adj),
        coredump_filter=number("coredump_filter", 16, DEFAULT_SETTINGS.coredump_filter),
        io_priority=max(0, LIBC.syscall(call_number("ioprio_get"), 1, pid)),
        timer_slack=number("timerslack_ns", 10, 0) or DEFAULT_SETTINGS.timer_slack,
        loginuid=number("loginuid", 10, _NO_LOGIN),
        ignored_signals=int(status["SigIgn"], 16) & ~sum(1 << one - 1 for one in _SIGNALS_SET_BY_US),
        limits=tuple(-1 if word == "unlimited" else int(word) for row in rows for word in row),
        scheduler=(os.sched_getscheduler(pid), os.sched_getparam(pid).sched_priority),
        nice=os.getpriority(os.PRIO_PROCESS, pid),
        umask=int(status["Umask"], 8),
        personality=number("personality", 16, 0),
        thp_disabled=int(status.get("THP_enabled") == "0"),
        bounding_set=int(status["CapBnd"], 16),
        cpus=tuple(cpus >> at & (1 << _WORD) - 1 for at in range(0, cpus.bit_length(), _WORD)),
        numa=numa,
    )
