"""Finding which of this machine's GPUs a process may open. Those are the job's GPUs; the others belong to
other jobs.

A container has the device files of its own GPUs only. Slurm leaves all device files in place, but forbids
those of other jobs in a cgroup. In both cases we ask the kernel whether access is allowed, since the device
rules of cgroup version 2 are a BPF program, not a list that we could read.

A helper joins the process's cgroups and calls access(2) on its /dev/nvidiaN. The driver is not called, and
file owners and modes are not considered.

Without /proc/driver/nvidia/gpus, a GPU's index in nvidia-smi is taken for its N.
"""

from __future__ import annotations

import os
import re
import stat
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from datetime import timedelta

from cw_snapshot._system.launcher import HelperProcess, bare_python
from cw_snapshot.snapshot.gpu.inventory import DRIVER, GpuDevice, NoInventoryError, descriptions
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.access import roots
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

DEVICES = "/dev"
_MAJOR = 195
"""The major device number of /dev/nvidiaN (Linux's Documentation/admin-guide/devices.txt)."""
_LIMIT = timedelta(seconds=30)
_ACCESS_SCRIPT = """
import os, sys
print(flush=True)
os.read(0, 1)
print(*(fd for fd in sys.argv[1:] if os.access(f"/proc/self/fd/{fd}", os.R_OK | os.W_OK)))
"""
"""A helper that waits until it is moved into the job's cgroups, then prints the device files that it may use.
access(2) applies a cgroup's device rules (fs/namei.c, inode_permission), and does not call the driver, which
may hang.
"""


def minors(gpus: Sequence[GpuDevice], descriptions: Sequence[str]) -> dict[str, int]:
    """Return a map from each GPU's UUID to the N of its /dev/nvidiaN; empty unless N is known for all healthy
    GPUs. N often differs from the GPU's index in nvidia-smi.

    :param descriptions: the texts of /proc/driver/nvidia/gpus/*/information, in the order of the GPUs' PCI
        addresses.
    """
    listed = []
    for text in descriptions:
        minor_match = re.search(r"^Device Minor:\s*([0-9]{1,3})\b", text, re.MULTILINE)
        if minor_match:
            uuid_match = re.search(r"^GPU UUID:\s*(\S+)", text, re.MULTILINE)
            listed.append((uuid_match[1] if uuid_match else "", int(minor_match[1])))

    by_uuid = dict(listed)
    if all(gpu.uuid in by_uuid for gpu in gpus):
        return {gpu.uuid: by_uuid[gpu.uuid] for gpu in gpus}
    if len(listed) == len(gpus):  # an idle GPU's UUID may be question marks; nvidia-smi has the same order
        return {gpu.uuid: minor for gpu, (_, minor) in zip(gpus, listed, strict=True)}
    if all(gpu.uuid in by_uuid for gpu in gpus if not gpu.failure):  # /proc may have lost an unhealthy one
        return {gpu.uuid: by_uuid[gpu.uuid] for gpu in gpus if gpu.uuid and gpu.uuid in by_uuid}
    return {}


def may_open(pids: Iterable[int], gpus: Sequence[GpuDevice]) -> list[GpuDevice]:
    """Return those of `gpus` that any of these processes may open, in the same order. A process that has
    exited has none.

    :param gpus: all that the driver shows to us.
    :raises NoInventoryError: our helper can't run in their cgroup.
    """
    pids_by_key = {}
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            pids_by_key[_access_key(pid)] = pid
    if _access_key(os.getpid()) in pids_by_key:  # the driver has applied the same rules to us
        return list(gpus)
    known_minors = minors(gpus, descriptions(DRIVER))
    allowed = set[str]()
    for pid in pids_by_key.values():
        with suppress(FileNotFoundError, ProcessLookupError, procfs.ProcessGoneError):
            allowed |= _of_process(pid, gpus, known_minors)
    return [gpu for gpu in gpus if gpu.uuid in allowed]


def _access_key(pid: int) -> tuple[bytes, object]:
    """Return a key that is equal for processes with the same cgroups and mount namespace. They may open the
    same GPUs, so only one of them needs checking.
    """
    folder = procfs.PROC / str(pid)
    return (folder / "cgroup").read_bytes(), (folder / "ns/mnt").readlink()


def _of_process(pid: int, gpus: Sequence[GpuDevice], known_minors: Mapping[str, int]) -> set[str]:
    """Return the UUIDs of the GPUs that one process may open. `known_minors` gives the N of each GPU's
    /dev/nvidiaN; if it is empty, nvidia-smi's index is used.
    """
    root = roots.of_process(pid)
    uuids_by_fd = {}
    with ExitStack() as stack:
        for index, gpu in enumerate(gpus):
            # Such a GPU is unhealthy, and its index may be another GPU's number.
            if known_minors and gpu.uuid not in known_minors:
                continue
            minor = known_minors.get(gpu.uuid, index)
            with suppress(OSError):
                file = stack.enter_context(open_path(f"{DEVICES}/nvidia{minor}", root))
                # A container's user can give any device that name.
                genuine = not known_minors or file.stat.st_rdev == os.makedev(_MAJOR, minor)
                if stat.S_ISCHR(file.stat.st_mode) and genuine:
                    uuids_by_fd[file.fd] = gpu.uuid
        if uuids_by_fd:
            return {uuids_by_fd[fd] for fd in _allowed_by_cgroups(pid, list(uuids_by_fd))}
    with suppress(OSError), open_path(DEVICES, root) as folder:
        # The process has some GPUs, and we can't tell which.
        if not known_minors and any(folder.path.glob("nvidia*")):
            return {gpu.uuid for gpu in gpus}
    return set()


def _allowed_by_cgroups(pid: int, fds: Sequence[int]) -> Sequence[int]:
    """Return those of `fds`, our descriptors of GPU device files, whose devices the cgroups of process `pid`
    let it read and write.
    """
    helper = HelperProcess("GPU access check", bare_python("-c", _ACCESS_SCRIPT, *fds), fds=fds)
    helper.stdout.readline()  # it has started, so the job is not charged for that memory
    with suppress(OSError):  # where cgroups are read-only, the files alone decide
        cgroups.join(pid, [helper.pid])
    try:
        output, _ = helper.communicate(timeout=_LIMIT.total_seconds())
    except subprocess.TimeoutExpired as error:
        helper.kill()  # no wait: in a frozen cgroup of version 1 it can't even exit
        raise NoInventoryError(
            why=f"nothing runs in the cgroup of pid {pid}; is that cgroup frozen?"
        ) from error
    if helper.returncode:
        raise NoInventoryError(
            why=f"the GPU access check in the cgroup of pid {pid} exited with status {helper.returncode}"
        )
    return [int(fd) for fd in output.split()]
