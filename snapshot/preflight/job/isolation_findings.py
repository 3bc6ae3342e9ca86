"""Preflight checks for surroundings of a job that prevent a take: processes in other namespaces or in a
chroot, frozen cgroups, and a parent process that would react when the job is stopped.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from cw_snapshot.snapshot.containers import mount_checks, preflight_checks
from cw_snapshot.snapshot.findings import Finding, Severity, refusal
from cw_snapshot.snapshot.images.metadata import platform_info
from cw_snapshot.snapshot.kernel import freezer, procfs
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess

FROZEN_CODE = "frozen-cgroup"

_NAMESPACES = {
    "mnt": "mount",
    "net": "network",
    "pid": "pid",
    "user": "user",
    "uts": "uts",
    "ipc": "ipc",
}

_WAIT4 = call_number("wait4")
_WAITID = call_number("waitid")
# Flags of linux/wait.h.
_WUNTRACED = 2
"""The flag with which a wait also returns for stopped children. waitid's WSTOPPED has the same value."""
_P_PID = 1


def findings(tree: Tree, *, contained: bool = False) -> Iterator[Finding]:
    """Yield findings about the namespaces, cgroups and parent of a tree's processes. Those that exit
    meanwhile are left out.

    :param contained: the tree is in a container, and we are outside.
    """
    unreadable = (ProcessGoneError, PermissionError, FileNotFoundError, ProcessLookupError)
    yield from _check_freezers(tree)
    yield from _check_seccomp(tree)
    with suppress(*unreadable):
        if contained:
            obstacles = preflight_checks.hard_refusals(tree.root.pid)
            if obstacles:
                yield from obstacles
                return
        else:
            why = mount_checks.why_untrusted(tree.root.pid)
            if why:
                yield mount_checks.untrusted_namespace_finding(tree.root.pid, why)
                return

    if not contained:
        with suppress(*unreadable):
            yield from _check_init(tree.root)
        with suppress(*unreadable):
            yield from mount_checks.check_own_mounts(tree.root.pid)
    with suppress(*unreadable):
        yield from _check_parent(tree.root)
    with suppress(*unreadable):
        root_namespaces = {kind: procfs.namespace(tree.root.pid, kind) for kind in _NAMESPACES}
        for member in tree.living:
            with suppress(*unreadable):
                yield from _check_namespaces(member, root_namespaces)


def _who(pid: int) -> str:
    return f"pid {pid} ({procfs.read_stat(pid).comm})"


def _check_namespaces(member: TreeProcess, root_namespaces: dict[str, int]) -> Iterator[Finding]:
    differing = [
        name
        for kind, name in _NAMESPACES.items()
        if procfs.namespace(member.pid, kind) != root_namespaces[kind]
    ]
    if differing:
        yield refusal(
            "other-namespace",
            f"a process of the job lives in another {' and '.join(differing)} namespace than the "
            "job's root process; a restore would lose that namespace",
            _who(member.pid),
            "wait for that process to exit, or start it without unshare, containers and sandboxes",
            variant=" ".join(differing),
        )
    folder = os.readlink(PROC / str(member.pid) / "root")
    if folder != "/":
        yield refusal(
            "chroot",
            "a process of the job has a root folder of its own",
            f"{_who(member.pid)} root -> {folder}",
            "start the job without chroot",
        )


def _check_freezers(tree: Tree) -> Iterator[Finding]:
    for group in freezer.frozen_groups([member.pid for member in tree.living]):
        yield refusal(
            FROZEN_CODE,
            "the job's cgroup is frozen, so its tasks can't be stopped, even with `--force`",
            str(group.folder),
            "thaw the cgroup with the tool that froze it (`systemctl thaw`, `podman unpause`, `docker "
            f"unpause`, `scontrol resume`), or with `{group.thaw}`",
        )


def _check_seccomp(tree: Tree) -> Iterator[Finding]:
    """Yield a finding if cw-snapshot itself runs under a seccomp filter, since it then can't suspend seccomp
    in the job's tasks. It is a refusal if a task has a filter, as those started by `cw-snapshot run` do,
    because criu must suspend that. Otherwise it is a warning that no shadows can be made.
    """

    def has_filter(member: TreeProcess) -> bool:
        with suppress(ProcessGoneError):
            return procfs.status(member.pid).get("Seccomp", "0") != "0"
        return False

    for finding in platform_info.check_seccomp():
        if any(map(has_filter, tree.living)):
            yield finding
        else:
            what = (
                "cw-snapshot runs under a seccomp filter, so it can't fork the job into shadows: all "
                "memory is read in the pause"
            )
            yield replace(finding, severity=Severity.WARNING, what=what)


def _check_init(root: TreeProcess) -> Iterator[Finding]:
    if root.ns_pid == 1:
        yield refusal(
            "namespace-init",
            "the job's root process is pid 1 of a pid namespace, which a restore can't recreate",
            _who(root.pid),
            "name a process below that pid 1, or start the job with `cw-snapshot run`",
        )


def _check_parent(root: TreeProcess) -> Iterator[Finding]:
    """Refuse a job whose parent waits for it to stop. A shell with job control would see its foreground job
    stop, and continue without it.
    """
    parent = procfs.read_stat(root.pid).ppid
    # When it waits for this very command, the job is not in its foreground.
    if not parent or parent in procfs.ancestors(os.getpid()):
        return
    # The parent may know the root process by its pid in any of the nested pid namespaces.
    root_pids = {int(pid) for pid in procfs.status(root.pid)["NSpid"].split()}
    for tid in procfs.thread_ids(parent):
        with suppress(OSError):
            call = (PROC / str(parent) / "task" / str(tid) / "syscall").read_text()
            if waits_for_stops(call, root_pids):
                yield refusal(
                    "watching-parent",
                    "the job's parent waits for it to stop, as a shell with job control does. After the "
                    "pause, that parent would no longer wait for the job",
                    f"{_who(parent)} thread {tid}, parent of {_who(root.pid)}",
                    "start the job with `cw-snapshot run`, or with `setsid` and `&`",
                )
                return


def waits_for_stops(call: str, pids: set[int]) -> bool:
    """Return whether a blocked system call, as /proc/PID/syscall shows it, is one that returns when a child
    with one of `pids` stops.
    """
    words = call.split()
    if len(words) < 7 or not words[0].isdigit():
        return False  # it runs
    number = int(words[0])
    # The arguments that matter are ints, so only the low 32 bits of their registers count.
    args = [int(word, 16) for word in words[1:7]]
    if number == _WAIT4:
        awaited_id, _status, options, *_ = args
        # 0 and negative pids stand for a process group, or for any child.
        is_negative = awaited_id & (1 << 31)
        waits_for_single_pid = awaited_id != 0 and not is_negative
    elif number == _WAITID:
        id_type, awaited_id, _info, options, *_ = args
        waits_for_single_pid = (id_type & 0xFFFFFFFF) == _P_PID
    else:
        return False

    if not options & _WUNTRACED:
        return False
    return not waits_for_single_pid or (awaited_id & 0xFFFFFFFF) in pids
