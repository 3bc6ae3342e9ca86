"""Handling children that are forked after CUDA has started, such as a data loader's workers.

criu can't dump the GPU device files and mappings that they inherit, so our preloaded libcwnccl.so makes them
release those (native/nccl_ckpt/forks.cc). A take waits for children that are still doing so, and tells the
user what to do about a child that keeps them.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.snapshot.gpu import rdma
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo, gather

KEEP_GPU_VARIABLE = "CWSNAP_FORK_KEEPS_GPU"
"""The environment variable by which a job makes its forked children keep the GPU descriptors and mappings
that they inherit. By default our preloaded library closes them, since criu can't dump them.
"""

_RELEASED_PATHS = ("/dev/nvidia", "/dev/shm/nccl-", "/dev/shm/cuda.shm.", *rdma.OPEN_FILES)
_RELEASE_LIMIT = timedelta(seconds=5)
"""How long a newly forked child may take to close the GPU descriptors and mappings that it has inherited. It
needs milliseconds, or tenths of a second if the driver's memory is not cached.
"""
_POLL = timedelta(milliseconds=10)
_DRIVER_THREAD = re.compile(r"cuda[0-9a-f]{11}")
_STAT_FLAGS = 6
"""The place of the kernel's flags in /proc/PID/stat, counted from the field after the name."""
_PF_FORKNOEXEC = 0x40
_FORKSERVER_ADVICE = "`multiprocessing_context='forkserver'` for data loaders"


def wait_for_forked_children(tree: trees.Tree) -> list[ProcessInfo]:
    """Wait until every newly forked child in the tree has closed the GPU descriptors and mappings that it
    inherited. Return what /proc then shows about each process of the tree.

    Data loaders fork new workers in each epoch, so a take may meet one at any time.
    """
    with suppress(trees.TreeGoneError):
        tree = trees.find(tree.root.pid)
    settled: list[ProcessInfo] = []
    while True:
        facts = gather(tree)
        releasing = {process.member: None for process in facts if _is_releasing_gpu(process)}
        settled += [process for process in facts if process.member not in releasing]
        if not releasing:
            return settled
        tree = replace(tree, members=tuple(releasing))
        time.sleep(_POLL.total_seconds())


def _is_releasing_gpu(process: ProcessInfo) -> bool:
    # A CUDA process has the driver's thread.
    if process.status["Threads"] != "1" or not any(
        path.startswith(_RELEASED_PATHS) for path in process.files
    ):
        return False
    with suppress(procfs.ProcessGoneError):
        start_seconds = procfs.read_stat(process.member.pid).starttime / os.sysconf("SC_CLK_TCK")
        age = time.clock_gettime(time.CLOCK_BOOTTIME) - start_seconds
        return age < _RELEASE_LIMIT.total_seconds() and has_library(process) and not _keeps_gpu(process)
    return True  # it has exited, and the next scan leaves it out


def has_driver_thread(pid: int) -> bool:
    """Return whether a process has the thread that cuInit starts; a forked child has not. Asking the driver
    would take seconds.
    """
    with suppress(procfs.ProcessGoneError):
        for tid in procfs.thread_ids(pid):
            with suppress(procfs.ProcessGoneError):
                if _DRIVER_THREAD.fullmatch(procfs.read_stat(tid).comm):
                    return True
    return False


def has_not_executed(pid: int) -> bool:
    """Return whether a process is a fork of its parent that has started no other program."""
    with suppress(OSError, IndexError):
        fields = (procfs.PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()
        return bool(int(fields[_STAT_FLAGS]) & _PF_FORKNOEXEC)
    return False


def has_library(process: ProcessInfo) -> bool:
    """Return whether libcwnccl.so is loaded in a process."""
    return any("/libcwnccl" in mapping.name for mapping in process.mappings)


def _keeps_gpu(process: ProcessInfo) -> bool:
    with suppress(OSError):
        for word in (procfs.PROC / str(process.member.pid) / "environ").read_bytes().split(b"\0"):
            name, _, value = word.partition(b"=")
            if name == KEEP_GPU_VARIABLE.encode():
                return value not in (b"", b"0")
    return False


def fix_for(child: ProcessInfo) -> str:
    """Return the fix to show the user when a forked child of a CUDA process still has a GPU's device files
    open, which prevents a take.
    """
    if not has_library(child):
        return (
            "start the job with `run --gpu`, `resume-or-run --gpu` or `cw-standby --gpu`, whose library "
            f"closes the GPU's device files in forked children, or use {_FORKSERVER_ADVICE}"
        )
    if _keeps_gpu(child):
        return f"start the job without {KEEP_GPU_VARIABLE}, or use {_FORKSERVER_ADVICE}"
    return (
        f"use {_FORKSERVER_ADVICE}. If an older cw-snapshot started the job, restart the job. "
        "docs/guides/gpu.md says what else a forked child keeps"
    )
