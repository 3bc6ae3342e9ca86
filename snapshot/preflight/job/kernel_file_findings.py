"""Checks the files of /proc and /sys that a job holds, before and after the dump."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.proc_sys import open_files, restore
from cw_snapshot.snapshot.files.proc_sys.local_view import LocalKernelView
from cw_snapshot.snapshot.files.proc_sys.rules import decide
from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity
from cw_snapshot.snapshot.images.metadata import privileges
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root, of_process
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.network.netns import network_of

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata


def findings(process: ProcessInfo) -> Iterator[Finding]:
    """Yield a refusal for each file of /sys that a process holds although its cgroup or device has been
    removed: no restore could open it again.
    """
    with suppress(OSError, procfs.ProcessGoneError):
        paths = {f"fd {descriptor.fd}": descriptor.target for descriptor in process.descriptors}
        paths["cwd"] = os.readlink(procfs.PROC / str(process.member.pid) / "cwd")
        for where, path in paths.items():
            if path.startswith("/sys/") and not exists(path, of_process(process.member.pid)):
                yield Finding(
                    restore.CODE,
                    Severity.REFUSAL,
                    "the job holds a file of a control group or device that has been removed",
                    f"{process.who} {where} -> {path}",
                    "close the file before the take, or restart that process",
                )


def after_dump(metadata: TreeMetadata, root: Root, pid: int) -> list[Finding]:
    """Return a warning for each file of /proc or /sys that a restore would refuse even in the job's present
    node and cgroup. `pid` is the job's root process.
    """
    if open_files.KEY not in metadata:
        return []
    try:
        with network_of(pid):
            kernel_view = LocalKernelView(root, privileges.owner_of(metadata, None), pid)
            restore_findings = restore.findings(
                decide(file, kernel_view) for file in open_files.from_metadata(metadata)
            )
            procfs.read_stat(pid)  # raises if the job has ended during the check
    except (OSError, procfs.ProcessGoneError):  # the job has ended, and its namespaces and cgroup with it
        return []
    what = "the job holds a file of /proc or /sys that no restore could open again"
    warnings = []
    for finding in restore_findings:
        if finding.code == restore.CODE:
            fix = "close the file, and take again"
            warnings.append(Finding(NOT_RESTORABLE, Severity.WARNING, what, finding.evidence, fix))
        else:
            warnings.append(replace(finding, severity=Severity.WARNING))
    return warnings
