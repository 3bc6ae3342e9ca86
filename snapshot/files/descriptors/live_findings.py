"""Preflight check that classifies each descriptor and mapping of a running job by the table of types."""

from __future__ import annotations

import ctypes
import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.files.descriptors import table
from cw_snapshot.snapshot.files.descriptors.table import DescriptorInfo, DescriptorType
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

_GONE = (FileNotFoundError, ProcessLookupError, procfs.ProcessGoneError)
_PIDFD = re.compile(r"^flags:\s*(\d+)$.*^Pid:\s*(-?\d+)$", re.MULTILINE | re.DOTALL)
_WRITE_LEASE = re.compile(r"^lock:.* LEASE +ACTIVE +WRITE ", re.MULTILINE)
_PIDFD_THREAD = os.O_EXCL


def findings(facts: Sequence[ProcessInfo]) -> Iterator[Finding]:
    """Yield a refusal for each descriptor or mapping of a running job whose type can't be restored, unless
    the job closes it during the check.
    """
    classifier = _Classifier({process.member.pid for process in facts})
    for process in facts:
        for row, place, target in _rows(process, classifier):
            if row.refusal:
                evidence = f"{process.who} {place} -> {target}"
                yield replace(row.refusal, evidence=evidence, pid=process.member.pid, target=target)


def _rows(process: ProcessInfo, classifier: _Classifier) -> Iterator[tuple[DescriptorType, str, str]]:
    """Yield the type (a row of `table.py`) of each descriptor and mapping of a process, with its place in
    the process and its name in /proc.
    """
    pid = process.member.pid
    for descriptor in process.descriptors:
        with suppress(*_GONE):
            row = classifier.descriptor(pid, descriptor)
            # The job may have closed it since, and have used its number again.
            if not row.refusal or os.readlink(f"/proc/{pid}/fd/{descriptor.fd}") == descriptor.target:
                yield row, f"fd {descriptor.fd}", descriptor.target
    mappings_by_name = {mapping.name: mapping for mapping in process.mappings}
    for name, mapping in mappings_by_name.items():
        with suppress(*_GONE):
            yield classifier.mapping(process, mapping), "mapping", name
    with suppress(OSError):
        program = os.readlink(f"/proc/{pid}/exe")
        if program.startswith("/memfd:"):
            yield table.MEMFD_PROGRAM, "exe", program


class _Classifier:
    """Finds the type (a row of `table.py`) of each descriptor and mapping of a running job. It remembers the
    file systems and mapped files that it has seen, so that each is inspected once.
    """

    def __init__(self, pids: set[int]) -> None:
        self._pids = pids
        self._file_systems: dict[int, int] = {}
        self._mapped: dict[tuple[str, int, str], DescriptorType] = {}

    def descriptor(self, pid: int, descriptor: procfs.OpenDescriptor) -> DescriptorType:
        link = f"/proc/{pid}/fd/{descriptor.fd}"
        info = self._inspect(descriptor.target, link)
        if descriptor.target.startswith(table.PIDFD_NAMES):
            info = replace(info, outside=self._leads_outside(procfs.fdinfo(pid, descriptor.fd)))
        elif info.file_system == table.NSFS:
            kind = descriptor.target.partition(":")[0]
            is_jobs_namespace = kind.isalpha() and os.readlink(f"/proc/{pid}/ns/{kind}") == descriptor.target
            info = replace(info, outside=not is_jobs_namespace)
        elif stat.S_ISREG(info.mode) and _WRITE_LEASE.search(procfs.fdinfo(pid, descriptor.fd)):
            return table.WRITE_LEASE
        return table.classify(info)

    def mapping(self, process: ProcessInfo, mapping: procfs.Mapping) -> DescriptorType:
        if mapping.name.startswith("socket:["):  # a packet socket's ring: its descriptor decides
            return table.RAW
        if not mapping.name.startswith("/") or mapping.name.startswith("/SYSV"):
            return table.classify(DescriptorInfo(mapping.name, outside=not process.own_ipc))
        key = (mapping.device, mapping.inode, mapping.name)
        if key not in self._mapped:
            link = f"/proc/{process.member.pid}/map_files/{mapping.start:x}-{mapping.end:x}"
            self._mapped[key] = table.classify(self._inspect(mapping.name, link))
        return self._mapped[key]

    def _inspect(self, name: str, link: str) -> DescriptorInfo:
        try:
            if name.startswith("socket:["):
                return DescriptorInfo(
                    name, protocol=os.getxattr(link, "system.sockprotoname").rstrip(b"\0").decode()
                )
            file_stat = Path(link).stat()
        except _GONE:
            raise
        except OSError:
            return DescriptorInfo(name)
        # A file system on a disk (major number not 0) is never one of the special ones.
        if not os.major(file_stat.st_dev) and not self._file_systems.get(file_stat.st_dev):
            self._file_systems[file_stat.st_dev] = _file_system_magic(link)
        return DescriptorInfo(
            name, file_stat.st_mode, file_stat.st_rdev, self._file_systems.get(file_stat.st_dev, 0)
        )

    def _leads_outside(self, fdinfo: str) -> bool:
        """Return whether a pidfd refers to a thread, or to a process outside the job.

        The pid is -1 once the process is reaped. A process that was forked after we listed the job is
        recognized by its parent.
        """
        match = _PIDFD.search(fdinfo)
        if not match:
            return False
        pid = int(match[2])
        if pid < 0:
            return False
        flags = int(match[1], 8)
        if flags & _PIDFD_THREAD:
            return True
        if pid == 0:  # the process is not visible in our pid namespace
            return True
        inside = not self._pids.isdisjoint({pid, *procfs.ancestors(pid)})
        return not inside and (procfs.PROC / str(pid)).exists()


def _file_system_magic(path: str) -> int:
    """Return the file system's magic number (f_type of statfs(2), which os.statvfs omits), or 0 on
    failure.
    """
    statfs_buffer = (ctypes.c_long * 32)()
    LIBC.statfs(os.fsencode(path), statfs_buffer)
    return int(statfs_buffer[0])
