"""Restores the files of /proc and /sys that a job had open. It points criu's images at the corresponding
files of this node, and makes the restored processes open those that criu can't open for them.

:class:`.rules.KernelFileAction` says what each action means.
`reg` is a file's entry in criu's images, and `handle` an inotify watch's. Both are edited in place.
"""

from __future__ import annotations

import os
import stat
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperProcess
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.proc_sys import open_files as held_files
from cw_snapshot.snapshot.files.proc_sys.local_view import LocalKernelView
from cw_snapshot.snapshot.files.proc_sys.open_files import (
    TASK_PATH,
    KernelFile,
    KernelFileImages,
    KernelFileKind,
)
from cw_snapshot.snapshot.files.proc_sys.rules import (
    UNPRIVILEGED_TASK_FILE,
    KernelFileAction,
    KernelFileDecision,
    decide,
)
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.native import program

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

CODE = "kernel-file"
_REFUSALS = {
    KernelFileAction.REFUSE: (
        CODE,
        "the job holds a file of /proc or /sys that can't be opened again on this node",
        "restore the job on a node, and in a control group, where the job's owner can open this file",
    ),
    KernelFileAction.CONSENT: (
        "needs-trust",
        "the job holds a file of /proc or /sys that only root could open again",
        "have root use `restore --trust`",
    ),
}
_PROCFS = 2
"""The value of `remap_type` in criu's images that marks an open /proc file of an exited process
(criu/images/remap-file-path.proto).
"""
_REMAP_HEAD = bytes.fromhex("19435654 54391359")
"""The first bytes of criu's image remap-fpath.img: IMG_COMMON_MAGIC and REMAP_FPATH_MAGIC
(criu/include/magic.h).
"""
_NO_TASK = "/proc/0"
"""A prefix that makes a watch's path lead nowhere, so that the watched file counts as deleted."""


class KernelFileNotOpenedError(CwError):
    """Process {pid} of the restored job could not reopen a file in /proc or /sys; nothing of the job runs.

    Fix: give the job's user access to that file on this node. If the job got the open file from a root
    process, use `restore --trust`.
    """

    code = "kernel-file-not-opened"
    exit_code = ExitCode.ABORTED


def findings(decisions: Iterable[KernelFileDecision]) -> list[Finding]:
    """Return a refusal for each file of /proc or /sys that can't be restored. A file that is only watched
    with inotify causes none: the job sees a deletion instead.
    """
    refusals = []
    for decision in decisions:
        if decision.act in _REFUSALS and not decision.held.watch:
            evidence = f"{decision.held.path}: {decision.text}"
            refusals.append((decision.act, evidence))

    distinct_findings = []
    for action, evidence in dict.fromkeys(refusals):
        code, what, fix = _REFUSALS[action]
        distinct_findings.append(Finding(code, Severity.REFUSAL, what, evidence, fix))
    return distinct_findings


