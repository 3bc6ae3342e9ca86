"""Preflight checks of a container's user namespace, ptrace capability and SysV IPC. For mounts, see
mount_checks.py.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from cw_snapshot.snapshot.containers import mount_checks, namespaces
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import rights, symlink_ban
from cw_snapshot.snapshot.kernel.namespaces import in_namespace
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.kernel.procfs import PROC
from cw_snapshot.snapshot.runtimes import bundles
from cw_snapshot.snapshot.runtimes.container import SLURM, Container

PTRACE_CODE = "container-ptrace"
"""The finding code that refuses a container with CAP_SYS_PTRACE, which could take over criu. A privileged
container is not refused, since it is root on the node anyway. The setting `trusted_owners` lifts the refusal.
"""
_OWN_IDS = (
    "run the container with your own uid and no capabilities (pyxis: --no-container-remap-root; Apptainer: "
    "without --fakeroot), or in a container without a user namespace"
)
_SYSV = {"sem": "semaphore set", "msg": "message queue", "shm": "shared memory segment"}


def hard_refusals(pid: int) -> list[Finding]:
    """Return the refusals about a process's container that not even `--force` overrides. The process is a
    job's root or waits in a new container for a job to be restored into it.

    :raises OSError, ProcessGoneError: the process has exited.
    """
    what = "cw-snapshot can't work with this container or sandbox from outside, even with --force"
    return [
        Finding("container", Severity.REFUSAL, what, f"pid {pid}: {why}", fix, variant=str(number))
        for number, (why, fix) in enumerate(_refusal_reasons(pid))
    ]


def _refusal_reasons(pid: int) -> Iterator[tuple[str, str]]:
    other_user_namespace = namespaces.UserNamespace(pid).why_untrusted()
    mapping_problem = _id_mapping_problem(pid) if other_user_namespace else ""
    if mapping_problem:
        yield f"{other_user_namespace}, {mapping_problem}", _OWN_IDS
    else:
        mount_problem = mount_checks.container_mount_problem(pid, other_user_namespace or "it is a sandbox")
        if mount_problem:
            yield mount_problem
    if not symlink_ban.available():
        yield f"kernel {os.uname().release} can't ban symbolic links for a restore", "use Linux 5.14 or later"


def _id_mapping_problem(pid: int) -> str:
    """Return why a process depends on its user namespace, which a restore does not recreate; empty if it
    doesn't.
    """
    for kind in ("uid", "gid"):
        ranges = [line.split() for line in (PROC / str(pid) / f"{kind}_map").read_text().splitlines()]
        if not ranges:
            return f"which maps no {kind}"
        inner, outer, size = ranges[0]
        if len(ranges) > 1 or size != "1":
            return f"which maps a range of {kind}s (sub{kind})"
        if inner != outer:
            return f"which remaps {kind} {outer} to {'root' if inner == '0' else inner}"
    return "where it has capabilities" if int(procfs.status(pid)["CapPrm"], 16) else ""


def can_trace_us(pid: int) -> bool:
    """Return whether a process's container has CAP_SYS_PTRACE, with which it could take over the criu and
    cw-init that join its pid namespace.

    We also read the runtime's configuration, because that process may have dropped a capability that others
    in the container still have.
    """
    pid_namespace = procfs.namespace(pid, "pid")
    if pid_namespace == procfs.own_pid_namespace():
        return False  # criu gives it nothing new: in our pid namespace, it sees root's processes anyway
    for bundle in bundles.running():
        with suppress(*bundles.UNREADABLE):
            granted = bundle.config["process"].get("capabilities", {}).get("bounding") or ()
            if "CAP_SYS_PTRACE" in granted and procfs.namespace(bundle.init, "pid") == pid_namespace:
                return True
    return bool(rights.of_process(pid).reachable & rights.SYS_PTRACE)


def findings(container: Container, facts: Sequence[ProcessInfo]) -> Iterator[Finding]:
    """Yield the warnings and refusals about CAP_SYS_PTRACE and SysV IPC in a tree's container."""
    with suppress(procfs.ProcessGoneError):
        # A Slurm task outside of containers has the rights of the node's other tasks, which see root's
        # processes anyway. Only root can have put it into a pid namespace, as that of a resumed script.
        may_gain_rights = not container.privileged and container.runtime != SLURM
        if may_gain_rights and can_trace_us(container.init):
            yield Finding(
                PTRACE_CODE,
                Severity.REFUSAL,
                "the container has CAP_SYS_PTRACE, so it could take over criu and become root on the node",
                f"pid {container.init}",
                "drop that capability; or, if you trust the container, name its "
                "owner in the node's setting `trusted_owners`, or use `take --force` and `restore --trust`",
            )
    if facts and facts[0].own_ipc:
        with suppress(OSError):  # it has exited, or the kernel has no SysV IPC
            yield from _check_sysv_ipc(facts[0].member.pid)
    for process in facts:
        if not process.own_ipc:
            continue
        segments = [mapping.name for mapping in process.mappings if mapping.name.startswith("/SYSV")]
        if segments:
            finding = Finding(
                "sysv-shm",
                Severity.REFUSAL,
                "the job uses SysV shared memory, which stays behind in its container's ipc namespace",
                f"{process.who} {segments[0]}",
                "use POSIX shared memory (UCX_TLS=tcp,self,posix)",
            )
            yield replace(finding, variant="in-container")


def _check_sysv_ipc(pid: int) -> list[Finding]:
    """Warn about SysV IPC objects in a process's ipc namespace.

    They are no refusals, because the kernel does not say who uses an object, and a pod's containers share the
    namespace.
    """
    # /proc/sysvipc shows the objects of the reader's own ipc namespace (proc_sysvipc(5)).
    with in_namespace("ipc", PROC / f"{pid}/ns/ipc"):
        tables = {kind: (PROC / "sysvipc" / kind).read_text().splitlines()[1:] for kind in _SYSV}
    what = (
        "the container's SysV IPC objects are not saved: a restored job that uses such an object gets EINVAL"
    )
    fix = (
        "`ipcs` in the container lists these objects; if they are the job's, use POSIX semaphores, pipes "
        "or /dev/shm"
    )
    lines = [f"{len(rows)} {_SYSV[kind]}(s)" for kind, rows in tables.items() if rows]
    return [Finding("sysv-left", Severity.WARNING, what, line, fix) for line in lines]
