"""Reads the settings that a child inherits from a process, such as resource limits, umask, nice value and CPU
affinity. User ids, environment and descriptors are handled elsewhere.

A job that an agent starts is the agent's descendant, but must get these settings from the user's command that
asked for the start. cw-init sets them (native/criu_cow/init/init_identity.c).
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
from cw_snapshot.snapshot.process.attributes import numa_policies

_NO_LOGIN = 0xFFFFFFFF
_WORD_BITS = 64
_WORD_MASK = (1 << _WORD_BITS) - 1
_UNLIMITED = -1
_IOPRIO_WHO_PROCESS = 1
_LIMIT_COLUMN = 26
"""Where the numbers begin in /proc/PID/limits (fs/proc/base.c, proc_pid_limits)."""
_SIGNALS_SET_BY_US = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)
"""The signals that a job does not inherit as ignored from the `cw-snapshot` command that asked for its start.
That command ignores or handles them itself, so their disposition says nothing about its user's wishes.
"""


@dataclass(frozen=True, slots=True)
class InheritedSettings:
    """The resource limits, umask, nice value, CPU affinity and similar settings that a job gets from the
    command that asked for its start. The defaults are the kernel's. A field that is None or () is not set, so
    the job inherits it from the process that actually starts it.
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
    """The job's resource limits (setrlimit(2)) as a flat tuple: the soft and the hard value of resource 0,
    then of resource 1, and so on. -1 is unlimited.
    """
    scheduler: tuple[int, ...] = ()
    """The job's CPU scheduling policy and priority, as a pair of numbers for sched_setscheduler(2)."""
    nice: int | None = None
    umask: int | None = None
    thp_disabled: int | None = None
    bounding_set: int | None = None
    cpus: tuple[int, ...] = ()
    """The CPU affinity, as a mask in words of 64 bits."""
    numa: tuple[int, ...] = ()
    """The NUMA policy's mode, followed by the mask of its nodes in words of 64 bits."""

    def options(self) -> list[str]:
        """Return the `--inherit=NAME=VALUE` options that make cw-init give the job these resource limits,
        umask, CPU affinity and other process settings.
        """
        options = []
        for name, setting in asdict(self).items():
            if setting not in (None, ()):
                text = setting if isinstance(setting, int) else ",".join(map(str, setting))
                options.append(f"--inherit={name}={text}")
        return options

    def for_restore(self) -> InheritedSettings:
        """Return a copy with only the settings that a restored job should inherit, because criu may not set
        them: OOM score adjustment, coredump filter, I/O priority, timer slack and NUMA policy.

        criu skips an OOM score of 0 and an unset login uid (criu/cr-restore.c, prepare_proc_misc). The login
        uid is still left unset here, since criu may be unable to replace one that is set. The personality(2)
        flags are left out because criu, which runs as root, would inherit them from the requesting user.
        """
        return InheritedSettings(
            self.oom_score_adj, self.coredump_filter, self.io_priority, self.timer_slack, numa=self.numa
        )

    def with_network_limits(self) -> InheritedSettings:
        """Return a copy in which RLIMIT_MEMLOCK and RLIMIT_NOFILE are at least as high as this process's. An
        agent's systemd unit raises these two for the sake of its jobs: under a login shell's limits, RDMA
        fails and rank 0 runs out of sockets.
        """
        if not self.limits:
            return self
        limits = list(self.limits)
        for kind in (resource.RLIMIT_MEMLOCK, resource.RLIMIT_NOFILE):
            for index, our_limit in enumerate(resource.getrlimit(kind), start=2 * kind):  # soft, then hard
                both = (limits[index], our_limit)
                limits[index] = _UNLIMITED if _UNLIMITED in both else max(both)
        return replace(self, limits=tuple(limits))

    def to_wire(self) -> str:
        """Encode these process settings (resource limits, umask and so on) as JSON, for starting a job on
        another machine. CPU affinity and NUMA policy are left out, since that machine has other CPUs and
        nodes.
        """
        return json.dumps(asdict(replace(self, cpus=(), numa=())))

    @classmethod
    def from_wire(cls, text: str) -> InheritedSettings:
        """Decode the process settings for a job (resource limits, umask and so on) from the JSON of
        :meth:`to_wire`. An empty text gives the defaults, and fields that a later version of cw-snapshot has
        added are ignored.
        """
        document = json.loads(text or "{}")
        field_names = {field.name for field in fields(cls)}
        values: dict[str, Any] = {
            name: tuple(setting) if isinstance(setting, list) else setting
            for name, setting in document.items()
        }
        return cls(**{name: values[name] for name in field_names & values.keys()})


DEFAULT_SETTINGS = InheritedSettings()


def of_process(pid: int) -> InheritedSettings:
    """Read the resource limits, umask, nice value, CPU affinity and similar settings that a child of the
    process `pid` would inherit.

    :raises ProcessGoneError, OSError: the process has exited.
    """
    status = procfs.status(pid)
    base = procfs.PROC / str(pid)

    def read_number(name: str, radix: int, otherwise: int) -> int:
        with suppress(FileNotFoundError, PermissionError, ValueError):  # the kernel or our rights lack it
            return int((base / name).read_text(), radix)
        return otherwise

    # prlimit(2) would need CAP_SYS_RESOURCE.
    limits = []
    for line in (base / "limits").read_text().splitlines()[1:]:
        soft_and_hard = line[_LIMIT_COLUMN:].split()[:2]
        limits += [_UNLIMITED if word == "unlimited" else int(word) for word in soft_and_hard]

    our_signals = sum(1 << (number - 1) for number in _SIGNALS_SET_BY_US)
    cpu_mask = sum(1 << cpu for cpu in os.sched_getaffinity(pid))
    numa: tuple[int, ...] = ()
    with suppress(OSError):  # the kernel has no NUMA
        policy = numa_policies.of_first_mapping(pid)
        if policy:
            numa = (policy.mode, *numa_policies.mask(policy))
    return InheritedSettings(
        oom_score_adj=read_number("oom_score_adj", 10, DEFAULT_SETTINGS.oom_score_adj),
        coredump_filter=read_number("coredump_filter", 16, DEFAULT_SETTINGS.coredump_filter),
        io_priority=max(0, LIBC.syscall(call_number("ioprio_get"), _IOPRIO_WHO_PROCESS, pid)),
        timer_slack=read_number("timerslack_ns", 10, 0) or DEFAULT_SETTINGS.timer_slack,
        loginuid=read_number("loginuid", 10, _NO_LOGIN),
        ignored_signals=int(status["SigIgn"], 16) & ~our_signals,
        limits=tuple(limits),
        scheduler=(os.sched_getscheduler(pid), os.sched_getparam(pid).sched_priority),
        nice=os.getpriority(os.PRIO_PROCESS, pid),
        umask=int(status["Umask"], 8),
        personality=read_number("personality", 16, 0),
        thp_disabled=int(status.get("THP_enabled") == "0"),
        bounding_set=int(status["CapBnd"], 16),
        cpus=tuple((cpu_mask >> shift) & _WORD_MASK for shift in range(0, cpu_mask.bit_length(), _WORD_BITS)),
        numa=numa,
    )