class RestoredKernelFiles:
    """Restores one tree's files of /proc and /sys. Call the methods in the order they are defined, and the
    first two in the job's network namespace.

    :param root, owner: the job's root folder, and its owner's uid.
    :param trust: `restore --trust`: the job may keep files that only root could open for it.
    """

    def __init__(self, metadata: TreeMetadata, root: Root, owner: int, *, trust: bool) -> None:
        self._recorded = held_files.from_metadata(metadata)
        self._node = LocalKernelView(root, owner, os.getpid())
        self._trust = trust
        self.deferred: dict[int, list[str]] = defaultdict(list)
        """The files of /proc and /sys that each restored process must open itself, by its pid in criu's
        images. They are kept as arguments for cw-reopen, our program that makes it do so.
        """

    def plan(self) -> list[Finding]:
        """Return a refusal for each file of /proc or /sys in the snapshot's metadata that can't be restored
        on this node. Nothing is changed.
        """
        return findings(decide(file, self._node, trust=self._trust) for file in self._recorded)

    def adapt_images(self, folder: Path, notes: list[str]) -> list[Finding]:
        """Point the files of /proc and /sys in criu's images at their counterparts on this node, and return a
        refusal for each that can't be restored. Unlike :meth:`plan`, it checks the files that criu will
        really open, not the list in the snapshot's metadata.
        """
        file_images = KernelFileImages(folder)
        decisions = []
        cgroup_files = {file.path: file.group for file in self._recorded}

        def decide_and_record(file: KernelFile) -> KernelFileDecision:
            with_group = replace(file, group=cgroup_files.get(file.path))
            decision = decide(with_group, self._node, trust=self._trust)
            decisions.append(decision)
            return decision

        for handle, file in file_images.watches:
            decision = decide_and_record(file)
            if decision.act is not KernelFileAction.OPEN:
                handle.path = _NO_TASK + file.path
            elif decision.path != file.path:
                handle.path = decision.path
        for reg, file in file_images.files:
            decision = decide_and_record(file)
            if decision.act is KernelFileAction.OPEN and decision.path != file.path:
                reg.name = decision.path
            elif decision.act in (KernelFileAction.REOPEN, KernelFileAction.CONSTANT):
                self._defer(reg, decision, file_images)
        _store(folder, file_images)
        notes += [
            f"this control group has no {decision.path}: the job's descriptor of that file reads "
            f"{decision.text.strip()!r}, and won't follow later changes"
            for decision in decisions
            if decision.act is KernelFileAction.CONSTANT and not decision.held.watch
        ]
        return findings(decisions)

    def _defer(self, reg: Any, decision: KernelFileDecision, file_images: KernelFileImages) -> None:
        """Have criu open /dev/null in place of a file, which :meth:`reopen` later replaces."""
        for descriptor in file_images.descriptors[reg.id]:
            flags = reg.flags & ~(os.O_CLOEXEC | os.O_CREAT | os.O_TRUNC)
            if descriptor.cloexec:
                flags |= os.O_CLOEXEC
            arguments = [str(descriptor.fd), str(flags), str(reg.pos), decision.path, decision.text]
            self.deferred[descriptor.ns_pid] += arguments
        reg.name = os.devnull
        reg.flags = os.O_RDONLY
        reg.pos = 0

    def reopen(self, stopped: Tree, limit: timedelta) -> None:
        """Make the restored processes open the files of /proc and /sys that criu could not, or must not, open
        for them. Call it when criu has detached and left them stopped.
        """
        pids = {member.ns_pid: member.pid for member in stopped.members}
        for ns_pid, arguments in self.deferred.items():
            pid = pids[ns_pid]
            # cw-reopen needs an executable address in the process. A mapping of a file is preferred.
            executable = [
                mapping for mapping in procfs.mappings(pid) if mapping.private and "x" in mapping.perms
            ]
            stub_address = min(executable, key=lambda mapping: not mapping.name.startswith("/")).start
            command = [program("cw-reopen"), str(pid), str(stub_address), *arguments]
            try:
                helper = HelperProcess("cw-reopen", command, stdio=(INHERIT, PIPE, PIPE))
                helper.finish(seconds=limit.total_seconds()).check_returncode()
            except subprocess.SubprocessError as error:
                errors = os.fsdecode(getattr(error, "stderr", None) or b"").splitlines()
                raise KernelFileNotOpenedError(pid=ns_pid, evidence=errors or [str(error)]) from error


def for_plain_criu(folder: Path) -> list[KernelFile]:
    """Adapt the files of /proc and /sys in criu's images for an export to plain criu, making only the edits
    that do not depend on the node. Returns the files that criu will open.
    """
    file_images = KernelFileImages(folder)
    _store(folder, file_images)
    return [file for _, file in file_images.files if file.kind is not KernelFileKind.ENDED]


def _store(folder: Path, file_images: KernelFileImages) -> None:
    """Make the edits that don't depend on the node, and write all edits back to criu's images in `folder`."""
    if not file_images.entries:
        return
    for reg, _ in file_images.files:  # sizes and modes differ between kernels and groups
        reg.ClearField("size")
        if not stat.S_ISDIR(reg.mode) or reg.name == os.devnull:
            reg.ClearField("mode")
    ended_files = [(reg, file) for reg, file in file_images.files if file.kind is KernelFileKind.ENDED]
    remaps = list(_remap_to_dead_process(folder, ended_files))
    if remaps:
        path = folder / "remap-fpath.img"
        if not path.exists():
            path.write_bytes(_REMAP_HEAD)
        images.store(path, [*images.load(path, "remap_file_path", "remap_file_path_entry"), *remaps])
    images.store(folder / "files.img", file_images.entries)


def _remap_to_dead_process(folder: Path, files: Sequence[tuple[Any, KernelFile]]) -> Iterator[Any]:
    """Make criu restore the job's open /proc files of exited tasks, and yield the entries for remap-fpath.img
    that request this.

    For each, criu creates a short-lived process and opens that one's file (criu/files-reg.c,
    collect_remap_dead_process). That process runs as root and has no threads or descriptors, so any path that
    is privileged or would not exist is replaced with its `stat`.
    """
    tasks = images.tasks(folder) if files else []
    used_pids = {1, *(pid for task in tasks for pid in (*task.threads, task.pgid, task.sid))}
    unused_pid = next(pid for pid in count(2) if pid not in used_pids)
    for reg, file in files:
        match = TASK_PATH.fullmatch(file.path)
        assert match is not None
        process_id, thread_id, name = match.groups(default="")
        pid = int(thread_id or process_id)
        if not pid or pid in used_pids:
            pid = unused_pid
        if file.folder:
            name = ""
        elif not UNPRIVILEGED_TASK_FILE.fullmatch(name) or "/" in name:
            name = "stat"
        reg.name = f"/proc/{pid}/{name}".rstrip("/")
        reg.pos = 0
        reg.flags &= ~images.O_ACCMODE
        yield images.message("remap_file_path", "remap_file_path_entry")(
            orig_id=reg.id, remap_id=pid, remap_type=_PROCFS
        )
